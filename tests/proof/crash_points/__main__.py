"""Command line of the crash point proof."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from multiprocessing.pool import Pool
from typing import Any

from outbox.embedded import EmbeddedServerError, PostgresServer, ValkeyServer
from pytest_outbox import started
from tests.faults import sabotage
from tests.proof.crash_points import points
from tests.proof.crash_points.points import Point, Verdict
from tests.proof.crash_points.scenarios import SCENARIOS
from tests.proof.crash_points.wire import Fault, ProcessResult
from tests.proof.crash_points.world import World
from tests.proof.evidence import code_digest, record
from tests.support.paths import ROOT
from tests.support.wal import LAZY_WAL

_PROGRESS = ROOT / "build/crash-points"
#: Fraction of a scenario's points, plus one, that may be unreached.
_MAY_MISS = 0.05
#: A lane's processes take turns and sometimes all wait, so one more lane than cores keeps the cores busy.
_LANES = (os.cpu_count() or 1) + 1
_SABOTAGES = sabotage.RELAYS | sabotage.CONSUMERS

_ABOUT = """
Run each scenario once to count its exchanges with PostgreSQL and Redis, then again with a fault at each exchange:

  killed  The process gets SIGKILL before the request is sent.
  late    The process is killed with the request in flight; it executes after the restarted system has made progress.
  lost    The request executes, but the host fails before the reply. The servers keep its open transaction and locks
          while the system restarts.
  cut     The request executes, but the connection breaks before the reply. The process must recover.
  crash   PostgreSQL is killed and loses unflushed commits (only in "barrier*", "lone-crash*" and "*pooled*",
          which needs PgBouncer).

"killed" and "late" apply only to requests that change persistent state; elsewhere they are equivalent to a fault at
the next exchange. Sequences that scenarios share, such as startup, are tested only in the first.

