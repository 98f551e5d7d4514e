"""Event handlers that update a row and wait 50 ms in their transaction, at a concurrency of 20.

The ideal is 400 per second.
"""

from __future__ import annotations

from benchmarks.backlog import measure_all, ours
from benchmarks.measure import Bench


def run(bench: Bench) -> None:
    """Measure one round."""
    measure_all(bench, [ours("Session", "waiting", 20, 2000), ours("AsyncSession", "async_waiting", 20, 2000)])
