"""``python -m benchmarks.guard`` (``make bench-guard``): fails when ours has become much slower beside its baselines.

A short run of the suites of relay, consumer and writer. What counts are the ratios of sides that take turns, since these hardly change
with the machine: the medians of a few rounds, compared with those in ratios.json. What falls below has a second try before this fails.
``--record`` writes the lower ratios of two such runs into ratios.json: after a change that makes something faster, or knowingly slower.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Callable, Collection
from contextlib import closing
from pathlib import Path

import psycopg
from psycopg import sql

from benchmarks.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, Bench, Turn
from benchmarks.report import summary
from outbox.embedded import PostgresServer, ValkeyServer

RATIOS = Path(__file__).with_name("ratios.json")
SUITES = ("relay", "consumer", "writer")
#: By how much a ratio may be lower than what is recorded.
ALLOWED = 0.3
_EVENTS, _ROUNDS = 20_000, 3

Ratios = dict[str, dict[str, float]]  #: of each suite, by side


def main() -> int:
    """Measure and compare, or record."""
    if sys.argv[1:] == ["--record"]:
        one, other = measure(SUITES), measure(SUITES)
        lower = {suite: {side: min(ratio, other[suite][side]) for side, ratio in one[suite].items()} for suite in one}
        RATIOS.write_text(json.dumps(lower, indent=1) + "\n")
        return 0
    recorded = json.loads(RATIOS.read_text())
    if wrong := check(recorded, measure):
        print(
            "\n".join(wrong),
            "Find out what has become slow; if it is meant to be: make bench-guard ARGS=--record",
            sep="\n",
        )
        return 1
    print(f"None is more than {ALLOWED:.0%} below what is recorded.")
    return 0


def check(recorded: Ratios, measured: Callable[[Collection[str]], Ratios]) -> list[str]:
    """What is too low in both of two tries; nothing else is measured twice."""
    found = dict(measured([*recorded]))
    if again := {suite for suite in recorded if _fallen(recorded[suite], found[suite])}:
        print(f"Once more: {', '.join(sorted(again))}", file=sys.stderr)
        for suite, sides in measured(again).items():
            found[suite] = {side: max(ratio, found[suite].get(side, 0.0)) for side, ratio in sides.items()}
    return [f"{suite}: {each}" for suite in recorded for each in _fallen(recorded[suite], found[suite])]


def _fallen(recorded: dict[str, float], found: dict[str, float]) -> list[str]:
    return [
        f"{side} is {found.get(side, 0.0):.2f} times its baseline, and was {ratio:.2f} times"
        for side, ratio in recorded.items()
        if found.get(side, 0.0) < (1 - ALLOWED) * ratio
    ]


def measure(suites: Collection[str]) -> Ratios:
    """Medians of the ratios of our sides; the suites have the same servers in a round, and databases of their own."""
    rounds: dict[str, list[list[Turn]]] = {suite: [] for suite in suites}
    for number in range(_ROUNDS):
        with (
            PostgresServer(settings=POSTGRES_SETTINGS) as pg,
            ValkeyServer(settings=VALKEY_SETTINGS) as kv,
            psycopg.connect(pg.url, autocommit=True) as db,
        ):
            for place, suite in enumerate(suites, 1):
                print(f"{suite}, round {number + 1} of {_ROUNDS}", file=sys.stderr, flush=True)
                db.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(suite)))
                if suite == "writer":  # waiting for the disk hides what `record` costs
                    db.execute("ALTER DATABASE writer SET synchronous_commit = off")
                urls = pg.url.removesuffix("postgres") + suite, kv.url.removesuffix("0") + str(place)
                with closing(Bench(*urls, _EVENTS, round=number)) as bench:
                    module = importlib.import_module(f"benchmarks.{suite}")
                    getattr(module, "run_guarded", module.run)(bench)
                rounds[suite].append(bench.turns)
    return {
        suite: {side["what"]: side["ratio"]["median"] for side in summary(turns) if side["role"] == ""}
        for suite, turns in rounds.items()
    }


if __name__ == "__main__":
    sys.exit(main())
