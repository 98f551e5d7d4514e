"""Faults of several steps, in which the recovery itself could do harm. Each checks its own outcome."""

from __future__ import annotations

import itertools
import random
import re
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import TYPE_CHECKING

import psycopg

from outbox import Event, record
from tests.faults.soak.database import CopyMethod
from tests.faults.soak.invariants import committed_events, is_drained, wrong_projections
from tests.faults.soak.network import Fault
from tests.faults.soak.processes import Process
from tests.faults.soak.restores import RecoveryError, Restores
from tests.faults.soak.writers import KEYS
from tests.support.relay_harness import TOPIC
from tests.support.standby import promote
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.soak.run import Soak

VERSIONS_LOST = "versions lost in a failover and reused"
OUTBOX_FROZEN, CONSUMER_FROZEN = "outbox database frozen and replaced", "consumer database frozen and replaced"
DISMISSED_THEN_MOVED = "events dismissed, then the outbox moved"
RETENTION_IN_BACKFILL = "retention during a backfill"
IDLE = "idle beyond the retention, Redis restarted"
NAMES = (VERSIONS_LOST, OUTBOX_FROZEN, CONSUMER_FROZEN, DISMISSED_THEN_MOVED, RETENTION_IN_BACKFILL, IDLE)
#: Tally keys.
LOST_LETTERS, DISMISSED, EXPIRED = "lost events dead-lettered", "events dismissed", "events removed by retention"

#: `sealed_by` follows the new row version, or the relay would take the update for a move.
_AGE_OUTBOX = """
    UPDATE public.outbox SET created_at = created_at - interval '8 days' WHERE created_at > now() - interval '1 day';
    UPDATE public.outbox_batch SET sealed_at = sealed_at - interval '8 days', sealed_by = pg_current_xact_id()
"""
#: Skips the rest of the current partition. Retention drops only full ones.
_FILL_PARTITION = """
    SELECT setval(sequence, nextval(sequence) + 1000000)
    FROM pg_get_serial_sequence('public.outbox', 'position') AS sequence
"""
_HANDLER_WAITS = "SELECT count(*) FROM pg_locks WHERE relation = 'public.effects'::regclass AND NOT granted"
#: How long a new relay gets for its first retention pass before it is restarted.
_RETENTION_PASS_SECONDS = 3.0


