"""Read-only SQL that counts a consumer's applied and failed events of the last day or hour, from their rows.

A large ledger is sampled, so that the cost does not grow with it. Rows are appended in the order of processing, so
evenly spaced pages give each period its share to within one page. ``TABLESAMPLE`` would add random peaks and dips.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from consumer.ledger.session import read_only_snapshot
from consumer.ledger.statements import Connection, ConsumerQueries

PERIOD: Final = timedelta(minutes=30)
PERIODS: Final = 48
MINUTE: Final = timedelta(minutes=1)

#: The size of a sample of the whole ledger, in pages. They hold about 300,000 rows.
_SAMPLE_PAGES = 3_000
#: The most pages of each partition in the sample of the last hour, which is 20 per minute.
_RECENT_PAGES = 1_200
#: A consumer with fewer ledger rows is counted through the primary key, because a sample would miss most of them.
_FEW_ROWS = 50_000

_APPLIED = "consumer = %(consumer)s AND outcome = 'applied'"
_ALL_APPLIED = f"SELECT processed_at FROM {{processed_messages}} WHERE {_APPLIED}"
# OFFSET 0 leaves the planner only the TID range.
_SAMPLE = """
    unnest(%(pages)s::bigint[]) AS page, LATERAL (
        SELECT consumer, outcome, processed_at FROM {processed_messages}
        WHERE ctid >= ('(' || page || ',0)')::tid AND ctid < ('(' || page + 1 || ',0)')::tid OFFSET 0
    ) AS sample
"""
_SAMPLE_APPLIED = f"SELECT processed_at FROM {_SAMPLE} WHERE {_APPLIED}"
_FAILED = """
    SELECT created_at FROM {dead_letters} WHERE consumer = %(consumer)s
    UNION ALL SELECT failed_at FROM {failure_history} WHERE consumer = %(consumer)s
    UNION ALL SELECT first_failed_at FROM {message_failures} WHERE consumer = %(consumer)s AND tries > 0
"""


@dataclass(frozen=True, slots=True)
class PeriodCounts:
    """Event counts for consecutive periods from `start`. The last period is the current one.

    Attributes:
        failed: Dead letters, even if since requeued or discarded, and events that are still retrying.
        is_estimate: Whether `applied` comes from a sample.
    """

    start: datetime
    period: timedelta
    applied: list[int]
    failed: list[int]
    is_estimate: bool


class Activity(ConsumerQueries):
    """The recent activity of one consumer."""

    def last_day(self, connection: Connection) -> PeriodCounts:
        """Count the events of the last 24 hours. The connection must use autocommit."""
        return self._last(connection, PERIOD, PERIODS)

    def last_hour(self, connection: Connection) -> PeriodCounts:
        """Count the events of the last 60 minutes. The connection must use autocommit."""
        return self._last(connection, MINUTE, 60)

    def _last(self, connection: Connection, period: timedelta, periods: int) -> PeriodCounts:
        with read_only_snapshot(connection):
            connection.execute("SET LOCAL jit = off")  # compiling a scan of every partition takes longer than the scan
            [(current,)] = connection.execute("SELECT date_bin(%s, now(), 'epoch')", (period,), binary=True)
            start = current.astimezone(UTC) - (periods - 1) * period
            failed = self._count(connection, _FAILED, start, period, periods)
            stride, sizes = self._sample(connection)
            if stride == 1:
                applied = self._count(connection, _ALL_APPLIED, start, period, periods)
                return PeriodCounts(start, period, applied, failed, is_estimate=False)
            pages: Sequence[int] = range(max(sizes))
            if period == MINUTE:  # a sample of the whole ledger would miss most minutes
                pages = self._pages_since(connection, start, stride, sizes)
                stride = len(pages) // _RECENT_PAGES + 1
            sample = list(pages[stride // 2 :: stride])
            sampled = self._count(connection, _SAMPLE_APPLIED, start, period, periods, pages=sample)
            return PeriodCounts(start, period, [count * stride for count in sampled], failed, is_estimate=True)

    def _sample(self, connection: Connection) -> tuple[int, list[int]]:
        """Return the distance between sampled pages, 1 for an exact count, and each partition's size in pages."""
        statement = """
            SELECT array_agg(pg_relation_size(relid) / current_setting('block_size')::int), EXISTS (
                SELECT FROM {processed_messages} WHERE consumer = %s ORDER BY event_id OFFSET %s
            )
            FROM pg_partition_tree('{processed_messages}')
        """
        [(sizes, has_many_rows)] = self._run(connection, statement, (self.consumer, _FEW_ROWS))
        sizes = [size or 0 for size in sizes]  # NULL for a partition that was just dropped
        stride = 1
        if has_many_rows:
            stride = math.ceil(sum(sizes) / _SAMPLE_PAGES)
        return stride, sizes

    def _pages_since(self, connection: Connection, start: datetime, stride: int, sizes: list[int]) -> list[int]:
        """Return the page numbers around those at which a sample finds rows since `start`.

        The sample is denser at the end of each partition, because a quiet hour fills less than one stride.
        """
        probes = set(range(0, max(sizes), stride))
        probes.update(max(0, size - 2**exponent) for size in sizes for exponent in range(stride.bit_length()))
        statement = f"SELECT DISTINCT page FROM {_SAMPLE} WHERE processed_at >= %(start)s"
        hits = self._run(connection, statement, {"pages": sorted(probes), "start": start})
        return sorted({page for (hit,) in hits for page in range(max(0, hit - stride), hit + stride)})

    def _count(
        self, connection: Connection, times: str, start: datetime, period: timedelta, periods: int, **values: Any
    ) -> list[int]:
        """Count, per period, the times that the query `times` returns."""
        statement = f"""
            SELECT date_bin(%(period)s, time, %(start)s), count(*) FROM ({times}) AS events (time)
            WHERE time >= %(start)s GROUP BY 1
        """
        parameters = {"consumer": self.consumer, "period": period, "start": start, **values}
        counts = {time.astimezone(UTC): count for time, count in self._run(connection, statement, parameters)}
        return [counts.get(start + index * period, 0) for index in range(periods)]
