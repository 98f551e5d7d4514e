"""Command line of the soak test."""

from __future__ import annotations

import argparse
import json
import math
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
from tests.faults.soak.delays import DELAYED_LONE
from tests.faults.soak.invariants import APPLIED_TWICE, LOST, WRONG_PROJECTIONS
from tests.faults.soak.kept_copy import RESYNCS, SCHEMA_CHANGES
from tests.faults.soak.key_order import KeyOrderSoak
from tests.faults.soak.products import WRONG_ROWS
from tests.faults.soak.restores import LOST_ROWS
from tests.faults.soak.run import FALSE_ALARMS, FALSE_WARNINGS, KINDS, LOST_COMMITS, WRITERS, FaultInjectionError, Soak
from tests.proof.evidence import code_digest, record
from tests.support.paths import ROOT

#: Progress of an unfinished run.
PROGRESS = ROOT / "build/soak.json"
#: Default transactions per fault. Without a limit, the writers outrun the consumers on a small machine.
QUOTA = 100
#: Tally keys that must be zero.
RESULT = (LOST, APPLIED_TWICE, FALSE_ALARMS, FALSE_WARNINGS, WRONG_PROJECTIONS, WRONG_ROWS)


class Slice(NamedTuple):
    """The part of a run that uses one server configuration."""

    seed: int
    seconds: float
    kind: str
    server: str
    postgres: str
    bouncer: bool
    key_order: bool = False
    concurrency: int = 1
    joined: bool = False
    quota: int = QUOTA
    writers: int = WRITERS

    def __str__(self) -> str:
        """Return the command that repeats this slice."""
        some = f"--seed {self.seed} --{self.kind} --server {self.server} --postgres {self.postgres}"
        some += " --key-order" * self.key_order + f" --concurrency {self.concurrency}" * (self.concurrency > 1)
        some += " --database" * self.joined + f" --quota {self.quota}" * (self.quota != QUOTA)
        some += f" --writers {self.writers}" * (self.writers != WRITERS)
        return f'make soak SECONDS={self.seconds:g} ARGS="{some}{" --bouncer" * self.bouncer}"'


