"""Run the concurrency suites at small sizes, without installing other libraries."""

from __future__ import annotations

import pytest

from benchmarks import backlog
from benchmarks.measure import Bench


@pytest.mark.extended
@pytest.mark.parametrize(("handler", "order"), [("async_job", "ANY"), ("waiting", "KEY")])
def test_rate_is_reported_as_a_share_of_the_ideal(bench: Bench, handler: str, order: str) -> None:
    backlog.measure_all(bench, [backlog.ours("variant", handler, 4, 0, order)])
    (found,) = bench.measurements
    assert (found.events, found.note) == (16, "")
    assert found.details["share_of_ideal"] == pytest.approx(found.rate / 80)
    assert found.details["peak_resident_mb"] > 10
