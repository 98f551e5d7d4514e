"""A pytest plugin that lists the quick tests that exceed their CPU budget.

It fails no test, because CPU time depends on the machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

import psutil
import pytest

from tests.support import forkserver
from tests.support.children import children

#: For a test that is neither `long` nor `core`, including its processes and its share of the servers.
BUDGET_SECONDS = 0.5
_PROPERTY = "cpu_seconds"
_LISTED = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-budget", type=float, default=BUDGET_SECONDS, help="CPU seconds allowed per quick test")


@pytest.fixture(autouse=True)
def _measure_cpu(request: pytest.FixtureRequest) -> Iterator[None]:
    """Covers the test and its own fixtures. Those of a wider scope are set up earlier and torn down later."""
    before = _cpu_seconds()
    yield
    request.node.user_properties.append((_PROPERTY, _cpu_seconds() - before))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    budget = config.getoption("cpu_budget")
    over = []
    for report in terminalreporter.getreports(""):  # the successful setups and teardowns
        seconds = dict(report.user_properties).get(_PROPERTY, 0)
        if seconds > budget and not {"long", "core"} & report.keywords.keys():
            over.append((seconds, report.nodeid))
    if over:
        terminalreporter.section(f"quick tests over the CPU budget of {budget:g} s: {len(over)}")
        for seconds, test in sorted(over, reverse=True)[:_LISTED]:
            terminalreporter.write_line(f"{seconds:.1f} s {test}")
        terminalreporter.write_line("Make them cheaper or, as a last resort, mark them `long`.")


def _cpu_seconds() -> float:
    """Return the CPU time of this process and its children. Their own children count once they have exited."""
    seconds = sum(os.times()[:4])
    for child in children():
        if child.pid in forkserver.server_pids:  # its imports would be charged to whichever test needs it first
            continue
        with suppress(psutil.NoSuchProcess):
            seconds += sum(child.cpu_times()[:4])
    return seconds
