"""`Order.KEY` compared with `Order.ANY` in one process. The events cycle through 1,000 keys.

The fast handler updates its key's row. The waiting handler then also waits 50 ms.
"""

from __future__ import annotations

from benchmarks.backlog import measure_all, ours
from benchmarks.measure import Bench

#: Handler, concurrency and backlog.
_GROUPS = (("fast", 1, 10_000), ("fast", 20, 10_000), ("waiting", 20, 2000))


def run(bench: Bench) -> None:
    """Measure one round. `Order.ANY` is each group's baseline."""
    for handler, concurrency, count in _GROUPS:
        group = f"{handler} handler, concurrency {concurrency}"
        variants = [
            ours(f"{group}: Order.{order}", handler, concurrency, count, order, role)
            for order, role in (("ANY", "baseline"), ("KEY", ""))
        ]
        measure_all(bench, variants)
