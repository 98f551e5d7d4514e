"""Faults that restore, copy or move a database. The system must handle each without an operator."""

from __future__ import annotations

import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psycopg

from outbox import Event, record
from outbox.embedded import PostgresServer
from tests.faults.soak.alarms import REFUSAL
from tests.faults.soak.database import CopyMethod, Database
from tests.faults.soak.invariants import committed_events, wait_until_processed
from tests.faults.soak.network import Fault
from tests.faults.soak.processes import Process
from tests.faults.soak.servers import UNAVAILABLE
from tests.support.relay_harness import TOPIC
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.soak.run import Soak

RESTORED_STOPPED = "consumer database restored, workers stopped"
RESTORED_RUNNING = "consumer database restored, workers running"
RESTORED_WITH_FLUSH = "consumer database restored, Redis flushed"
CONSUMER_ON_COPY, RELAY_ON_COPY = "consumers started on a copy", "relays started on a copy"
CONSUMER_MOVED, OUTBOX_MOVED = "consumer database moved", "outbox database moved"
OUTBOX_RESTORED = "outbox database restored from a dump"
NAMES = (
    RESTORED_STOPPED, RESTORED_RUNNING, RESTORED_WITH_FLUSH, OUTBOX_RESTORED,
    CONSUMER_MOVED, OUTBOX_MOVED, CONSUMER_ON_COPY, RELAY_ON_COPY,
)  # fmt: skip
#: Tally key: acknowledged work that the restores destroyed.
LOST_ROWS = "ledger rows lost in restores"
_LEASE_STAMP = "SELECT max(stamp) FROM public.outbox_lease"
_ANY_PROCESSED = """
    SELECT EXISTS (SELECT FROM public.processed_messages WHERE consumer = %s AND event_id = ANY (%s::uuid[]))
"""


class RecoveryError(Exception):
    """The system did not handle a fault as it should. This is a violation, unlike a failure to inject the fault."""


