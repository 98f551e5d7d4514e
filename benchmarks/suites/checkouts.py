"""A worker's start, a backlog and each form of a handler, beside those of another checkout.

* Start: the CPU time of ``consumer run``, with ``database=`` and cached bytecode, up to its first applied event.
* Backlog: the rates of the relay and of that worker, as in the ``outboxes`` suite.
* Forms: the rate of one worker with each handler of `benchmarks.workload.forms`, under each of its loads.

The checkouts take turns, with this interpreter. Nothing is saved. Requires Linux.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from benchmarks.harness.environments import Library, Unavailable, running
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import Pipeline, Produce, deploy, wait_until_applied
from benchmarks.harness.processes import cpu_seconds
from benchmarks.reporting.report import MIN_ROUNDS, spread, summary, table, text
from benchmarks.suites import outboxes
from benchmarks.suites.outboxes import CONSUMING, OURS, PUBLISHING, Variant
from benchmarks.workload import forms

_STARTS = 15
_BACKLOGS = {PUBLISHING: 50_000, CONSUMING: 4_000}
_NAMES = ("this checkout", "other checkout")


def compare_starts(other: Library) -> list[list[str]]:
    """Return a table of the CPU seconds of each checkout's starts, and of their ratios in each turn."""
    with ExitStack() as stack:
        sites = []
        for library in (OURS, other):
            bench = stack.enter_context(Bench.on_new_servers())
            pipeline = stack.enter_context(deploy(bench, library, PYTHONDONTWRITEBYTECODE=""))
            stack.enter_context(pipeline.running("relay"))
            produce = stack.enter_context(pipeline.producer())
            _start(pipeline, produce)  # caches the bytecode and creates the consumer group
            sites.append((pipeline, produce))
        turns = [[_start(*site) for site in sites] for _ in range(_STARTS)]
    return [["", *_NAMES, "ratio"], ["CPU seconds of a start", *_cells(turns)]]


def _cells(turns: Sequence[Sequence[float]]) -> list[str]:
    """Describe each checkout's figures and their ratios, given the pair of figures of each turn."""
    ours, theirs = zip(*turns, strict=True)
    ratios = [own / base for own, base in turns]
    return ["{median} ({min} to {max})".format_map(spread(figures)) for figures in (ours, theirs, ratios)]


def _start(pipeline: Pipeline, produce: Produce) -> float:
    """Return the CPU seconds that a new worker takes to apply one event."""
    applied = pipeline.applied()
    produce([0.0])
    # The adapter's `consume` would import the application twice.
    command = f"consumer run {pipeline.library.module}:payments"
    with running(command, pipeline.environment, pipeline.library.root) as worker:
        wait_until_applied(pipeline, applied + 1)
        return cpu_seconds(worker)


def compare_backlogs(other: Library) -> list[list[str]]:
    """Return a table of the rates, with ratios to the other checkout."""
    variants = [
        Variant(name, library, events, (group,))
        for group, events in _BACKLOGS.items()
        for name, library in zip(_NAMES, (OURS, other), strict=True)
    ]
    rounds = []
    for number in range(MIN_ROUNDS):
        with Bench.on_new_servers(round=number) as bench:
            outboxes.run(bench, variants)
            rounds.append([each for each in bench.measurements if each.label.endswith(_NAMES)])
    return table(summary(rounds))


def compare_forms(other: Library, matching: str) -> list[list[str]]:
    """Return a table of the events per second of the forms whose names contain `matching`."""
    rows = [["", *_NAMES, "ratio"]]
    with ExitStack() as stack:
        pipelines = []
        for library in (OURS, other):
            bench = stack.enter_context(Bench.on_new_servers())
            pipelines.append(stack.enter_context(deploy(bench, library)))
        for number, form in enumerate(forms.FORMS):
            if matching in form:
                rows += _compare_form(pipelines, f"form-{number}", form)
    return rows


def _compare_form(pipelines: Sequence[Pipeline], topic: str, form: str) -> list[list[str]]:
    """Return a row for each load. Each form has its own processes, because a worker adds listeners to SQLAlchemy."""
    print(f"    {form}", file=sys.stderr, flush=True)
    command = [sys.executable, "-P", forms.__file__, topic, form]
    rows = []
    with ExitStack() as stack:
        workers = []
        for pipeline in pipelines:
            worker = subprocess.Popen(
                command, env=pipeline.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            workers.append(stack.enter_context(worker))
        for worker in workers:
            _rate(worker, forms.LOADS["small"])  # opens connections and prepares statements
        for name, load in forms.LOADS.items():
            turns = [[_rate(worker, load) for worker in workers] for _ in range(MIN_ROUNDS)]
            rows.append([f"{form}: {name}", *_cells(turns)])
    return rows


def _rate(worker: subprocess.Popen[str], load: forms.Load) -> float:
    assert worker.stdout is not None
    print(*load, file=worker.stdin, flush=True)
    reply = worker.stdout.readline()
    if not reply:
        raise Unavailable("the worker failed")
    return float(reply)


def other_checkout(path: str) -> Library:
    """Convert a command's argument to this project's adapter in that checkout."""
    root = Path(path).resolve()
    if not (root / "benchmarks/workload/with_ours.py").exists():
        raise argparse.ArgumentTypeError(f"{root} is not a checkout of this project")
    return replace(OURS, root=root)


def comparison(pairs: Mapping[str, Sequence[Future[dict[str, float]]]]) -> list[list[str]]:
    """Return a table of the figures of this checkout and the other, given the two sites of each load."""
    rows = [["", *_NAMES, "ratio"]]
    for load, pair in pairs.items():
        ours, theirs = (site.result() for site in pair)
        for name, figure in ours.items():
            ratio = f"{figure / theirs[name]:.2f}" if theirs[name] else ""
            rows.append([f"{load}: {name}", f"{figure:.4g}", f"{theirs[name]:.4g}", ratio])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.checkouts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("subject", choices=["start", "backlog", "forms"])
    parser.add_argument("checkout", type=other_checkout, help="the root of the other checkout")
    parser.add_argument("--matching", default="", metavar="TEXT", help="only the forms whose names contain this text")
    arguments = parser.parse_args()
    if arguments.subject == "start":
        rows = compare_starts(arguments.checkout)
    elif arguments.subject == "backlog":
        rows = compare_backlogs(arguments.checkout)
    else:
        rows = compare_forms(arguments.checkout, arguments.matching)
    print(text(rows))


if __name__ == "__main__":
    main()
