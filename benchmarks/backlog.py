"""Measure one worker process that drains a backlog, for the concurrency suites. Requires Linux (/proc).

Every library's handler logs its completion in a file (`benchmarks.peers.completions`). The first fifth of the backlog
is warm-up; time runs from its last completion to the last of all.
"""

from __future__ import annotations

import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import psycopg

from benchmarks.measure import Bench, Measurement, value
from benchmarks.peers import completions
from benchmarks.peers.environments import Library, Unavailable, running
from benchmarks.peers.wallet import WALLETS
from benchmarks.processes import peak_resident_bytes

#: A worker that completes nothing for this long is considered stalled.
_STALL_SECONDS = 60.0


@dataclass(frozen=True, eq=False)
class Variant:
    """A worker in one configuration.

    `count` is the backlog at the default of 100,000 `Bench.events`. `role` is as in `Bench.measure`.
    """

    name: str
    library: Library
    command: str
    concurrency: int
    count: int
    environment: dict[str, str] = field(default_factory=dict)
    role: str = ""


def ours(name: str, handler: str, concurrency: int, count: int, order: str = "ANY", role: str = "") -> Variant:
    """Return a variant of this project with default settings. `handler` is a function of the adapter."""
    command = (
        f"python3 -m consumer run benchmarks.peers.waiting_ours:app --concurrency {concurrency} --log-level warning"
    )
    environment = {"HANDLER": handler, "ORDER": order}
    return Variant(name, Library("waiting_ours"), command, concurrency, count, environment, role)


def measure_all(bench: Bench, variants: Sequence[Variant]) -> None:
    """Measure one round. Another library's failure becomes a note.

    Raises:
        Unavailable, AssertionError: This project failed, or lost, repeated or reordered an event.
    """
    for variant in bench.order(variants):
        is_ours = not variant.library.packages
        try:
            with tempfile.NamedTemporaryFile() as log:
                measurement = _measure(bench, variant, Path(log.name))
        except Unavailable as error:
            if is_ours:
                raise
            with bench.measure(variant.name, role=variant.role) as measurement:
                measurement.note = str(error)
        assert not (is_ours and measurement.note), measurement.note


def _measure(bench: Bench, variant: Variant, log: Path) -> Measurement:
    count = max(5 * variant.concurrency, 20, variant.count * bench.events // 100_000)
    warmup, name = count // 5, f"bench_{secrets.token_hex(4)}"
    environment = variant.library.environment(
        bench.postgres, bench.valkey, NAME=name, COMPLETIONS=str(log), **variant.environment
    )
    variant.library.call(environment, str(count))
    # `bench.measure` starts with a checkpoint, during which the worker must not drain the backlog.
    with ExitStack() as workers, bench.measure(variant.name, role=variant.role) as measurement:
        measurement.process = workers.enter_context(running(variant.command, environment))
        _wait_for(lambda: completions.count(log), warmup)
        measurement.restart()
        _wait_for(lambda: completions.count(log), count)
        if not variant.library.packages:
            with psycopg.connect(bench.postgres, autocommit=True) as db:
                ledger = "SELECT count(*) FROM processed_messages WHERE consumer IN (%s, %s) AND outcome = 'applied'"
                _wait_for(lambda: value(db, ledger, (name, f"tasks.{name}")), count)
        numbers, times = zip(*completions.read(log), strict=True)
        measurement.events, measurement.seconds = count - warmup, max(times) - times[warmup - 1]
        if variant.environment.get("HANDLER") != "fast":
            measurement.details["share_of_ideal"] = measurement.rate * completions.WAIT_SECONDS / variant.concurrency
        measurement.details["peak_resident_mb"] = peak_resident_bytes(measurement.process) / 1e6
        measurement.note = discrepancies(numbers, count, ordered=variant.environment.get("ORDER") == "KEY")
    return measurement


def discrepancies(numbers: Sequence[int], count: int, *, ordered: bool) -> str:
    """Describe the events among `count` that were lost, repeated or, if `ordered`, overtaken by one of their key."""
    found = Counter({"lost": count - len(set(numbers)), "repeated": len(numbers) - len(set(numbers))})
    newest: dict[int, int] = {}
    for number in numbers if ordered else ():
        found["out of order"] += number < newest.get(number % WALLETS, 0)
        newest[number % WALLETS] = number
    return ", ".join(f"{number} {fault}" for fault, number in found.items() if number)


def _wait_for(done: Callable[[], int], count: int) -> None:
    found, deadline = -1, 0.0
    while (now := done()) < count:
        if now != found:
            found, deadline = now, time.monotonic() + _STALL_SECONDS
        elif time.monotonic() > deadline:
            raise Unavailable(f"stalled after {found} of {count}")
        time.sleep(0.02)
