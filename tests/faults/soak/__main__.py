"""The program; see the package."""

from __future__ import annotations

import argparse
import json
import shlex
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from outbox.embedded import postgres_servers, redis_servers
from tests.faults import soak
from tests.faults.soak.run import KINDS, LOST_COMMITS, BrokenOff, Soak
from tests.proof.evidence import record
from tests.support.paths import ROOT

#: What a run has done, until it has done all.
DONE = ROOT / "build/soak.json"


class Slice(NamedTuple):
    """What one set of servers goes through."""

    seed: int
    seconds: float
    kind: str
    server: str
    postgres: str
    bouncer: bool

    def __str__(self) -> str:
        """The command that repeats it."""
        some = f"--seed {self.seed} --{self.kind} --server {self.server} --postgres {self.postgres}"
        return f'make soak SECONDS={self.seconds:g} ARGS="{some}{" --bouncer" * self.bouncer}"'


def slices(given: argparse.Namespace, seed: int) -> Iterator[Slice]:
    """Each has the next kind and other servers, unless they were asked for; the first one has the usual ones."""
    number = max(1, round(given.seconds / given.slice))
    redis, postgres = list(redis_servers()), sorted(postgres_servers(), reverse=True)
    for turn in range(number):
        yield Slice(
            seed + turn,
            given.seconds / number,
            given.kind or list(KINDS)[turn % len(KINDS)],
            given.server or redis[(turn + turn // len(KINDS)) % len(redis)],
            given.postgres or postgres[turn % len(postgres)],
            given.bouncer or turn // 2 % 2 == 1,
        )


def options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak", description=soak.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--slice", type=float, default=300, help="seconds after which other servers have their turn")
    parser.add_argument("--seed", type=int, help="of the faults' order")
    kinds = parser.add_mutually_exclusive_group()
    for kind in KINDS:
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind)
    parser.add_argument("--server", help="a name of outbox.embedded.redis_servers()")
    parser.add_argument("--postgres", help="a name of postgres_servers()")
    parser.add_argument("--bouncer", action="store_true", help="everything goes to PostgreSQL through PgBouncer")
    parser.add_argument("--log", type=Path, help="file for what relays and consumers say")
    parser.add_argument("--record", action="store_true", help="note the figures in the documentation")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    given, asked = options(arguments), shlex.join(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # and the processes with us
    before = json.loads(DONE.read_text()) if DONE.exists() else {}
    if before.get("asked") != asked:
        before = {"asked": asked, "seed": given.seed or int(time.time()), "done": {}}
    done: dict[str, dict[str, Any]] = before["done"]
    plan = list(slices(given, before["seed"]))
    if done:
        print(f"{len(done)} of {len(plan)} slices were done before; rm {DONE} to begin anew")
    for turn in plan:
        if str(turn) in done:
            continue
        print(f"\n{turn}", flush=True)
        found, stopped = run(turn, given.log and given.log.resolve())
        if found and not (stopped and len(plan) > 1):
            done[str(turn)] = found
            DONE.parent.mkdir(exist_ok=True)
            DONE.write_text(json.dumps(before, indent=1))
        if stopped:
            break
    code = summary(done, given.record)
    if left := len(plan) - len(done):
        print(f"{left} of {len(plan)} slices are left; the same command goes on with them")
        return 1
    DONE.unlink()
    return code


def run(turn: Slice, log: Path | None) -> tuple[dict[str, Any] | None, bool]:
    """What came of it, None: nothing is known; and whether somebody has ended it early."""
    violations, began, stopped = "", time.monotonic(), False
    with Soak(
        turn.seed, turn.kind, server=turn.server, postgres=turn.postgres, pooled=turn.bouncer, log=log
    ) as running:

        def end_early(*_: object) -> None:
            nonlocal stopped
            stopped = True
            signal.signal(signal.SIGINT, signal.default_int_handler)  # the next one ends everything
            print("\nno more faults; checking (Ctrl-C again to give up)", file=sys.stderr)
            running.ended.set()

        before = signal.signal(signal.SIGINT, end_early)
        try:
            running.run(turn.seconds)
        except AssertionError as error:
            violations = str(error)
        except BrokenOff as error:
            print(f"\nbroken off, and so not counted: {error}", flush=True)
            return None, stopped
        finally:
            signal.signal(signal.SIGINT, before)
        tally = Counter({"faults": sum(running.tally[name] for name in running.faults())}) + running.tally
    print(
        f"\n{tally['faults']:,} faults, {tally['events']:,} events, {time.monotonic() - began:.0f} s with what came before "
        f"and after; {'VIOLATED:' if violations else 'every invariant holds'}\n{violations}",
        flush=True,
    )
    return {"seconds": turn.seconds, "tally": tally, "violations": violations}, stopped


def summary(done: Mapping[str, dict[str, Any]], noted: bool) -> int:
    tally: Counter[str] = Counter()
    for each in done.values():
        tally.update(each["tally"])
    for what, number in tally.most_common():
        print(f"{number:12,} {what}")
    violated = {turn: each["violations"] for turn, each in done.items() if each["violations"]}
    for turn, violations in violated.items():
        print(f"\nviolated, to be repeated by {turn}\n{violations}")
    if noted:
        minutes = round(sum(each["seconds"] for each in done.values()) / 60, 1)
        figures = {
            name: tally[name] for name in ("faults", "events", "entries that were published again", LOST_COMMITS)
        }
        record("soak", {"minutes": minutes, "sets of servers": len(done), **figures, "violations": len(violated)})
    if done and not violated:
        print("every invariant holds: nothing lost, nothing twice, no order inverted, nobody restarted by hand")
    return int(bool(violated))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
