"""A pytest plugin that lists the quick tests that exceed their CPU budget.

It fails no test, because CPU time depends on the machine.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.cpu_time import cpu_seconds

#: For a test that is neither `long` nor `core`, including its processes and its share of the servers.
BUDGET_SECONDS = 0.5
_PROPERTY = "cpu_seconds"
_LISTED = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-budget", type=float, default=BUDGET_SECONDS, help="CPU seconds allowed per quick test")


@pytest.fixture(autouse=True)
def _measure_cpu(request: pytest.FixtureRequest) -> Iterator[None]:
    """Covers the test and its own fixtures. Those of a wider scope are set up earlier and torn down later."""
    before = cpu_seconds()
    yield
    request.node.user_properties.append((_PROPERTY, cpu_seconds() - before))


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
            terminalreporter.write_line(f"{seconds:.2f} s {test}")
        terminalreporter.write_line("Make them cheaper or, as a last resort, mark them `long`.")
