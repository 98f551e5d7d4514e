"""Checks after the system has settled: the history satisfies the guarantees, and balances agree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, LiteralString

import redis

from tests.faults.soak.database import Database
from tests.faults.soak.recorder import StreamRecorder
from tests.faults.soak.servers import Servers
from tests.faults.soak.writers import Writers
from tests.proof import history
from tests.support.relay_harness import TOPIC, history_of, recorded
from tests.support.waiting import eventually

#: Events that the consumer has not processed.
UNPROCESSED = """
    SELECT count(*) FROM public.outbox o WHERE topic = %s AND NOT EXISTS (
        SELECT FROM public.processed_messages p
        WHERE p.consumer = 'ledger' AND p.event_id = o.event_id AND p.outcome <> 'waiting')
"""
#: Diagnostics for unprocessed events.
WAITING = """
    SELECT reason, attempts, tries, starts, lease IS NULL, count(*), min(next_attempt_at - now())::text
    FROM public.message_failures GROUP BY 1, 2, 3, 4, 5 ORDER BY 6 DESC LIMIT 10
"""
LEFT = """
    SELECT p.outcome, o.type, count(*), min(p.processed_at)::text, max(p.processed_at)::text,
           min(o.event_id::text), now()::text
    FROM public.outbox o LEFT JOIN public.processed_messages p ON p.consumer = 'ledger' AND p.event_id = o.event_id
    WHERE o.topic = %s AND p.outcome IS DISTINCT FROM 'applied' AND p.outcome IS DISTINCT FROM 'stale' GROUP BY 1, 2
"""

#: Queries that must return no rows. Together they show that producer balances, recorded events, effects and consumer
#: balances agree for each key.
MUST_BE_EMPTY: dict[str, LiteralString] = {
    "producer balances that differ from their events": """
        SELECT key FROM public.accounts a LEFT JOIN (
            SELECT key, count(DISTINCT version) AS version,
                   sum((convert_from(data, 'UTF8')::json ->> 'amount')::bigint) AS balance
            FROM public.outbox GROUP BY key) o USING (key)
        WHERE (a.version, a.balance) IS DISTINCT FROM (coalesce(o.version, 0), coalesce(o.balance, 0))""",
    "effects whose amount differs from the event": """
        SELECT event_id FROM public.effects e JOIN public.outbox o USING (event_id)
        WHERE e.amount IS DISTINCT FROM (convert_from(data, 'UTF8')::json ->> 'amount')::bigint""",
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
        stall_seconds: Maximum time without progress while work remains.

    Attributes:
        violations: A description of each violation.
        facts: Counts to add to the tally.
    """

    def __init__(
        self, database: Database, servers: Servers, recorder: StreamRecorder, writers: Writers, stall_seconds: float
    ) -> None:
        self.violations: list[str] = []
        self.facts: Counter[str] = Counter()
        self._servers, self._recorder, self._writers = servers, recorder, writers
        self._loss_windows = database.loss_windows
        with database.connect() as self._db:
            self._wait_until_idle(stall_seconds)
            self._check_history()
            (epochs,) = self._rows("SELECT count(*) FROM public.outbox_epoch")[0]
            if epochs != 1 + database.promotions:
                self.violations.append(f"{epochs} epochs after {database.promotions} promotions")
            for what, query in MUST_BE_EMPTY.items():
                if rows := self._rows(query):
                    self.violations.append(f"{len(rows)} {what}, such as {rows[0][0]}")

    @contextmanager
    def _violation(self) -> Iterator[None]:
        try:
            yield
        except AssertionError as error:
            self.violations.append(str(error))

    def _rows(self, query: str, *parameters: Any) -> list[tuple[Any, ...]]:
        return self._db.execute(query, parameters).fetchall()

    def _wait_until_idle(self, seconds: float) -> None:
        events = recorded(self._db)
        with self._violation():
            left, least = self._unprocessed(), 1 << 62
            while 0 < left < least:  # keep waiting while there is progress
                least = left
                try:
                    eventually(
                        lambda before=left: self._unprocessed() < before,
                        seconds,
                        f"the last {left} of {len(events)} events are in the ledger",
                    )
                except AssertionError as error:
                    raise AssertionError(
                        f"{error}; waiting: {self._rows(WAITING)}, left: {self._rows(LEFT, TOPIC)}"
                    ) from None
                left = self._unprocessed()
        with self._violation():
            eventually(lambda: events <= self._recorder.events, seconds, "all events were in a stream")
        for stream in self._servers.streams:
            with self._violation():
                errors = (redis.RedisError, LookupError, ValueError)
                eventually(lambda s=stream: self._drained(s), seconds, f"no backlog of {stream}", ignoring=errors)
        with self._violation():
            self._recorder.check()

    def _unprocessed(self) -> int:
        return int(self._rows(UNPROCESSED, TOPIC)[0][0])

    def _drained(self, stream: str) -> bool:
        """Whether every group has read and acknowledged all of a stream."""
        with self._servers.client(stream) as client:
            groups = client.xinfo_groups(stream)
            return len(groups) == 2 and all(
                group["pending"] == 0 and not client.xrange(stream, b"(" + group["last-delivered-id"], count=1)
                for group in groups
            )

    def _check_history(self) -> None:
        """Check the history. A failover may lose only commits confirmed while the standby was held back."""
        stored, confirmed, tried = recorded(self._db), self._writers.committed, self._writers.tried
        lost = {
            event
            for event in confirmed.keys() - stored
            if any(confirmed[event][1] >= since and confirmed[event][0] <= until for since, until in self._loss_windows)
        }
        committed = (confirmed.keys() - lost) | (stored & tried)
        run = history_of(
            self._db, committed, self._recorder.published, doubtful=tried - committed if self._loss_windows else set()
        )
        self.violations += (f"{name}: {what}" for name, what in history.violations(run).items())
        self.facts["events"] = len(stored)
        self.facts["republished entries"] = self._recorder.duplicates
        self.facts["writers' connections lost"] = self._writers.connections_lost
        self.facts["events that PostgreSQL has lost"] = len(lost)
        self.facts["effects of events that PostgreSQL has lost"] = len({*run.applied} - committed)
