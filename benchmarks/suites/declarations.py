"""What an `EventType`'s check and a bound context add to a transaction that records one event, while a relay runs.

The payload is a dataclass with a datetime and a list of order lines, each with a Decimal. The forms alternate in short
slices, and a ratio is the median of their slices' ratios to `Event` in this checkout. Nothing is saved.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.harness.environments import ROOT, Unavailable
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import deploy
from benchmarks.reporting.report import text
from benchmarks.suites.outboxes import OURS

#: Transactions per slice, by the number of order lines. The payloads have about 125 bytes and 50 kB.
_SIZES = {1: 100, 1000: 10}
_SLICES = 60
_FORMS = ("Event", "EventType", "context")
_OTHER = "Event, other checkout"

#: Runs transactions of a form and a size, and returns the seconds that each took.
_Producer = Callable[[str, int], float]


@contextmanager
def _producer(checkout: Path, environment: Mapping[str, str]) -> Iterator[_Producer]:
    command = [sys.executable, "-P", str(ROOT / "benchmarks/workload/declared.py")]
    variables = {**environment, "PYTHONPATH": str(checkout)}
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def produce(form: str, lines: int) -> float:
            assert process.stdout is not None
            print(form, lines, _SIZES[lines], file=process.stdin, flush=True)
            reply = process.stdout.readline()
            if not reply:
                raise Unavailable("the producer failed")
            return float(reply) / _SIZES[lines]

        yield produce


def _measure(variants: Mapping[str, tuple[_Producer, str]], lines: int) -> dict[str, list[float]]:
    seconds = defaultdict(list)
    names = list(variants)
    for _ in range(_SLICES):
        names.append(names.pop(0))
        for name in names:
            produce, form = variants[name]
            seconds[name].append(produce(form, lines))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.declarations", description=__doc__)
    parser.add_argument("checkout", type=Path, nargs="?", help="the root of another checkout, such as a release")
    checkout = parser.parse_args().checkout
    rows = [["order lines", "form", "ms", "ratio"]]
    with ExitStack() as stack:
        bench = stack.enter_context(Bench.on_new_servers())
        pipeline = stack.enter_context(deploy(bench, OURS))
        stack.enter_context(pipeline.running("relay"))
        ours = stack.enter_context(_producer(ROOT, pipeline.environment))
        variants = {form: (ours, form) for form in _FORMS}
        if checkout:
            variants[_OTHER] = stack.enter_context(_producer(checkout.resolve(), pipeline.environment)), "Event"
        for lines in _SIZES:
            seconds = _measure(variants, lines)
            for name in variants:
                ratio = statistics.median(a / b for a, b in zip(seconds[name], seconds["Event"], strict=True))
                rows.append([str(lines), name, f"{1000 * statistics.median(seconds[name]):.2f}", f"{ratio:.2f}"])
    print(text(rows))


if __name__ == "__main__":
    main()
