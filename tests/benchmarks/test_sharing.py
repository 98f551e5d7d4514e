"""The comparison of each source's longest wait and rate."""

from __future__ import annotations

from collections import Counter

import pytest

from benchmarks.suites.sharing import Call, Load, Mix, longest_waits, rates, run_mix
from tests.support.paths import ROOT


def test_wait_excludes_the_time_without_work_and_with_a_running_call() -> None:
    calls = [
        Call("orders", 0, 10, 20),
        Call("orders", 0, 11, 12),
        Call("orders", 0, 22, 23),
        Call("orders", 50, 51, 52),
        Call("payments", 0, 13, 14),
        Call("retries", None, 30, 31),
        Call("retries", None, 35, 36),
    ]
    assert longest_waits(calls) == {"orders": 2, "payments": 3, "retries": 4}


def test_rate_includes_the_wait_for_the_first_call() -> None:
    calls = [Call("orders", 0, 10, 12), Call("payments", 0, 12, 13), Call("payments", 0, 13, 15)]
    assert rates(calls) == {"orders": 0.5, "payments": 0.4}


@pytest.mark.extended
@pytest.mark.parametrize("has_queues", [False, True])
def test_mix_logs_every_call(has_queues: bool) -> None:
    loads = [Load("imports", 1, 0.0, fails=True), Load("payments", 2, 0.0, is_late=True)]
    if not has_queues:
        loads.append(Load("catalog", 10, None))
    calls = run_mix(Mix("small", tuple(loads), has_queues), 2, ROOT)
    assert Counter(call.source for call in calls) == {"imports": 2, "retries": 2, "payments": 4}
