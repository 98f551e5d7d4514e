"""The program; see the package."""

from __future__ import annotations

import argparse
import hashlib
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
from tests.proof.crash_points.wire import Ended, Fate
from tests.proof.crash_points.world import World
from tests.proof.evidence import record
from tests.support.paths import ROOT
from tests.support.wal import LAZY_WAL

_DONE = ROOT / "build/crash-points"
#: The share of a scenario's points that may be gone when they are tried, besides one.
_MAY_MISS = 0.05
_SABOTAGES = sabotage.RELAYS | sabotage.CONSUMERS

_ABOUT = """
Every crash point. A scenario is run once to count its exchanges with PostgreSQL and Redis. Then it is run anew for each of them,
and there

  killed  the process is killed (as by kill -9) before the request is sent;
  late    the same, but its last request is on its way, and is carried out when everything else was restarted and went on;
  lost    the request is carried out, but its reply gets lost, and the machine of the process with it: the servers keep its open
          transaction, with all locks, while everything else is restarted and goes on;
  cut     the request is carried out, but the connection breaks before the reply arrives, and the process has to cope;
  crash   PostgreSQL is killed and loses its unflushed commits (only in "barrier" and "pooled"; the latter needs PgBouncer).

(The first two where the request changes something that stays: elsewhere they leave what they leave at the exchange after it. What
scenarios have in common, such as the start of a process, is tried in the first of them.)

Then everything is restarted until it is quiet, and must be as if nothing had happened: each payment has its event and the other way
round, each event is published once, in the order of its key, and applied once, and nothing is left over. Of short scenarios all
pairs are tried, too: killed, and killed again while everything is restarted.
"""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.crash_points",
        description=_ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="scenarios:\n" + "\n".join(f"  {each.name:10} {each.what}" for each in SCENARIOS.values()),
    )
    parser.add_argument("scenarios", nargs="*", help="those alone; default: all", metavar="SCENARIO")
    parser.add_argument("--only", type=Point.parse, action="append", help="repeat one point, e.g. publish:17:lost")
    parser.add_argument("--list", action="store_true", help="show the exchanges of the scenarios, and try nothing")
    parser.add_argument("--quick", action="store_true", help="only processes that are killed, and once")
    parser.add_argument("--fate", type=Fate, choices=list(Fate), action="append", help="only this one; may be repeated")
    parser.add_argument("--afresh", action="store_true", help="do not go on where a run of the same code was stopped")
    parser.add_argument("--lanes", type=int, default=os.cpu_count() or 1, help="how many points at a time")
    parser.add_argument(
        "--sabotage", choices=sorted(_SABOTAGES), help="take out what a promise rests on: ends when that is found"
    )
    parser.add_argument("--record", action="store_true", help="note the figures in the documentation")
    given = parser.parse_args()
    if unknown := set(given.scenarios) - SCENARIOS.keys():
        parser.error(f"there is no scenario {', '.join(sorted(unknown))}")
    if given.sabotage:
        _SABOTAGES[given.sabotage]()
    names = given.scenarios or list(SCENARIOS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # in order, as with Ctrl-C
    with lanes(1 if given.only else given.lanes) as pool:
        if given.only:
            return _repeat(pool, given.only)
        if given.list:
            for name in names:
                exchanges = pool.apply(_count, (name,)).exchanges
                print(
                    f"{name}: {SCENARIOS[name].what}", *(f"{n:5} {at}" for n, at in enumerate(exchanges, 1)), sep="\n"
                )
            return 0
        run = Run(pool, names, given)
        return run.go(given.record and not (given.scenarios or given.quick or given.fate))


def _repeat(pool: Pool, some: Sequence[Point]) -> int:
    failed = False
    for point in some:
        pool.apply(_count, (point.scenario,))
        verdict = pool.apply(_attempt, (point,))
        print(f"{verdict.log}\n{point}, at {verdict.at}\n{_shown(verdict) or 'all is as it must be'}")
        failed = failed or bool(verdict.violations)
    return int(failed)


class Run:
    """All points of some scenarios, and then the pairs of the short ones."""

    def __init__(self, pool: Pool, names: Sequence[str], given: argparse.Namespace) -> None:
        self._pool, self._names, self._given = pool, names, given
        self._file = _DONE / f"{_version()}{given.sabotage or ''}"
        if given.afresh or given.sabotage:
            self._file.unlink(missing_ok=True)
        self._done = set(self._file.read_text().split()) if self._file.exists() else set()
        self._begun, self._failures, self._missed = time.monotonic(), 0, 0

    def go(self, noted: bool) -> int:
        if self._done:
            print(f"{len(self._done)} points were tried by a run that was stopped (--afresh: try them again)")
        singles = pairs = 0
        known = set[str]()
        for name in self._names:
            try:
                ended = self._pool.apply(_count, (name,))
            except (AssertionError, EmbeddedServerError) as error:
                self._fail(f"{error}\n    repeat it: make crash-points ARGS={name}")
                continue
            scenario, exchanges = SCENARIOS[name], len(ended.exchanges)
            some = points.singles(name, ended, known, self._given.quick)
            some = [point for point in some if point.fate in (self._given.fate or Fate)]
            self._try(f"{name:10} {exchanges:4} exchanges", some)
            singles += len(some)
            if scenario.short and not (self._given.quick or self._given.fate):
                firsts = [Point(name, number, Fate.KILLED) for number in ended.lasting]
                twice = [point for found in self._pool.imap(_seconds, firsts) for point in found]
                self._try(f"{name:10} {len(firsts):4} x restart  ", twice)
                pairs += len(twice)
        took = round(time.monotonic() - self._begun)
        print(
            f"{len(self._names)} scenarios, {singles:,} points, {pairs:,} pairs of them: {self._failures} failures; {took} s"
        )
        if self._missed:
            print(
                f"{self._missed} of them were not there when they were to be tried: their processes were through before"
            )
        if not self._failures:
            if not self._given.scenarios:
                self._file.unlink(missing_ok=True)
            if noted:
                figures = {"scenarios": len(self._names), "points": singles + pairs - self._missed, "failures": 0}
                record("crash-points", figures)
        return int(self._failures > 0)

    def _try(self, what: str, some: Sequence[Point]) -> None:
        begun, failures, missed = time.monotonic(), 0, self._missed
        losses = 0
        left = [point for point in some if str(point) not in self._done]
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a") as done:
            for number, verdict in enumerate(self._pool.imap_unordered(_attempt, left), 1):
                if verdict.violations:
                    failures += 1
                    self._file.with_suffix(".log").open("a").write(f"--- {verdict.point}\n{verdict.log}\n")
                    self._fail(f"{_shown(verdict)}\n    repeat it: make crash-points ARGS='--only {verdict.point}'")
                elif verdict.at:
                    print(verdict.point, file=done, flush=True)
                losses += verdict.lost_commits
                self._missed += not verdict.at
                if sys.stdout.isatty():
                    print(f"\r{what} {number:5} of {len(left)} ", end="", flush=True)
        print(f"\r{what} {len(some):5} points {failures:4} failures {time.monotonic() - begun:5.0f} s", flush=True)
        if left and left[0].fate is Fate.CRASH:
            print(f"{'':10} PostgreSQL lost commits before the barrier at {losses} of them", flush=True)
            if not losses and len(left) == len(some):
                self._fail("no crash lost a commit, so the barrier was not tested")
        if self._missed - missed > 1 + _MAY_MISS * len(some):
            self._fail(f"{self._missed - missed} of them were not there: too many to call this every crash point")

    def _fail(self, what: str) -> None:
        self._failures += 1
        print(f"\r{what}", flush=True)
        if self._given.sabotage:
            print(f"{self._given.sabotage} is found after {time.monotonic() - self._begun:.0f} s")
            sys.exit(1)


def _shown(verdict: Verdict) -> str:
    if not verdict.violations:
        return ""
    return "\n    ".join([f"{verdict.point}, at {verdict.at}", *verdict.violations])


def _version() -> str:
    """Changes with the code that is tried, and with what tries it."""
    digest = hashlib.sha256()
    for folder in ("outbox", "consumer", "migrations", "tests/proof/crash_points"):
        for path in sorted((ROOT / folder).rglob("*")):
            if path.suffix in (".py", ".lua"):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


# --- lanes: processes with a world each ------------------------------------------------------------------------------------


@contextmanager
def lanes(number: int) -> Iterator[Pool]:
    """Processes that try one point at a time, each with its own PostgreSQL and Redis."""
    with ExitStack() as stack:
        PostgresServer()  # report missing binaries here: a Pool restarts a failing initializer forever
        processes = multiprocessing.get_context("fork")
        urls = processes.SimpleQueue()
        for _ in range(
            number
        ):  # they look ten times a second who has waited for long enough, unless they are asked to hurry
            urls.put(stack.enter_context(started(ValkeyServer, settings={"hz": "100"})).url)
        yield stack.enter_context(processes.Pool(number, _open, (urls,)))


_world: World


def _open(urls: Any) -> None:
    global _world
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the program, which ends us
    # Only its parent can restart a server. Its guard process removes it when this lane exits.
    _world = World(started(PostgresServer, settings=LAZY_WAL), urls.get())
    _world.open()


def _count(name: str) -> Ended:
    return points.count(_world, name)


def _attempt(point: Point) -> Verdict:
    return points.attempt(_world, point)


def _seconds(point: Point) -> list[Point]:
    return points.seconds(_world, point)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("\nstopped; the same command goes on from here")