class Scenarios:
    """Injects the faults of this module into a soak test that has a separate consumer database.

    Attributes:
        facts: Counts to add to the tally.
    """

    def __init__(self, soak: Soak, restores: Restores, rng: random.Random) -> None:
        self._soak, self._restores, self._rng = soak, restores, rng
        self._outbox, self._separate = soak.databases["ledger"], soak.databases["billing"]
        self._late_names = (f"late{number}" for number in itertools.count())
        self._expect = restores.expect
        self.facts: Counter[str] = Counter()

    def faults(self) -> dict[str, Fault]:
        if not self._outbox.can_be_copied:
            return {}
        scenarios = {
            VERSIONS_LOST: self._lose_versions,
            OUTBOX_FROZEN: partial(self._freeze, "ledger"),
            CONSUMER_FROZEN: partial(self._freeze, "billing"),
            DISMISSED_THEN_MOVED: self._dismiss_then_move,
            RETENTION_IN_BACKFILL: self._expire_during_backfill,
            IDLE: self._idle,
        }
        return {name: partial(self._run, scenario) for name, scenario in scenarios.items()}

    def _run(self, scenario: Fault) -> None:
        """Begin and end with a recovered system, so that every alarm in between belongs to the scenario."""
        self._restores.wait_for_recovery()
        scenario()
        self._restores.wait_for_recovery()

    # --- failovers ---

    def _lose_versions(self) -> None:
        """Lose one or two versions of each key, half of them applied and half unread. Then write each key once."""
        soak, keys = self._soak, [f"k{number}" for number in range(KEYS)]
        self._rng.shuffle(keys)
        first, second = keys[: KEYS // 2], keys[KEYS // 2 :]

        def publish(keys: list[str]) -> set[str]:
            ids = {event.id for event in soak.writers.set_limits(self._outbox.server.url, keys)}
            self._expect(lambda: ids <= self._ids_in_streams(), "the events are published")
            return ids

        with soak.writers.paused():
            self._wait_until_idle()
            # The streams keep the lost entries, as they do for a minute by default.
            with ExitStack() as stopped, soak.recorder.paused():
                with self._outbox.lagging_standby() as standby:
                    read = publish(first + first[::2])
                    self._restores.wait_until_processed()
                    self._stop_consumers(stopped)
                    unread = publish(second + second[::2])
                    self._outbox.fail_over_to(standby)
                publish(keys)  # the relay notices the loss before it publishes these
            self._wait_until_idle()
            for name in soak.databases:
                self._check_lost_events(name, read, unread)
        named = re.compile(r"consumer billing has applied .* keys: 'k\d+'")
        self._expect(lambda: named.search(soak.command("outbox", "status", "--json")), "status names the keys")

    def _check_lost_events(self, name: str, read: set[str], unread: set[str]) -> None:
        database = self._soak.databases[name]
        ours = self._committed_ids() | read | unread  # see `Invariants` for the trimmed events of earlier faults
        wrong = wrong_projections(self._outbox, database, self._soak.writers)
        if keys := sorted(key for key, event_id in wrong.items() if event_id is None or event_id in ours):
            raise RecoveryError(f"{len(keys)} projections in {name} differ from their business row: {keys}")
        effects = {event_id for (event_id,) in database.rows("SELECT event_id::text FROM public.effects")}
        if applied := unread & effects:
            raise RecoveryError(f"{name} applied {len(applied)} events that were known to be lost")
        for reason, expected in (("lost", unread), ("lost_applied", read & effects)):
            if missing := expected - database.dead_letters(name, reason):
                raise RecoveryError(f"{name} lacks {len(missing)} of {len(expected)} dead letters of reason {reason}")
            self.facts[LOST_LETTERS] += len(expected)

    def _freeze(self, name: str) -> None:
        """Freeze a primary during a handler. New processes must work on its lagging standby while the old ones hang."""
        soak, database = self._soak, self._soak.databases[name]
        with ExitStack() as replacements, database.lagging_standby() as standby:
            self._restores.wait_for_progress()
            with closing(database.connect()) as connection:
                connection.execute("BEGIN; LOCK public.effects")
                soak.writers.allow_more()
                eventually(lambda: connection.execute(_HANDLER_WAITS).fetchone() != (0,), 60, "a handler waits")
                database.server.pause()
            try:
                promote(standby)
                replacements.callback(_kill, soak.start_consumer(name, standby.url))
                if database is self._outbox:
                    replacements.callback(_kill, soak.start_relay(standby.url))
                outbox, written = standby if database is self._outbox else self._outbox.server, []

                def is_processing() -> bool:
                    """Write on every attempt: the hung workers may have fetched the first events."""
                    written.extend(event.id for event in soak.writers.set_limits(outbox.url, ["k0"]))
                    time.sleep(0.2)
                    with psycopg.connect(standby.url, autocommit=True) as connection:
                        query = "SELECT FROM public.effects WHERE event_id = ANY (%s::uuid[])"
                        return bool(connection.execute(query, (written,)).rowcount)

                self._expect(is_processing, f"a new worker of {name} processes events while the old ones hang")
            finally:
                database.switch_to(standby)

    # --- a late consumer ---

    def _dismiss_then_move(self) -> None:
        soak, name = self._soak, next(self._late_names)
        with soak.writers.paused():
            self.wait_until_trimmed()
            dismissed = self._committed_ids()

        def applied() -> Counter[str]:
            query = "SELECT event_id::text FROM public.late_effects WHERE consumer = %s"
            return Counter(event_id for (event_id,) in self._outbox.rows(query, name))

        def has_counted() -> bool:
            counts = self._outbox.rows("SELECT events FROM public.consumer_gaps WHERE consumer = %s", name)
            return bool(counts) and all(events for (events,) in counts)

        def check_after(step: str) -> None:
            self._restores.wait_for_recovery()
            expected = self._committed_ids() - before_dismissal
            self._expect(lambda: expected <= applied().keys(), f"{name} applies every new event after {step}")
            effects = applied()
            if returned := dismissed & effects.keys():
                raise RecoveryError(f"{name} applied {len(returned)} of {len(dismissed)} dismissed events after {step}")
            if repeated := [event_id for event_id, times in effects.items() if times > 1]:
                raise RecoveryError(f"{name} applied {len(repeated)} events twice after {step}")

        with ExitStack() as stack:
            stack.callback(soak.command, "outbox", "drop-group", name, "--force", "--yes")
            stack.callback(_kill, soak.start_consumer(name, self._outbox.url, attribute="late"))
            self._expect(has_counted, f"{name} reports the events that it skipped")
            soak.command("consumer", "gaps", "dismiss", name, "--yes")
            before_dismissal = self._committed_ids()
            self.facts[DISMISSED] += len(dismissed)
            moves = [("a rewrite", self._restores.rewrite_outbox), ("a move", self._restores.move_outbox)]
            for step, move in self._rng.sample(moves, len(moves)):
                move()
                check_after(step)

    # --- retention ---

    def _expire_during_backfill(self) -> None:
        """Let the events of an open gap reach their retention age before a relay has served it."""
        soak = self._soak
        backup = self._separate.copy(self._rng.choice(list(CopyMethod)))
        self._restores.wait_for_progress()
        with soak.writers.paused():
            self.wait_until_trimmed()
            self._fill_partition()
            with soak.relays.stopped():
                self._separate.revert_to(backup)
                self._expect(
                    lambda: "consumer billing is running a backfill" in soak.command("outbox", "status"),
                    "status reports the backfill",
                )
                retained = self._age_outbox()
            self._restores.wait_until_processed()
            self._apply_retention(retained)
        self._wait_for_positions()

    def _idle(self) -> None:
        """Scale the consumers to zero for longer than the retention, and restart Redis with its data."""
        soak = self._soak
        with soak.writers.paused(), ExitStack() as stopped:
            self._wait_until_idle()
            self._wait_for_next_position("ledger")
            for key in ("k0", "k1"):  # two batches that the saved position does not cover
                soak.writers.set_limits(self._outbox.server.url, [key])
                self._wait_until_idle()
            self._stop_consumers(stopped)
            self._fill_partition()
            with soak.relays.stopped():
                retained = self._age_outbox()
            self._apply_retention(retained)
            soak.servers.restart_with_data()
            stopped.close()
            for name in soak.databases:
                self._wait_for_next_position(name)
            soak.alarms.check()  # before new events move the groups past the expired batches
        self._wait_for_positions()

    def _fill_partition(self) -> None:
        """Record and publish another topic's event in the next partition, so that all earlier events can expire."""
        with self._outbox.connect() as connection, connection.transaction():
            connection.execute(_FILL_PARTITION)
            [(before,)] = connection.execute("SELECT max(seq) FROM public.outbox_batch").fetchall()
            record(connection, Event(topic="audit", type="noted", key="k", payload={}))
        self._expect(lambda: self._outbox.rows("SELECT FROM public.outbox_batch WHERE seq > %s", before), "a seal")

    def _age_outbox(self) -> int:
        """Make every event and batch older than the retention, and return the number of events."""
        with self._outbox.connect() as connection:
            connection.execute(_AGE_OUTBOX)
        return self._retained()

    def _retained(self) -> int:
        [(events,)] = self._outbox.rows("SELECT count(*) FROM public.outbox WHERE topic = %s", TOPIC)
        return int(events)

    def _apply_retention(self, retained: int) -> None:
        """Restart the relays until the events are removed. A relay applies retention at its start, then each minute."""

        def is_removed() -> bool:
            with suppress(AssertionError):
                return eventually(lambda: not self._retained(), _RETENTION_PASS_SECONDS, poll_seconds=0.1)
            with self._soak.relays.stopped():
                return False

        self._expect(is_removed, "retention removes the expired events")
        self.facts[EXPIRED] += retained

    def _wait_for_next_position(self, name: str) -> None:
        query = "SELECT max(updated_at) FROM public.consumer_positions WHERE consumer = %s"
        saved_at = partial(self._soak.databases[name].rows, query, name)
        before = saved_at()
        self._expect(lambda: saved_at() != before, f"{name} saves its position")

    def _wait_for_positions(self) -> None:
        """Wait until the consumers have saved a position after the simulated days, as any later backup would have."""
        self._restores.wait_for_recovery()
        [(oldest,)] = self._outbox.rows("SELECT min(seq) FROM public.outbox_batch")
        query = "SELECT FROM public.consumer_positions WHERE consumer = %s AND split_part(position, '/', 1)::int >= %s"

        def are_saved() -> bool:
            self._soak.writers.allow_more()
            return all(
                len(database.rows(query, name, oldest)) == len(self._soak.streams_of(name))
                for name, database in self._soak.databases.items()
            )

        self._expect(are_saved, "the consumers save their positions")

    # --- waiting ---

    def _stop_consumers(self, stack: ExitStack) -> None:
        for consumers in self._soak.consumers.values():
            stack.enter_context(consumers.stopped())

    def _wait_until_idle(self) -> None:
        """Wait until every event is processed and acknowledged. The writers must be paused."""
        self._restores.wait_until_processed()
        for stream, groups in self._soak.streams.items():
            self._expect(partial(is_drained, self._soak.servers, stream, groups), f"no backlog of {stream}")

    def wait_until_trimmed(self) -> None:
        self._wait_until_idle()
        self._expect(lambda: not self._ids_in_streams(), "the streams are trimmed")

    def _ids_in_streams(self) -> set[str]:
        ids: set[str] = set()
        for stream in self._soak.servers.streams:
            with self._soak.servers.client(stream) as client:
                ids.update(fields[b"id"].decode() for _, fields in client.xrange(stream))
        return ids

    def _committed_ids(self) -> set[str]:
        with self._outbox.connect() as connection:
            return {event.id for event in committed_events(connection)}


def _kill(process: Process) -> None:
    process.kill()
    process.wait()