class Restores:
    """Injects the faults of this module into a soak test that has a separate consumer database.

    Attributes:
        facts: Counts to add to the tally.
    """

    def __init__(self, soak: Soak, rng: random.Random) -> None:
        self._soak, self._rng = soak, rng
        self._outbox, self._separate = soak.databases["ledger"], soak.databases["billing"]
        self.facts: Counter[str] = Counter()

    def faults(self) -> dict[str, Fault]:
        if not self._outbox.can_be_copied:
            return {}
        return {
            RESTORED_STOPPED: partial(self._restore_consumer, stopped=True),
            RESTORED_RUNNING: partial(self._restore_consumer, stopped=False),
            RESTORED_WITH_FLUSH: lambda: self._restore_consumer(stopped=self._rng.random() < 0.5, flush=True),
            CONSUMER_MOVED: self._move_consumer,
            OUTBOX_MOVED: self.move_outbox,
            OUTBOX_RESTORED: self._restore_outbox,
            CONSUMER_ON_COPY: self._start_consumer_on_copy,
            RELAY_ON_COPY: self._start_relay_on_copy,
        }

    # --- restores and moves ---

    def _restore_consumer(self, *, stopped: bool, flush: bool = False) -> None:
        """Replace the separate database with a backup that lacks acknowledged events. Do not wait for the repair."""
        backup = self._separate.copy(self._rng.choice(list(CopyMethod)))
        self.wait_for_progress()
        time.sleep(self._rng.uniform(0, 1.5))  # sometimes lets the relay trim what the backup lacks
        with ExitStack() as stack:
            if stopped:
                stack.enter_context(self._soak.consumers["billing"].stopped())
            self.facts[LOST_ROWS] += _ledger_rows(self._separate.server) - _ledger_rows(backup)
            steps = [partial(self._separate.revert_to, backup)]
            if flush:
                steps.append(partial(self._soak.servers.flush_all, self._soak.recorder))
            for step in self._rng.sample(steps, len(steps)):
                step()

    def _move_consumer(self) -> None:
        with self._separate.disconnected():
            self._separate.switch_to(self._separate.copy(CopyMethod.DUMP))

    def move_outbox(self) -> None:
        with self._new_epoch(), self._outbox.disconnected():
            self._outbox.switch_to(self._outbox.copy(CopyMethod.DUMP))

    def rewrite_outbox(self) -> None:
        """Give the batches new row versions, as pg_repack does, and restart the relays, which adopt the outbox."""
        with self._new_epoch(), self._soak.relays.stopped(), self._outbox.connect() as connection:
            connection.execute("UPDATE public.outbox_batch SET seq = seq")
            self._outbox.switches += 1

    def _restore_outbox(self) -> None:
        with self._new_epoch():
            backup = self._outbox.copy(CopyMethod.DUMP)
            self.wait_for_progress()
            self._outbox.revert_to(backup)

    @contextmanager
    def _new_epoch(self) -> Iterator[None]:
        """Surround a fault after which the relay republishes every event, which would conceal earlier losses."""
        self.wait_for_recovery()
        yield
        self.wait_for_progress()  # otherwise the next failover could share this fault's epoch

    # --- copies ---

    def _start_consumer_on_copy(self) -> None:
        name = self._rng.choice(list(self._soak.databases))
        with self._staging(self._soak.databases[name], self._rng.choice(list(CopyMethod))) as (staging, log):
            before = _ledger_rows(staging)
            self._expect_refusal(self._soak.start_consumer(name, staging.url, log), log, f"consumer {name}")
            if taken := _ledger_rows(staging) - before:
                raise RecoveryError(f"consumer {name} on a copy processed {taken} of production's events")

    def _start_relay_on_copy(self) -> None:
        """If the copy's events are published, the history check reports them as phantoms."""
        # A promoted copy has a newer timeline, which a relay cannot tell from a failover.
        with self._staging(self._outbox, self._rng.choice((CopyMethod.DUMP, CopyMethod.SNAPSHOT))) as (staging, log):
            with psycopg.connect(staging.url) as connection:
                record(connection, Event(topic=TOPIC, type="credited", key="staging", version=1, payload={"amount": 1}))
                [(copied,)] = connection.execute(_LEASE_STAMP)
            # A snapshot with the last renewal counts as a restart. The second renewal proves that Redis has the first.
            self.expect(lambda: self._outbox.rows(_LEASE_STAMP)[0][0] > copied, "production renews its lease")
            [(renewed,)] = self._outbox.rows(_LEASE_STAMP)
            self.expect(lambda: self._outbox.rows(_LEASE_STAMP)[0][0] > renewed, "production renews its lease again")
            self._expect_refusal(self._soak.start_relay(staging.url, log), log, "a relay")

    @contextmanager
    def _staging(self, production: Database, method: CopyMethod) -> Iterator[tuple[PostgresServer, Path]]:
        """Yield a copy that production has advanced beyond, and a log file."""
        self.wait_for_progress()
        with production.temporary_copy(method) as staging, tempfile.NamedTemporaryFile() as log:
            self.wait_for_progress()
            yield staging, Path(log.name)

    def _expect_refusal(self, process: Process, log: Path, subject: str) -> None:
        try:
            self.expect(lambda: REFUSAL.search(log.read_text()), f"{subject} on a copy is refused")
            self.wait_for_progress()
        finally:
            process.kill()
            process.wait()

    # --- waiting ---

    def wait_for_recovery(self) -> None:
        """Wait until the consumers have processed all earlier events and a new one, then check alarms and copy."""
        self.wait_for_progress()
        self.wait_until_processed()
        self._soak.alarms.check()
        if self._soak.kept_copy:
            self._soak.kept_copy.check()

    def wait_until_processed(self) -> None:
        """Wait until every consumer has processed the events committed so far."""
        with self._outbox.connect() as connection:
            events = committed_events(connection)
        for name, database in self._soak.databases.items():
            with _recovery():
                wait_until_processed(name, database, events, self._soak.stall_seconds)

    def wait_for_progress(self) -> None:
        """Wait until every consumer has processed an event that was committed after this call.

        New events wait for a backfill or a backlog, so each page or new effect restarts the time limit.
        """
        committed = self._soak.writers.committed
        earlier = len(committed)
        self._soak.writers.allow_more()

        def processed(connection: psycopg.Connection[Any], name: str) -> bool:
            ids = [event.id for event in list(committed)[earlier:]]
            return connection.execute(_ANY_PROCESSED, (name, ids)).fetchone() == (True,)

        def position(connection: psycopg.Connection[Any]) -> list[Any]:
            gaps = connection.execute("SELECT after FROM public.consumer_gaps WHERE cause = 'restored'").fetchall()
            return [gaps, connection.execute("SELECT count(*) FROM public.effects").fetchone()]

        def advanced(connection: psycopg.Connection[Any], name: str, before: list[Any]) -> bool:
            return processed(connection, name) or position(connection) != before

        for name, database in self._soak.databases.items():
            with database.connect() as connection:
                while not processed(connection, name):
                    before = position(connection)
                    self.expect(partial(advanced, connection, name, before), f"{name} processes a new event")
                    time.sleep(0.5)  # a busy loop would starve the proxies, which are threads of this process

    def expect(self, condition: Callable[[], object], message: str) -> None:
        with _recovery():
            eventually(condition, self._soak.stall_seconds, message, ignoring=UNAVAILABLE)


@contextmanager
def _recovery() -> Iterator[None]:
    """Report a wait that times out as a `RecoveryError`."""
    try:
        yield
    except AssertionError as error:
        raise RecoveryError(str(error)) from None


def _ledger_rows(server: PostgresServer) -> int:
    with psycopg.connect(server.url, autocommit=True) as connection:
        [(rows,)] = connection.execute("SELECT count(*) FROM public.processed_messages")
    return int(rows)
