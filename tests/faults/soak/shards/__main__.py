"""Command line of the soak test with several outboxes."""

from __future__ import annotations

import argparse
import signal
import sys
import time
from pathlib import Path

from tests.faults.soak import logs, shards
from tests.faults.soak.shards.run import ISOLATED, LANES, ShardSoak
from tests.proof.evidence import record


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak.shards", description=shards.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="seed for the order of faults")
    parser.add_argument("--server", default="valkey9", help="Redis server, such as redis7")
    parser.add_argument("--log", type=Path, help="file for relay and consumer logs")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    print(f'make soak-shards SECONDS={args.seconds:g} ARGS="--seed {args.seed} --server {args.server}"', flush=True)
    with ShardSoak(args.seed, server=args.server, log=args.log and args.log.resolve()) as soak:
        soak.run(args.seconds)
        violations = soak.violations()
        print(*logs.describe(soak.false_warnings()), sep="\n")
    for name, number in (dict(soak.faults.most_common()) | soak.facts | violations).items():
        print(f"{number:12,} {name}")
    if args.record:
        size = {"minutes": round(args.seconds / 60, 1), "outboxes": len(LANES), "faults": soak.faults.total()}
        facts = {name: soak.facts[name] for name in ("events", ISOLATED)}
        record("soak-shards", size | facts | violations | {"violations": sum(violations.values())})
    is_violated = any(violations.values())
    print("invariants VIOLATED" if is_violated else "every invariant holds")
    return int(is_violated)


if __name__ == "__main__":
    sys.exit(main())
