"""Checks after the system has settled: the history satisfies the guarantees, and balances agree."""

from __future__ import annotations

import dataclasses
import math
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg

from tests.faults.soak.database import Database
from tests.faults.soak.recorder import StreamRecorder
from tests.faults.soak.servers import UNAVAILABLE, Servers
from tests.faults.soak.writers import Writers
from tests.proof import history
from tests.support.relay_harness import LATEST, history_of
from tests.support.waiting import eventually

#: Tally keys of the final result. Each must be zero.
LOST, APPLIED_TWICE, WRONG_PROJECTIONS = "lost", "applied twice", "projections that differ from their business row"

_UNPROCESSED = """
    SELECT unnest(%s::uuid[])
    EXCEPT SELECT event_id FROM public.processed_messages WHERE consumer = %s AND outcome <> 'waiting'
"""
#: Diagnostics for unprocessed events.
_RETRIES = """
    SELECT reason, attempts, tries, starts, lease IS NULL, count(*), min(next_attempt_at - now())::text
    FROM public.message_failures GROUP BY 1, 2, 3, 4, 5 ORDER BY 6 DESC LIMIT 10
"""

_AMOUNTS = "SELECT event_id, amount FROM public.journal"
_DEAD_LETTERS = "SELECT event_id::text, reason FROM public.dead_letters WHERE reason NOT IN ('lost', 'lost_applied')"

#: Together with the effects' amounts, these queries show that producer balances, recorded events, effects and consumer
#: balances agree for each key. They must return no rows.
_WRONG_PRODUCER_BALANCES = """
    SELECT key FROM public.accounts a LEFT JOIN (
        SELECT key, count(DISTINCT version) AS version, sum(amount) FILTER (WHERE type = 'credited') AS balance
        FROM public.journal GROUP BY key) o USING (key)
    WHERE (a.version, a.balance) IS DISTINCT FROM (coalesce(o.version, 0), coalesce(o.balance, 0))
"""
_EMPTY_FOR_EACH_CONSUMER = {
    "consumer balances that differ from the sum of the effects": """
        SELECT key FROM public.balances b FULL JOIN (
            SELECT key, sum(amount) AS amount FROM public.effects WHERE type = 'credited' GROUP BY key) e USING (key)
        WHERE b.amount IS DISTINCT FROM e.amount""",
    "repeated effects": "SELECT event_id FROM public.effects GROUP BY 1 HAVING count(*) > 1",
    "pending retries": "SELECT event_id FROM public.message_failures",
}


