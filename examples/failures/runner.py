"""Run the scenarios on each available server and print the expected and actual outcomes."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

import psycopg
import redis

from examples.failures import crashes, failover, losses, polling, restores, slow, trims
from examples.failures.harness import Harness, Scenario, open_harness
from examples.failures.system import ScenarioError
from outbox.embedded import EmbeddedServerError, redis_servers
from outbox.errors import OutboxError

SCENARIOS: tuple[Scenario, ...] = tuple(
    scenario for module in (crashes, slow, losses, failover, restores, trims, polling) for scenario in module.SCENARIOS
)


@dataclass(frozen=True)
class Row:
    """The expected and actual outcomes of a scenario."""

    naive_expected: str
    naive: str
    outbox_expected: str
    outbox: str

    @property
    def passed(self) -> bool:
        """Whether both outcomes match the expected ones."""
        return (self.naive, self.outbox) == (self.naive_expected, self.outbox_expected)


def run_scenario(harness: Harness, scenario: Scenario, server: str) -> Row:
    """Run both implementations of a scenario on one server."""
    with harness.open_sandbox(server) as sandbox:
        naive = scenario.naive(sandbox)
    with harness.open_sandbox(server) as sandbox:
        outbox = scenario.outbox(sandbox)
    return Row(
        _expected_on(server, scenario.naive_expected), naive, _expected_on(server, scenario.outbox_expected), outbox
    )


def _expected_on(server: str, expected: str | Mapping[str, str]) -> str:
    return expected if isinstance(expected, str) else expected.get(server, expected["else"])


_LINE = "  {:<14}  {:<19}  {:<19}  {:<14}  {:<14}  {}"


def table(results: Mapping[str, Mapping[str, Row]], titles: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines of the result table. Servers with equal results share a row."""
    yield _LINE.format("", "NAIVE", "", "THIS LIBRARY", "", "")
    yield _LINE.format("server", "expected", "actual", "expected", "actual", "")
    for name, rows in results.items():
        yield f"{name}: {titles[name]}"
        for row in dict.fromkeys(rows.values()):
            matching = [server for server, result in rows.items() if result == row]
            servers = " ".join(matching) if len(matching) < 3 else f"all {len(matching)} servers"
            verdict = "ok" if row.passed else "DIFFERS"
            yield _LINE.format(servers, row.naive_expected, row.naive, row.outbox_expected, row.outbox, verdict)


def run(scenarios: Sequence[Scenario], servers: Sequence[str] = ()) -> int:
    """Run the scenarios on `servers` (default: all). Return exit status 0 if all outcomes match."""
    started = time.monotonic()
    results: dict[str, dict[str, Row]] = {scenario.name: {} for scenario in scenarios}
    with open_harness() as harness:
        for scenario in scenarios:
            for server in servers or harness.programs:
                began = time.monotonic()
                results[scenario.name][server] = run_scenario(harness, scenario, server)
                print(f"{scenario.name} on {server}: {time.monotonic() - began:.1f} s", file=sys.stderr, flush=True)
    print(
        "\n".join(line.rstrip() for line in table(results, {scenario.name: scenario.title for scenario in scenarios}))
    )
    rows = [row for result in results.values() for row in result.values()]
    failed = sum(not row.passed for row in rows)
    print(
        f"\n{failed} of {len(rows)} results differ."
        if failed or not rows
        else f"\nAll {len(rows)} results are as expected."
    )
    print(f"Took {time.monotonic() - started:.0f} s.", flush=True)
    return int(failed > 0 or not rows)


def main(arguments: Sequence[str] | None = None, scenarios: Sequence[Scenario] = SCENARIOS) -> int:
    """Run the command. Return 0 if all outcomes match, 1 if any differs, and 2 if a scenario could not run."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.failures", description="Compare common failures with and without this library."
    )
    names = [scenario.name for scenario in scenarios]
    parser.add_argument("--only", action="append", choices=names, metavar="NAME", help=f"one of: {', '.join(names)}")
    parser.add_argument("--server", action="append", choices=sorted(redis_servers()), help="default: all available")
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, _exit_on_sigterm)
    for name in [name for name in os.environ if name.startswith(("OUTBOX_", "CONSUMER_"))]:
        del os.environ[name]  # inherited settings would change the outcomes
    logging.basicConfig(format="  (library log) %(message)s")
    try:
        return run(
            [scenario for scenario in scenarios if scenario.name in (options.only or names)], options.server or ()
        )
    except KeyboardInterrupt:
        print("\nInterrupted. Temporary processes and data were removed.", file=sys.stderr)
        return 130
    except (ScenarioError, OutboxError, EmbeddedServerError, psycopg.Error, redis.RedisError) as error:
        print(f"\nThe scenarios could not run: {error}", file=sys.stderr)
        return 2


def _exit_on_sigterm(_signal: int, _frame: object) -> NoReturn:
    raise SystemExit(143)  # unwind the stack so that cleanup runs
