"""A pytest plugin that lists the quick tests that exceed their CPU budget and, on request, the costliest test files.

It fails no test, because CPU time depends on the machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support.cpu_time import cpu_seconds

#: For a test that is neither `long` nor `core`, including its processes and its share of the servers.
BUDGET_SECONDS = 0.5
_PROPERTY = "cpu_seconds"
_LISTED = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-budget", type=float, default=BUDGET_SECONDS, help="CPU seconds allowed per quick test")
    parser.addoption("--costliest-files", type=int, default=0, metavar="N", help="list the N costliest test files")


@pytest.fixture(autouse=True)
def _measure_cpu(request: pytest.FixtureRequest) -> Iterator[None]:
    """Covers the test and its own fixtures. Those of a wider scope are set up earlier and torn down later."""
    before = cpu_seconds()
    yield
    request.node.user_properties.append((_PROPERTY, cpu_seconds() - before))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    _list_tests_over_budget(terminalreporter, config.getoption("cpu_budget"))
    if number := config.getoption("costliest_files"):
        _list_costliest_files(terminalreporter, number)


def _list_tests_over_budget(terminalreporter: pytest.TerminalReporter, budget: float) -> None:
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


def _list_costliest_files(terminalreporter: pytest.TerminalReporter, number: int) -> None:
    """Rank by duration, which unlike the CPU time includes shared fixtures and processes that outlive a test."""
    durations: Counter[str] = Counter()
    cpu_times: Counter[str] = Counter()
    for outcome in ("", "passed", "failed", "error", "skipped", "xfailed", "xpassed"):
        for report in terminalreporter.getreports(outcome):
            if isinstance(report, pytest.TestReport):  # not a collection error
                durations[report.fspath] += report.duration
                if report.when == "teardown":
                    cpu_times[report.fspath] += dict(report.user_properties).get(_PROPERTY, 0)
    terminalreporter.section("costliest test files")
    terminalreporter.write_line("duration  CPU time  file")
    for file, seconds in durations.most_common(number):
        terminalreporter.write_line(f"{seconds:6.1f} s  {cpu_times[file]:6.1f} s  {file}")
