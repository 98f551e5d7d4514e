"""Detect performance regressions (``make bench-guard``).

Runs short relay, consumer and writer suites and compares each variant's median ratio to its baseline with ratios.json.
Ratios vary little between machines. A suite with a low ratio is measured again before the check fails.

After an intended change in performance, ``--record`` saves the lower ratios of two runs to ratios.json.
"""

from __future__ import annotations

import argparse
import importlib
import json
import sys
from collections.abc import Callable, Collection
from contextlib import closing
from functools import partial
from pathlib import Path

import psycopg
from psycopg import sql

from benchmarks.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, Bench, Measurement
from benchmarks.report import summary
from outbox.embedded import PostgresServer, ValkeyServer

RATIOS = Path(__file__).with_name("ratios.json")
SUITES = ("relay", "consumer", "writer")
#: Fraction by which a ratio may fall below the recorded one.
TOLERANCE = 0.3
_EVENTS, _ROUNDS = 20_000, 3

Ratios = dict[str, dict[str, float]]  #: by suite, then by variant


def main() -> int:
    """Measure and compare, or record."""
    parser = argparse.ArgumentParser(prog="make bench-guard")
    parser.add_argument("--record", action="store_true", help="save the measured ratios to ratios.json")
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=_ROUNDS, help="rounds per suite")
    options = parser.parse_args()
    measure_suites = partial(measure, round_count=options.rounds)
    if options.record:
        first, second = measure_suites(SUITES), measure_suites(SUITES)
        lower = {
            suite: {variant: min(ratio, second[suite][variant]) for variant, ratio in first[suite].items()}
            for suite in first
        }
        RATIOS.write_text(json.dumps(lower, indent=1) + "\n")
        return 0
    recorded = json.loads(RATIOS.read_text())
    if regressions := check(recorded, measure_suites):
        print(
            "\n".join(regressions),
            "Investigate the slowdown. If it is intended, run: make bench-guard ARGS=--record",
            sep="\n",
        )
        return 1
    print(f"No ratio is more than {TOLERANCE:.0%} below its recorded value.")
    return 0


def check(recorded: Ratios, measure_suites: Callable[[Collection[str]], Ratios]) -> list[str]:
    """Return the regressions that persist when the affected suites are measured a second time."""
    found = dict(measure_suites([*recorded]))
    if regressed := {suite for suite in recorded if _regressions(recorded[suite], found[suite])}:
        print(f"Measuring again: {', '.join(sorted(regressed))}", file=sys.stderr)
        for suite, variants in measure_suites(regressed).items():
            found[suite] = {variant: max(ratio, found[suite].get(variant, 0.0)) for variant, ratio in variants.items()}
    return [f"{suite}: {message}" for suite in recorded for message in _regressions(recorded[suite], found[suite])]


def _regressions(recorded: dict[str, float], found: dict[str, float]) -> list[str]:
    return [
        f"{variant} is {found.get(variant, 0.0):.2f} times its baseline; the recorded ratio is {ratio:.2f}"
        for variant, ratio in recorded.items()
        if found.get(variant, 0.0) < (1 - TOLERANCE) * ratio
    ]


def measure(suites: Collection[str], round_count: int) -> Ratios:
    """Return this project's median ratios. Within a round, suites share servers but use separate databases."""
    rounds: dict[str, list[list[Measurement]]] = {suite: [] for suite in suites}
    for number in range(round_count):
        with (
            PostgresServer(settings=POSTGRES_SETTINGS) as pg,
            ValkeyServer(settings=VALKEY_SETTINGS) as kv,
            psycopg.connect(pg.url, autocommit=True) as db,
        ):
            for redis_database, suite in enumerate(suites, 1):
                print(f"{suite}, round {number + 1} of {round_count}", file=sys.stderr, flush=True)
                db.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(suite)))
                if suite == "writer":  # waiting for the disk hides what `record` costs
                    db.execute("ALTER DATABASE writer SET synchronous_commit = off")
                urls = pg.url.removesuffix("postgres") + suite, kv.url.removesuffix("0") + str(redis_database)
                with closing(Bench(*urls, _EVENTS, round=number)) as bench:
                    module = importlib.import_module(f"benchmarks.{suite}")
                    getattr(module, "run_guarded", module.run)(bench)
                rounds[suite].append(bench.measurements)
    return {
        suite: {
            variant["what"]: variant["ratio"]["median"] for variant in summary(measurements) if variant["role"] == ""
        }
        for suite, measurements in rounds.items()
    }


if __name__ == "__main__":
    sys.exit(main())