The system is then restarted until idle. Payments and events must match, each event must be published once in key order
and applied once, and no work may remain. Short scenarios also test every pair of a kill and a second kill in recovery.
"""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.crash_points",
        description=_ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="scenarios:\n" + "\n".join(f"  {each.name:19} {each.description}" for each in SCENARIOS.values()),
    )
    parser.add_argument("scenarios", nargs="*", help="scenarios to run; default: all", metavar="SCENARIO")
    parser.add_argument("--only", type=Point.parse, action="append", help="repeat one point, e.g. publish:17:lost")
    parser.add_argument("--list", action="store_true", help="list the exchanges without injecting faults")
    parser.add_argument("--quick", action="store_true", help="test only single kills")
    parser.add_argument(
        "--fate", type=Fault, choices=list(Fault), action="append", help="test only this fault; may be repeated"
    )
    parser.add_argument("--afresh", action="store_true", help="ignore saved progress")
    parser.add_argument("--lanes", type=int, default=_LANES, help="number of points tested concurrently")
    parser.add_argument(
        "--sabotage", choices=sorted(_SABOTAGES), help="remove a safeguard and exit when that is detected"
    )
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    if unknown := set(args.scenarios) - SCENARIOS.keys():
        parser.error(f"unknown scenario {', '.join(sorted(unknown))}")
    if args.sabotage:
        _SABOTAGES[args.sabotage]()
    names = args.scenarios or list(SCENARIOS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, like Ctrl-C
    with lanes(1 if args.only else args.lanes) as pool:
        if args.only:
            return _repeat(pool, args.only)
        if args.list:
            for name in names:
                exchanges = pool.apply(_count, (name,)).exchanges
                print(
                    f"{name}: {SCENARIOS[name].description}",
                    *(f"{n:5} {at}" for n, at in enumerate(exchanges, 1)),
                    sep="\n",
                )
            return 0
        run = Run(pool, names, args)
        return run.execute(args.record and not (args.scenarios or args.quick or args.fate))


def _repeat(pool: Pool, selected: Sequence[Point]) -> int:
    failed = False
    for point in selected:
        pool.apply(_count, (point.scenario,))
        verdict = pool.apply(_attempt, (point,))
        print(f"{verdict.log}\n{point}, at {verdict.at}\n{_describe(verdict) or 'no violations'}")
        failed = failed or bool(verdict.violations)
    return int(failed)


class Run:
    """Tests every point of the given scenarios, and every pair in the short ones."""

    def __init__(self, pool: Pool, names: Sequence[str], args: argparse.Namespace) -> None:
        self._pool, self._names, self._given = pool, names, args
        self._file = _PROGRESS / f"{code_digest('tests/proof/crash_points')}{args.sabotage or ''}"
        if args.afresh or args.sabotage:
            self._file.unlink(missing_ok=True)
        self._done = set(self._file.read_text().split()) if self._file.exists() else set()
        self._started_at, self._failures, self._missed = time.monotonic(), 0, 0

    def execute(self, save: bool) -> int:
        if self._done:
            print(f"{len(self._done)} points passed in an interrupted run (use --afresh to repeat them)")
        singles = pairs = 0
        known = set[str]()
        for name in self._names:
            try:
                result = self._pool.apply(_count, (name,))
            except (AssertionError, EmbeddedServerError) as error:
                self._fail(f"{error}\n    to reproduce: make crash-points ARGS={name}")
                continue
            scenario, exchanges = SCENARIOS[name], len(result.exchanges)
            selected = points.singles(name, result, known, self._given.quick)
            selected = [point for point in selected if point.fate in (self._given.fate or Fault)]
            self._try(f"{name:19} {exchanges:4} exchanges", selected)
            singles += len(selected)
            if scenario.short and not (self._given.quick or self._given.fate):
                firsts = [Point(name, number, Fault.KILLED) for number in result.persistent]
                twice = [point for found in self._pool.imap(_second_crashes, firsts) for point in found]
                self._try(f"{name:19} {len(firsts):4} x restart  ", twice)
                pairs += len(twice)
        took = round(time.monotonic() - self._started_at)
        print(f"{len(self._names)} scenarios, {singles:,} points, {pairs:,} pairs: {self._failures} failures; {took} s")
        if self._missed:
            print(f"{self._missed} points were not reached because the process finished first")
        if not self._failures and not self._given.scenarios:
            self._file.unlink(missing_ok=True)
        if save:
            size = {"scenarios": len(self._names), "points": singles + pairs - self._missed}
            record("crash-points", size | {"failures": self._failures})
        return int(self._failures > 0)

    def _try(self, description: str, selected: Sequence[Point]) -> None:
        started_at, failures, missed = time.monotonic(), 0, self._missed
        losses = 0
        left = [point for point in selected if str(point) not in self._done]
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a") as done:
            for number, verdict in enumerate(self._pool.imap_unordered(_attempt, left), 1):
                if verdict.violations:
                    failures += 1
                    self._file.with_suffix(".log").open("a").write(f"--- {verdict.point}\n{verdict.log}\n")
                    self._fail(
                        f"{_describe(verdict)}\n    to reproduce: make crash-points ARGS='--only {verdict.point}'"
                    )
                elif verdict.at:
                    print(verdict.point, file=done, flush=True)
                losses += verdict.lost_commits
                self._missed += not verdict.at
                if sys.stdout.isatty():
                    print(f"\r{description} {number:5} of {len(left)} ", end="", flush=True)
        print(
            f"\r{description} {len(selected):5} points {failures:4} failures {time.monotonic() - started_at:5.0f} s",
            flush=True,
        )
        if left and left[0].fate is Fault.CRASH and not SCENARIOS[left[0].scenario].singly:
            print(f"{'':19} PostgreSQL lost commits before the barrier at {losses} of them", flush=True)
            if not losses and len(left) == len(selected):
                self._fail("no crash lost a commit, so the barrier was not tested")
        if self._missed - missed > 1 + _MAY_MISS * len(selected):
            self._fail(f"{self._missed - missed} points were not reached; coverage is insufficient")

    def _fail(self, description: str) -> None:
        self._failures += 1
        print(f"\r{description}", flush=True)
        if self._given.sabotage:
            print(f"{self._given.sabotage} was detected after {time.monotonic() - self._started_at:.0f} s")
            sys.exit(1)


def _describe(verdict: Verdict) -> str:
    if not verdict.violations:
        return ""
    return "\n    ".join([f"{verdict.point}, at {verdict.at}", *verdict.violations])


# --- worker processes ---


@contextmanager
def lanes(number: int) -> Iterator[Pool]:
    """Start a pool of processes, each with its own PostgreSQL and Redis."""
    with ExitStack() as stack:
        PostgresServer()  # report missing binaries here: a Pool restarts a failing initializer forever
        processes = multiprocessing.get_context("fork")
        urls = processes.SimpleQueue()
        for _ in range(number):
            # At the default hz, Redis checks blocking timeouts only ten times per second.
            urls.put(stack.enter_context(started(ValkeyServer, settings={"hz": "100"})).url)
        yield stack.enter_context(processes.Pool(number, _open, (urls,)))


_world: World


def _open(urls: Any) -> None:
    global _world
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and stops the pool
    # Only its parent can restart a server. Its guard process removes it when this lane exits.
    _world = World(started(PostgresServer, settings=LAZY_WAL), urls.get())
    _world.open()


def _count(name: str) -> ProcessResult:
    return points.count(_world, name)


def _attempt(point: Point) -> Verdict:
    return points.attempt(_world, point)


def _second_crashes(point: Point) -> list[Point]:
    return points.second_crashes(_world, point)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\ninterrupted; run the same command to resume")
