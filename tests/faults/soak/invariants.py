"""Checks after the system has settled: the history satisfies the guarantees, and balances agree."""

from __future__ import annotations

import time
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import redis

from tests.faults.soak.database import Database
from tests.faults.soak.recorder import StreamRecorder
from tests.faults.soak.servers import Servers
from tests.faults.soak.writers import Writers
from tests.proof import history
from tests.support.relay_harness import history_of, recorded
from tests.support.waiting import eventually

_UNPROCESSED = """
    SELECT unnest(%s::uuid[]) EXCEPT SELECT event_id FROM public.processed_messages WHERE outcome <> 'waiting'
"""
#: Diagnostics for unprocessed events.
_RETRIES = """
    SELECT reason, attempts, tries, starts, lease IS NULL, count(*), min(next_attempt_at - now())::text
    FROM public.message_failures GROUP BY 1, 2, 3, 4, 5 ORDER BY 6 DESC LIMIT 10
"""

_AMOUNTS = "SELECT event_id, (convert_from(data, 'UTF8')::json ->> 'amount')::bigint FROM public.outbox"

#: Together with the effects' amounts, these queries show that producer balances, recorded events, effects and consumer
#: balances agree for each key. They must return no rows.
_WRONG_PRODUCER_BALANCES = """
    SELECT key FROM public.accounts a LEFT JOIN (
        SELECT key, count(DISTINCT version) AS version,
               sum((convert_from(data, 'UTF8')::json ->> 'amount')::bigint) AS balance
        FROM public.outbox GROUP BY key) o USING (key)
    WHERE (a.version, a.balance) IS DISTINCT FROM (coalesce(o.version, 0), coalesce(o.balance, 0))
"""
_EMPTY_FOR_EACH_CONSUMER = {
    "consumer balances that differ from the sum of the effects": """
        SELECT key FROM public.balances b FULL JOIN (
            SELECT key, sum(amount) AS amount FROM public.effects WHERE type = 'credited' GROUP BY key) e USING (key)
        WHERE b.amount IS DISTINCT FROM e.amount""",
    "dead letters": "SELECT event_id FROM public.dead_letters",
    "pending retries": "SELECT event_id FROM public.message_failures",
}


class Invariants:
    """Collects every violation, so that one does not hide another.

    Args:
        databases: Each consumer's database by its name. That of "ledger" also holds the outbox.
        stall_seconds: Maximum time without progress while work remains.

    Attributes:
        violations: A description of each violation.
        facts: Counts to add to the tally.
    """

    def __init__(
        self,
        databases: Mapping[str, Database],
        servers: Servers,
        recorder: StreamRecorder,
        writers: Writers,
        stall_seconds: float,
    ) -> None:
        self.violations: list[str] = []
        self.facts: Counter[str] = Counter()
        self._databases, self._outbox = databases, databases["ledger"]
        self._servers, self._recorder, self._writers, self._stall_seconds = servers, recorder, writers, stall_seconds
        with self._outbox.connect() as connection:
            self._stored = recorded(connection)
        self._wait_until_idle()
        self._check_history()
        self._check_balances()
        [(epochs,)] = _rows(self._outbox, "SELECT count(*) FROM public.outbox_epoch")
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
        for stream in self._servers.streams:
            with self._violation():
                errors = (redis.RedisError, LookupError, ValueError)
                eventually(partial(self._drained, stream), seconds, f"no backlog of {stream}", ignoring=errors)
        with self._violation():
            self._recorder.check()

    def _drained(self, stream: str) -> bool:
        """Whether every group has read and acknowledged all of a stream."""
        with self._servers.client(stream) as client:
            groups = client.xinfo_groups(stream)
            return len(groups) == 1 + len(self._databases) and all(
                group["pending"] == 0 and not client.xrange(stream, b"(" + group["last-delivered-id"], count=1)
                for group in groups
            )

    def _check_history(self) -> None:
        """Check the history. A failover or restore may lose only commits confirmed in its loss window."""
        confirmed, tried, windows = self._writers.committed, self._writers.tried, self._outbox.loss_windows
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
            self.violations += (f"{name}, {rule}: {text}" for rule, text in history.violations(run).items())
            self.facts["effects of events that PostgreSQL has lost"] += len({*run.applied} - committed)
        self.facts["events"] = len(self._stored)
        self.facts["republished entries"] = self._recorder.duplicates
        self.facts["writers' connections lost"] = self._writers.connections_lost
        self.facts["events that PostgreSQL has lost"] = len(lost)

    def _check_balances(self) -> None:
        self._expect_none(
            "producer balances that differ from their events", _rows(self._outbox, _WRONG_PRODUCER_BALANCES)
        )
        amounts = dict(_rows(self._outbox, _AMOUNTS))
        for name, database in self._databases.items():
            effects = _rows(database, "SELECT event_id, amount FROM public.effects")
            wrong = [(event_id,) for event_id, amount in effects if amounts.get(event_id, amount) != amount]
            self._expect_none(f"effects whose amount differs from the event in {name}", wrong)
            for description, query in _EMPTY_FOR_EACH_CONSUMER.items():
                self._expect_none(f"{description} in {name}", _rows(database, query))

    def _expect_none(self, description: str, rows: Sequence[tuple[Any, ...]]) -> None:
        if rows:
            self.violations.append(f"{len(rows)} {description}, such as {rows[0][0]}")


def wait_until_processed(name: str, database: Database, events: Iterable[history.Event], stall_seconds: float) -> None:
    """Wait until the events are in a consumer's ledger. Raises AssertionError if it stops making progress."""
    left = ids = [uuid.UUID(event.id) for event in events]
    deadline = time.monotonic() + stall_seconds
    with database.connect() as connection:
        while found := [event_id for (event_id,) in connection.execute(_UNPROCESSED, (left,))]:
            if len(found) < len(left):
                left, deadline = found, time.monotonic() + stall_seconds
            assert time.monotonic() < deadline, (
                f"not within {stall_seconds} s: the last {len(left)} of {len(ids)} events are in the ledger of {name}, "
                f"such as {left[0]}; scheduled for retry: {_rows(database, _RETRIES)}"
            )
            time.sleep(0.1)


def _rows(database: Database, query: str) -> list[tuple[Any, ...]]:
    with database.connect() as connection:
        return connection.execute(query).fetchall()