def slices(args: argparse.Namespace, seed: int) -> Iterator[Slice]:
    """Split a run into slices, rotating through the configurations that the options leave open."""
    number = max(1, round(args.seconds / args.slice))
    redis, postgres = list(redis_servers()), sorted(postgres_servers(), reverse=True)
    for part in range(number):
        yield Slice(
            seed + part,
            args.seconds / number,
            args.kind or list(KINDS)[part % len(KINDS)],
            args.server or redis[(part + part // len(KINDS)) % len(redis)],
            args.postgres or postgres[part % len(postgres)],
            args.bouncer or part // 2 % 2 == 1,
            args.key_order,
            args.concurrency,
            args.database,
            args.quota,
            args.writers,
        )


def options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak", description=soak.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--slice", type=float, default=300, help="seconds per server configuration")
    parser.add_argument("--seed", type=int, help="seed for the order of faults")
    kinds = parser.add_mutually_exclusive_group()
    for kind in KINDS:
        kinds.add_argument(f"--{kind}", dest="kind", action="store_const", const=kind)
    parser.add_argument("--server", help="Redis server, such as redis7")
    parser.add_argument("--postgres", help="PostgreSQL server, such as postgres15")
    parser.add_argument("--bouncer", action="store_true", help="connect to PostgreSQL through PgBouncer")
    parser.add_argument("--key-order", action="store_true", help="run three processes of an Order.KEY consumer")
    parser.add_argument("--concurrency", type=int, default=1, help="handlers in flight per consumer process")
    parser.add_argument("--database", action="store_true", help="use Consumer(database=…), on each driver in turn")
    parser.add_argument("--quota", type=int, default=QUOTA, help="producer transactions per fault; 0 for no limit")
    parser.add_argument("--writers", type=int, default=WRITERS, help="producers, each of up to 20 events per second")
    parser.add_argument("--log", type=Path, help="file for relay and consumer logs; default: build/soak.log")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    args = options(arguments)
    asked = [*arguments, code_digest()]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    before = json.loads(PROGRESS.read_text()) if PROGRESS.exists() else {}
    if before.get("asked") != asked:
        before = {"asked": asked, "seed": args.seed or int(time.time()), "done": {}}
    done: dict[str, dict[str, Any]] = before["done"]
    plan = list(slices(args, before["seed"]))
    if done:
        print(f"{len(done)} of {len(plan)} slices are already complete; delete {PROGRESS} to start over")
    log = args.log.resolve() if args.log else _empty_default_log()
    stopped = False
    for part in plan:
        if str(part) in done:
            continue
        print(f"\n{part}", flush=True)
        found, stopped = run(part, log)
        if found and not (stopped and len(plan) > 1):
            done[str(part)] = found
            PROGRESS.parent.mkdir(exist_ok=True)
            PROGRESS.write_text(json.dumps(before, indent=1))
        if stopped:
            break
    variant = ["--key-order"] * args.key_order + ["--database"] * args.database
    variant += [f"--writers {args.writers}"] * (args.writers != WRITERS)
    is_complete = len(done) == len(plan) and not stopped
    target = f"soak ARGS={shlex.quote(' '.join(variant))}" if variant else "soak"
    code = summary(done, args.record and is_complete, target)
    if left := len(plan) - len(done):
        print(f"{left} of {len(plan)} slices remain; run the same command to resume")
        return 1
    PROGRESS.unlink()
    return code


def _empty_default_log() -> Path:
    """A seed does not repeat the timing of a failure, so its log may be the only evidence."""
    log = ROOT / "build/soak.log"
    log.parent.mkdir(exist_ok=True)
    log.write_text("")
    return log


def run(part: Slice, log: Path) -> tuple[dict[str, Any] | None, bool]:
    """Return the slice's result (None if aborted) and whether it was interrupted."""
    violations, began, stopped = "", time.monotonic(), False
    with (KeyOrderSoak if part.key_order else Soak)(
        part.seed,
        part.kind,
        server=part.server,
        postgres=part.postgres,
        pooled=part.bouncer,
        log=log,
        concurrency=part.concurrency,
        joined=part.joined,
        with_copy=True,
    ) as running:

        def end_early(*_: object) -> None:
            nonlocal stopped
            stopped = True
            signal.signal(signal.SIGINT, signal.default_int_handler)  # a second Ctrl-C exits
            print("\nno more faults; checking (Ctrl-C again to give up)", file=sys.stderr)
            running.ended.set()

        before = signal.signal(signal.SIGINT, end_early)
        try:
            running.run(part.seconds, writer_threads=part.writers, quota=part.quota or math.inf)
        except AssertionError as error:
            violations = str(error)
        except FaultInjectionError as error:
            print(f"\naborted and not counted: {error}", flush=True)
            return None, stopped
        finally:
            signal.signal(signal.SIGINT, before)
        tally = Counter({"faults": sum(running.tally[name] for name in running.faults())}) + running.tally
    print(
        f"\n{tally['faults']:,} faults, {tally['events']:,} events, {time.monotonic() - began:.0f} s including setup "
        f"and checks; {'VIOLATED:' if violations else 'every invariant holds'}\n{violations}",
        flush=True,
    )
    return {"seconds": part.seconds, "tally": tally, "violations": violations}, stopped


def summary(done: Mapping[str, dict[str, Any]], save: bool, target: str = "soak") -> int:
    tally: Counter[str] = Counter()
    for each in done.values():
        tally.update(each["tally"])
    for what, number in tally.most_common():
        print(f"{number:12,} {what}")
    print(", ".join(f"{tally[name]:,} {name}" for name in RESULT))
    violated = {part: each["violations"] for part, each in done.items() if each["violations"]}
    for part, violations in violated.items():
        print(f"\ninvariants violated; to reproduce: {part}\n{violations}")
    if save:
        minutes = round(sum(each["seconds"] for each in done.values()) / 60, 1)
        names = ("faults", "events", "republished entries", DELAYED_LONE, LOST_COMMITS, LOST_ROWS)
        figures = {name: tally[name] for name in (*names, RESYNCS, SCHEMA_CHANGES, *RESULT)}
        record(target, {"minutes": minutes, "server configurations": len(done), **figures, "violations": len(violated)})
    if done and not violated:
        print("every invariant holds: no lost, duplicated or reordered events, false reports or manual restarts")
    return int(bool(violated))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
