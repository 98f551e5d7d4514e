"""What an `EventType`'s check and a bound context add to a transaction that records one event, while a relay runs.

The payload is a dataclass with a datetime and a list of order lines, each with a Decimal, or a pydantic model with a
list of partial updates. The forms alternate in short slices, and a ratio is the median of their slices' ratios to
`Event` in this checkout. With another checkout, the last column has the ratios to the same form there.
Nothing is saved.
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
from typing import NamedTuple

from benchmarks.harness.environments import ROOT, Unavailable
from benchmarks.harness.measure import Bench
from benchmarks.harness.pipeline import deploy
from benchmarks.reporting.report import text
from benchmarks.suites.outboxes import OURS


class _Load(NamedTuple):
    payload: str
    lines: int
    transactions: int  #: per slice
    slices: int


#: The payloads have about 125 bytes, 70 bytes, 50 kB and 500 kB.
_LOADS = (
    _Load("dataclasses", 1, 100, 60),
    _Load("models", 1, 100, 60),
    _Load("dataclasses", 1000, 10, 60),
    _Load("models", 10_000, 1, 20),
)
_FORMS = ("Event", "EventType", "context")
_OTHER = "{}, other checkout"

#: Runs a slice of transactions in a form, and returns the seconds that each took.
_Producer = Callable[[str, _Load], float]


@contextmanager
def _producer(checkout: Path, environment: Mapping[str, str]) -> Iterator[_Producer]:
    command = [sys.executable, "-P", str(ROOT / "benchmarks/workload/declared.py")]
    variables = {**environment, "PYTHONPATH": str(checkout)}
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def produce(form: str, load: _Load) -> float:
            assert process.stdout is not None
            print(form, load.payload, load.lines, load.transactions, file=process.stdin, flush=True)
            reply = process.stdout.readline()
            if not reply:
                raise Unavailable("the producer failed")
            return float(reply) / load.transactions

        yield produce


def _measure(variants: Mapping[str, tuple[_Producer, str]], load: _Load) -> dict[str, list[float]]:
    seconds = defaultdict(list)
    names = list(variants)
    for _ in range(load.slices):
        names.append(names.pop(0))
        for name in names:
            produce, form = variants[name]
            seconds[name].append(produce(form, load))
    return seconds


def _ratio(seconds: Mapping[str, list[float]], name: str, baseline: str) -> str:
    if baseline not in seconds:
        return ""
    return f"{statistics.median(a / b for a, b in zip(seconds[name], seconds[baseline], strict=True)):.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.declarations", description=__doc__)
    parser.add_argument(
        "checkout", type=Path, nargs="?", help="the root of another checkout, of release 0.8.0 or later"
    )
    checkout = parser.parse_args().checkout
    rows = [["payload", "form", "ms", "ratio", "to other checkout"]]
    with ExitStack() as stack:
        bench = stack.enter_context(Bench.on_new_servers())
        pipeline = stack.enter_context(deploy(bench, OURS))
        stack.enter_context(pipeline.running("relay"))
        ours = stack.enter_context(_producer(ROOT, pipeline.environment))
        variants = {form: (ours, form) for form in _FORMS}
        if checkout:
            other = stack.enter_context(_producer(checkout.resolve(), pipeline.environment))
            variants |= {_OTHER.format(form): (other, form) for form in ("Event", "EventType")}
        for load in _LOADS:
            seconds = _measure(variants, load)
            for name in variants:
                milliseconds = f"{1000 * statistics.median(seconds[name]):.2f}"
                ratios = _ratio(seconds, name, "Event"), _ratio(seconds, name, _OTHER.format(name))
                rows.append([f"{load.lines} {load.payload}", name, milliseconds, *ratios])
    print(text(rows))


if __name__ == "__main__":
    main()
