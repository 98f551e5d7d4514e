"""Read-only SQL that counts a consumer's applied and failed events of the last day, from the rows that they left.

A large ledger is sampled, so that the cost does not grow with it. Rows are appended in the order of processing, so
evenly spaced pages give each period its share to within one page. ``TABLESAMPLE`` would add random peaks and dips.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from consumer.ledger.session import read_only_snapshot
from consumer.ledger.statements import Connection, ConsumerQueries

PERIOD: Final = timedelta(minutes=30)
PERIODS: Final = 48

#: The most ledger pages that one count reads. They hold about 300,000 rows.
_SAMPLE_PAGES = 3_000
#: A consumer with fewer ledger rows is counted through the primary key, because a sample would miss most of them.
_FEW_ROWS = 50_000

_APPLIED = "consumer = %(consumer)s AND outcome = 'applied'"
_ALL_APPLIED = f"SELECT processed_at FROM {{processed_messages}} WHERE {_APPLIED}"
# OFFSET 0 leaves the planner only the TID range.
_SAMPLE_APPLIED = f"""
    SELECT processed_at FROM generate_series(%(stride)s / 2, %(pages)s::bigint, %(stride)s) AS page, LATERAL (
        SELECT consumer, outcome, processed_at FROM {{processed_messages}}
        WHERE ctid >= ('(' || page || ',0)')::tid AND ctid < ('(' || page + 1 || ',0)')::tid OFFSET 0
    ) AS sample WHERE {_APPLIED}
"""
_FAILED = """
    SELECT created_at FROM {dead_letters} WHERE consumer = %(consumer)s
    UNION ALL SELECT failed_at FROM {failure_history} WHERE consumer = %(consumer)s
    UNION ALL SELECT first_failed_at FROM {message_failures} WHERE consumer = %(consumer)s AND tries > 0
"""


@dataclass(frozen=True, slots=True)
class DailyCounts:
    """Event counts for `PERIODS` consecutive periods from `start`. The last period is the current one.

    Attributes:
        failed: Dead letters, even if since requeued or discarded, and events that are still retrying.
        is_estimate: Whether `applied` comes from a sample.
    """

    start: datetime
    applied: list[int]
    failed: list[int]
    is_estimate: bool


class Activity(ConsumerQueries):
    """The recent activity of one consumer."""

    def last_day(self, connection: Connection) -> DailyCounts:
        """Count the events of the last 24 hours. The connection must use autocommit."""
        with read_only_snapshot(connection):
            connection.execute("SET LOCAL jit = off")  # compiling a scan of every partition takes longer than the scan
            [(current,)] = connection.execute("SELECT date_bin(%s, now(), 'epoch')", (PERIOD,), binary=True)
            start = current.astimezone(UTC) - (PERIODS - 1) * PERIOD
            stride, pages = self._sample(connection)
            times = _SAMPLE_APPLIED if stride > 1 else _ALL_APPLIED
            applied = [count * stride for count in self._count(connection, times, start, stride=stride, pages=pages)]
            return DailyCounts(start, applied, self._count(connection, _FAILED, start), is_estimate=stride > 1)

    def _sample(self, connection: Connection) -> tuple[int, int]:
        """Return the distance between sampled pages, 1 for an exact count, and the pages of the largest partition."""
        statement = """
            SELECT sum(pages)::bigint, max(pages), EXISTS (
                SELECT FROM {processed_messages} WHERE consumer = %s ORDER BY event_id OFFSET %s
            )
            FROM pg_partition_tree('{processed_messages}'),
                 LATERAL (SELECT pg_relation_size(relid) / current_setting('block_size')::int AS pages) AS size
        """
        [(total, largest, has_many_rows)] = self._run(connection, statement, (self.consumer, _FEW_ROWS))
        return math.ceil(total / _SAMPLE_PAGES) if has_many_rows else 1, largest

    def _count(self, connection: Connection, times: str, start: datetime, **values: Any) -> list[int]:
        """Count, per period, the times that the query `times` returns."""
        statement = f"""
            SELECT date_bin(%(period)s, time, %(start)s), count(*) FROM ({times}) AS events (time)
            WHERE time >= %(start)s GROUP BY 1
        """
        parameters = {"consumer": self.consumer, "period": PERIOD, "start": start, **values}
        counts = {time.astimezone(UTC): count for time, count in self._run(connection, statement, parameters)}
        return [counts.get(start + n * PERIOD, 0) for n in range(PERIODS)]