class Invariants:
    """Collects every violation, so that one does not hide another.

    Args:
        databases: Each consumer's database by its name. That of "ledger" also holds the outbox.
        streams: The groups of each stream.
        keeper: The consumer that keeps a copy, if any. Its ledger also has the recorded table's events.
        stall_seconds: Maximum time without progress while work remains.
        repair: Runs ``consumer reconcile --repair`` for a consumer.

    Attributes:
        violations: A description of each violation.
        facts: Counts to add to the tally.
        reusing: The IDs of the events that a consumer may have logged as ``version_reused``.
    """

    def __init__(
        self,
        databases: Mapping[str, Database],
        streams: Mapping[str, Collection[str]],
        keeper: str | None,
        servers: Servers,
        recorder: StreamRecorder,
        writers: Writers,
        stall_seconds: float,
        repair: Callable[[str], None],
    ) -> None:
        self.violations: list[str] = []
        self.facts: Counter[str] = Counter()
        self.reusing: set[str] = set()
        self._databases, self._outbox = databases, databases["ledger"]
        self._streams, self._keeper = streams, keeper
        self._servers, self._recorder, self._writers, self._stall_seconds = servers, recorder, writers, stall_seconds
        with self._outbox.connect() as connection:
            self._stored = committed_events(connection)
        self._wait_until_idle()
        self._check_history()
        self._check_projections(repair)  # after the history, whose missing events a repair would conceal
        self._check_balances()
        self._check_dead_letters()
        [(epochs,)] = self._outbox.rows("SELECT count(*) FROM public.outbox_epoch")
        if epochs != 1 + self._outbox.switches:
            self.violations.append(f"{epochs} epochs after {self._outbox.switches} changes of the primary")

    @contextmanager
    def _violation(self) -> Iterator[None]:
        try:
            yield
        except AssertionError as error:
            self.violations.append(str(error))

    def _wait_until_idle(self) -> None:
        seconds = self._stall_seconds
        for name, database in self._databases.items():
            with self._violation():
                wait_until_processed(name, database, self._stored, seconds)
        with self._violation():
            eventually(lambda: self._stored <= self._recorder.events, seconds, "all events were in a stream")
        for stream, groups in self._streams.items():
            with self._violation():
                drained = partial(is_drained, self._servers, stream, groups)
                eventually(drained, seconds, f"no backlog of {stream}", ignoring=UNAVAILABLE)
        with self._violation():
            self._recorder.check()

    def _check_history(self) -> None:
        """Check the history. A failover or restore may lose only commits confirmed in its loss window."""
        confirmed, tried, windows = self._writers.committed, self._writers.tried.keys(), self._outbox.loss_windows
        lost = {
            event
            for event in confirmed.keys() - self._stored
            if any(confirmed[event][1] >= since and confirmed[event][0] <= until for since, until in windows)
        }
        committed = (confirmed.keys() - lost) | (self._stored & tried)
        doubtful = tried - committed if windows else set()
        for name, database in self._databases.items():
            with database.connect() as connection:
                run = history_of(connection, committed, self._recorder.published, doubtful, name)
            if name == self._keeper:
                run = dataclasses.replace(run, delivered=[event for event in run.delivered if event.type != "unknown"])
            self.violations += (f"{name}, {rule}: {text}" for rule, text in history.violations(run).items())
            self.facts[LOST] += len({*history.undelivered(run), *history.unapplied(run)})
            self.facts[APPLIED_TWICE] += len([*history.repeated(run)])
            self.facts["effects of events that PostgreSQL has lost"] += len({*run.applied} - committed)
        self.facts["events"] = len(self._stored)
        self.facts["republished entries"] = self._recorder.duplicates
        self.facts["writers' connections lost"] = self._writers.connections_lost
        self.facts["events that PostgreSQL has lost"] = len(lost)

    def _check_balances(self) -> None:
        self._expect_none(
            "producer balances that differ from their events", self._outbox.rows(_WRONG_PRODUCER_BALANCES)
        )
        amounts = dict(self._outbox.rows(_AMOUNTS))
        for name, database in self._databases.items():
            effects = database.rows("SELECT event_id, amount FROM public.effects")
            wrong = [(event_id,) for event_id, amount in effects if amounts.get(event_id, amount) != amount]
            self._expect_none(f"effects whose amount differs from the event in {name}", wrong)
            for description, query in _EMPTY_FOR_EACH_CONSUMER.items():
                self._expect_none(f"{description} in {name}", database.rows(query))

    def _check_projections(self, repair: Callable[[str], None]) -> None:
        """Only an operator can revoke the version of a lost event that is unknown to the consumer."""
        for name, database in self._databases.items():
            wrong = partial(wrong_projections, self._outbox, database, self._writers)
            unknown = {event.id for event in self._unknown_losses(name)}
            if (found := wrong()) and unknown.issuperset(found.values()):
                self.facts["projections that needed consumer reconcile --repair"] += len(found)
                repair(name)
                with self._violation():
                    eventually(lambda wrong=wrong: not wrong(), self._stall_seconds, f"the repair of {name}")
                found = wrong()
            self.facts[WRONG_PROJECTIONS] += len(found)
            self._expect_none(f"{WRONG_PROJECTIONS} in {name}", [*found.items()])

    def _check_dead_letters(self) -> None:
        for name, database in self._databases.items():
            applied = {event_id for (event_id,) in database.rows("SELECT event_id::text FROM public.effects")}
            expected = set()
            for lost in self._unknown_losses(name):
                reusing = {event.id for event in self._reusing_version_of(lost)}
                self.reusing |= reusing  # a restore can remove the effect, but not the line in the log
                if lost.id in applied:
                    expected |= {(event_id, "version_reused") for event_id in reusing}
            self._expect_none(f"dead letters in {name}", [*{*database.rows(_DEAD_LETTERS)} - expected])

    def _unknown_losses(self, consumer: str) -> set[history.Event]:
        """Return the lost events that the consumer has no dead letter for, as when Redis no longer had them."""
        known = self._databases[consumer].dead_letters(consumer, "lost", "lost_applied")
        return {event for event in self._writers.tried.keys() - self._stored if event.id not in known}

    def _reusing_version_of(self, lost: history.Event) -> Iterator[history.Event]:
        """Yield the later limits of a lost limit's key that do not exceed its version."""
        tried = self._writers.tried
        for event, at in tried.items():
            is_same_limit = event.type == lost.type == LATEST and event.key == lost.key
            if is_same_limit and at > tried[lost] and event.version <= lost.version:
                yield event

    def _expect_none(self, description: str, rows: Sequence[tuple[Any, ...]]) -> None:
        if rows:
            self.violations.append(f"{len(rows)} {description}, such as {rows[0][0]}")


