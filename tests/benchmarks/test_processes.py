"""Process statistics."""

from __future__ import annotations

import os
import sys
import time

import pytest

from benchmarks.harness.processes import cpu_seconds, process_tree


@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_cpu_time_is_finer_than_a_clock_tick() -> None:
    pid = os.getpid()
    children = [member for member in process_tree(pid) if member != pid]
    before = cpu_seconds(pid, without=children)
    started = time.process_time()
    while time.process_time() - started < 0.001:
        pass
    inner = time.process_time() - started
    used = cpu_seconds(pid, without=children) - before
    assert inner <= used != pytest.approx(round(used, 2), abs=1e-9)
