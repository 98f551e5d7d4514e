"""Compare this project with hand-written code and other libraries (``make bench``).

Each round starts new PostgreSQL and Valkey servers on loopback and runs the variants in sequence. Compare the median
ratios: absolute figures depend on the machine and its load. After Ctrl-C, --resume continues from the completed rounds.
"""

from __future__ import annotations

import argparse
import importlib
import json
import sys
import time
import traceback
from collections.abc import Generator
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from benchmarks.harness.measure import Bench, Measurement
from benchmarks.reporting.report import describe_environment, serialize, summary, table, text, write

#: These take about 30 minutes together. `steady` and `outboxes` install other libraries.
DEFAULT_SUITES = ("steady", "idle", "consumer", "sizing", "writer", "flushes", "tables", "relay", "outboxes")
#: Modules of `benchmarks.suites`. Each has a `run(bench)` function that measures one round.
SUITES = (*DEFAULT_SUITES, "jobs", "growth", "recovery")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "suites",
        nargs="*",
        metavar="SUITE",
        help=f"{', '.join(SUITES)}; default: {', '.join(DEFAULT_SUITES)}; with --full: all",
    )
    parser.add_argument("--full", action="store_true", help="run all suites, with the growth suite at full size")
    parser.add_argument(
        "--events",
        type=int,
        default=100_000,
        help="events for the fastest variants (default: 100,000); slower ones get proportionally fewer",
    )
    parser.add_argument("--rounds", type=int, default=3, help="measurements per variant (default: 3)")
    parser.add_argument("--json", type=Path, default=Path("benchmarks/results.json"), help="output file")
    parser.add_argument(
        "--resume",
        action="store_true",
        help="measure only the rounds missing from the output file, which must come from the same code",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.suites) - set(SUITES):
        parser.error(f"unknown suite {', '.join(sorted(unknown))}; choose from {', '.join(SUITES)}")
    names = arguments.suites or [name for name in SUITES if arguments.full or name in DEFAULT_SUITES]
    results: dict[str, Any] = {}
    if arguments.resume and arguments.json.exists():
        results = json.loads(arguments.json.read_text())
        for name, suite in results["suites"].items():
            if name in names and (suite["events"], suite.get("full")) != (arguments.events, arguments.full):
                parser.error(
                    f"{arguments.json} has {name} results from an older version or with different --events or --full; "
                    "omit --resume to start again"
                )
    failed = []
    try:
        for name in names:
            if not _measure(name, results, arguments):
                failed.append(name)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        failed.append("the remaining suites (interrupted)")
    for name, suite in results.get("suites", {}).items():
        print(f"\n{name}\n{text(table(suite['sides']))}")
    print(f"\nCPU, WAL and dead rows are per event. All figures are in {arguments.json}.")
    if failed:
        print(f"Not measured: {', '.join(failed)}.")
    return 1 if failed else 0


def _measure(name: str, results: dict[str, Any], arguments: argparse.Namespace) -> bool:
    """Run a suite's missing rounds, saving the results after each. Return whether all succeeded."""
    suite = importlib.import_module(f"benchmarks.suites.{name}")
    completed = results.get("suites", {}).get(name, {}).get("measurements", [])
    rounds = [[Measurement(**measurement) for measurement in measurements] for measurements in completed]
    wanted = min(arguments.rounds, getattr(suite, "MAX_ROUNDS", arguments.rounds))
    with closing(_benches(suite, range(len(rounds), wanted), arguments)) as benches:
        for bench in benches:
            progress = f"{time.strftime('%H:%M:%S')} {name}, round {bench.round + 1} of {wanted}"
            print(progress, file=sys.stderr, flush=True)
            environment = describe_environment(bench)
            if arguments.resume and results and {name: results.get(name) for name in environment} != environment:
                sys.exit(
                    f"{arguments.json} was measured on another machine or with other versions; "
                    "omit --resume to start again"
                )
            results.update(environment | {"suites": results.get("suites", {})})
            rounds.append(bench.measurements)
            try:
                suite.run(bench)
                completed = [*completed, [serialize(measurement) for measurement in bench.measurements]]
            except Exception:
                traceback.print_exc()
                return False
            finally:
                if any(rounds):
                    results["suites"][name] = {
                        "date": datetime.now(UTC).isoformat(timespec="minutes"),
                        "events": arguments.events,
                        "full": arguments.full,
                        "rounds": len(rounds),
                        "sides": summary(rounds),
                        "measurements": completed,
                    }
                    write(arguments.json, results)
    return True


def _benches(suite: ModuleType, numbers: range, arguments: argparse.Namespace) -> Generator[Bench]:
    """Yield a bench for each round, on new servers unless the suite sets `SHARES_SERVERS`.

    A suite shares its servers if its data takes too long to build for every round. It then gets the same bench each
    time, with the next round number and no measurements.
    """
    settings = getattr(suite, "POSTGRES_SETTINGS", None)
    new_servers = partial(Bench.on_new_servers, arguments.events, full=arguments.full, postgres=settings)
    if not getattr(suite, "SHARES_SERVERS", False):
        for number in numbers:
            with new_servers(round=number) as bench:
                yield bench
    elif numbers:
        with new_servers() as bench:
            for number in numbers:
                bench.round = number
                bench.measurements = []
                yield bench


if __name__ == "__main__":
    sys.exit(main())