def wait_until_processed(name: str, database: Database, events: Iterable[history.Event], stall_seconds: float) -> None:
    """Wait until the events are in a consumer's ledger. Raises AssertionError if it stops making progress."""
    left = ids = [uuid.UUID(event.id) for event in events]
    deadline = time.monotonic() + stall_seconds
    with database.connect() as connection:
        while found := [event_id for (event_id,) in connection.execute(_UNPROCESSED, (left, name))]:
            if len(found) < len(left):
                left, deadline = found, time.monotonic() + stall_seconds
            assert time.monotonic() < deadline, (
                f"not within {stall_seconds} s: the last {len(left)} of {len(ids)} events are in the ledger of {name}, "
                f"such as {left[0]}; scheduled for retry: {database.rows(_RETRIES)}"
            )
            time.sleep(0.5)  # a busy loop would starve the proxies, which are threads of this process


def committed_events(connection: psycopg.Connection[Any]) -> set[history.Event]:
    """Return the events whose transactions the outbox's database has, including those past retention."""
    rows = connection.execute("SELECT event_id::text, type, key, version FROM public.journal")
    return {history.Event(*row) for row in rows}


def is_drained(servers: Servers, stream: str, names: Collection[str]) -> bool:
    """Return whether the named groups exist, and have read and acknowledged all of a stream."""
    with servers.client(stream) as client:
        groups = client.xinfo_groups(stream)
        return {group["name"].decode() for group in groups} == {*names} and all(
            group["pending"] == 0 and not client.xrange(stream, b"(" + group["last-delivered-id"], count=1)
            for group in groups
        )


def wrong_projections(outbox: Database, database: Database, writers: Writers) -> dict[str, str | None]:
    """Return the keys whose limit differs from the producer's, each with the event that set it. Needs an idle system.

    A lost event that was applied stays in effect until the producer next sets that key's limit.
    """
    with outbox.connect() as connection:
        committed = committed_events(connection)
    last_set = {event.key: at for event, at in writers.tried.items() if event in committed and event.type == LATEST}
    lost = {event.id: at for event, at in writers.tried.items() if event not in committed}
    projections = {key: row for key, *row in database.rows("SELECT key, amount, event_id::text FROM public.limits")}
    wrong = {}
    for key, limit in outbox.rows("SELECT key, credit_limit FROM public.accounts"):
        amount, event_id = projections.get(key, (None, None))
        if amount != limit and not (event_id in lost and lost[event_id] > last_set.get(key, -math.inf)):
            wrong[key] = event_id
    return wrong
