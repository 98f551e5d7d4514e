"""The geometry of bar charts. Positions are percentages of the plot area, so labels keep their size at any width."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from consumer.ledger.operator.activity import MINUTE, PERIOD

_SECONDS_PER_LABEL = {PERIOD: 6 * 3600, MINUTE: 15 * 60}


@dataclass(frozen=True, slots=True)
class Bar:
    """The count of the period that begins at `start`."""

    start: datetime
    count: int
    left: float
    height: float
    has_label: bool


@dataclass(frozen=True, slots=True)
class Chart:
    """A bar chart whose vertical axis runs from 0 to `top`."""

    bars: list[Bar]
    top: int
    total: int


def bar_chart(start: datetime, counts: Sequence[int], period: timedelta = PERIOD) -> Chart:
    """Lay out the counts of consecutive periods."""
    top = _axis_top(max(counts))
    bars = []
    for n, count in enumerate(counts):
        height = max(1.5, 100 * count / top) if count else 0  # a single event remains visible
        time = start + n * period
        has_label = time.timestamp() % _SECONDS_PER_LABEL[period] == 0
        bars.append(Bar(time, count, 100 * n / len(counts), height, has_label))
    return Chart(bars, top, sum(counts))


def _axis_top(peak: int) -> int:
    """Return the smallest round number that is at least `peak`, and whose half is round too."""
    magnitude: int = 10 ** (len(str(peak)) - 1)
    return next(step * magnitude for step in (2, 4, 6, 8, 10) if step * magnitude >= peak)
