"""Compare each source's longest wait and its rate on one worker, in this checkout and in others, such as releases.

A wait is a period in which a topic, a queue or the retries have work, and none of it runs. It includes the calls of
other sources. A rate is a source's calls per second, until the end of its last call. The checkouts run each mix at the
same time, each with its own servers and relay. Nothing is saved.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import redis

from benchmarks.harness.environments import ROOT, Library, running
from benchmarks.reporting.report import text
from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.waiting import eventually

_CONCURRENCIES = (1, 4)
_TIMEOUT_SECONDS = 300.0
_POLL_SECONDS = 0.1


@dataclass(frozen=True)
class Load:
    """Events that are recorded together.

    Attributes:
        events: Their number, per handler of the worker unless they are ignored.
        seconds: The duration of a call. None if the consumer ignores them.
        fails: The first attempt fails at once, and the retry takes `seconds`.
        is_late: They are recorded once the worker has begun. The others await its start.
    """

    source: str
    events: int
    seconds: float | None
    fails: bool = False
    priority: str = "normal"
    is_late: bool = False


@dataclass(frozen=True)
class Mix:
    name: str
    loads: tuple[Load, ...]
    has_queues: bool = False


class Call(NamedTuple):
    """Times are Unix times. A retry has no `due`."""

    source: str
    due: float | None
    start: float
    end: float


_ORDERS = Load("orders", 4, 2.0)
_CATALOG = Load("catalog", 20_000, None)
_IMPORTS = Load("imports", 4, 2.0, fails=True)
_PAYMENTS = Load("payments", 250, 0.02)
_BULK = Load("bulk", 250, 0.05, priority="low")
_REPORTS = Load("default", 1, 5.0, priority="high", is_late=True)
_RESETS = Load("default", 1, 0.0, priority="high", is_late=True)
_SLOW_QUEUES = tuple(Load(name, 4, 2.0) for name in ("reports", "exports", "videos"))
_MAIL = Load("mail", 100, 0.0)
MIXES = (
    Mix("slow and ignored", (_ORDERS, _CATALOG)),
    Mix("long and urgent jobs", (_BULK, _REPORTS, _RESETS), has_queues=True),
    Mix("failing and quick", (_IMPORTS, _PAYMENTS)),
    Mix("slow, failing, quick and ignored", (_ORDERS, _IMPORTS, _PAYMENTS, _CATALOG)),
    Mix("two slow queues", (*_SLOW_QUEUES[:2], _MAIL), has_queues=True),
    Mix("three slow queues", (*_SLOW_QUEUES, _MAIL), has_queues=True),
)


def longest_waits(calls: Sequence[Call]) -> dict[str, float]:
    """Return each source's longest wait in seconds, from the worker's first call or the source's first retry."""
    began = min(call.start for call in calls)
    waits = {}
    for source in sorted({call.source for call in calls}):
        own = sorted((call for call in calls if call.source == source), key=lambda call: call.start)
        busy_until = began
        if own[0].due is None:
            busy_until = own[0].start
        longest = 0.0
        for call in own:
            longest = max(longest, call.start - max(busy_until, call.due or began))
            busy_until = max(busy_until, call.end)
        waits[source] = longest
    return waits


def rates(calls: Sequence[Call]) -> dict[str, float]:
    """Return each source's calls per second, from the worker's first call to the end of the source's last."""
    began = min(call.start for call in calls)
    ends = defaultdict[str, list[float]](list)
    for call in calls:
        ends[call.source].append(call.end)
    return {source: len(own) / (max(own) - began) for source, own in ends.items()}


def _cells(calls: Sequence[Call]) -> dict[str, str]:
    per_second = rates(calls)
    return {source: f"{wait:.1f} s, {per_second[source]:.2f}/s" for source, wait in longest_waits(calls).items()}


def run_mix(mix: Mix, concurrency: int, checkout: Path) -> list[Call]:
    """Run a relay and one worker of the checkout until every event has been handled."""
    loads = [_scaled(load, concurrency) for load in mix.loads]
    early = [load for load in loads if not load.is_late]
    late = [load for load in loads if load.is_late]
    entries = 0 if mix.has_queues else sum(load.events for load in early)
    expected = sum(load.events * (2 if load.fails else 1) for load in loads if load.seconds is not None)
    with tempfile.TemporaryDirectory() as name, PostgresServer() as postgres, ValkeyServer() as valkey:
        directory = Path(name)
        shutil.copy(ROOT / "benchmarks/workload/mixes.py", directory)  # the checkout has its own `benchmarks`
        log = directory / "calls"
        log.touch()
        environment = Library("mixes").environment(postgres.url, valkey.url, CALLS=str(log))
        environment["PYTHONPATH"] = f"{checkout}{os.pathsep}{directory}"
        environment["QUEUES" if mix.has_queues else "TOPICS"] = " ".join(sorted({load.source for load in loads}))

        def call(argument: str) -> None:
            subprocess.run([sys.executable, "-m", "mixes", argument], env=environment, cwd=directory, check=True)

        wait = partial(eventually, timeout_seconds=_TIMEOUT_SECONDS, poll_seconds=_POLL_SECONDS)
        call("setup")
        call(json.dumps([asdict(load) for load in early]))
        with running("outbox relay", environment, directory), redis.Redis.from_url(valkey.url) as client:
            wait(lambda: sum(client.xlen(stream) for stream in client.scan_iter(_type="STREAM")) >= entries)
            with running(f"consumer run mixes:app --concurrency {concurrency}", environment, directory):
                if late:  # the producer starts beside the worker, and waits for its first call
                    call(json.dumps([asdict(load) for load in late]))
                wait(lambda: log.read_text().count("\n") >= expected)
        return [Call(*json.loads(line)) for line in log.read_text().splitlines()]


def _scaled(load: Load, concurrency: int) -> Load:
    if load.seconds is None:
        return load
    return replace(load, events=load.events * concurrency)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.suites.sharing",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("checkouts", type=Path, nargs="*", help="the roots of the other checkouts")
    others = [checkout.resolve() for checkout in parser.parse_args().checkouts]
    for checkout in others:
        if not (checkout / "consumer/worker").is_dir():
            parser.error(f"{checkout} is not a checkout of this project")
    checkouts = [*others, ROOT]
    rows = [["mix", "concurrency", "source", *(checkout.name for checkout in others), "this checkout"]]
    for mix in MIXES:
        for concurrency in _CONCURRENCIES:
            with ThreadPoolExecutor(len(checkouts)) as pool:
                runs = pool.map(partial(run_mix, mix, concurrency), checkouts)
                results = [_cells(calls) for calls in runs]
            for source in results[0]:
                rows.append([mix.name, str(concurrency), source, *(cells[source] for cells in results)])
                print(*rows[-1], sep=" | ", file=sys.stderr, flush=True)  # progress
    print(text(rows))


if __name__ == "__main__":
    main()
