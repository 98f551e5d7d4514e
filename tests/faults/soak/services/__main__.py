"""Command line of the soak test with changing consumers."""

import argparse
import signal
import sys
import time
from pathlib import Path

from tests.faults.soak import services
from tests.faults.soak.products import WRONG_ROWS
from tests.faults.soak.services.run import COPIES, ServiceSoak
from tests.faults.soak.services.worker import SABOTAGES
from tests.proof.evidence import record


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak.services", description=services.__doc__)
    parser.add_argument("seconds", nargs="?", type=float, default=60)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="seed for the order of changes")
    parser.add_argument("--log", type=Path, help="file for the changes, and for relay and consumer logs")
    parser.add_argument("--sabotage", choices=SABOTAGES, help="remove a safeguard from the workers")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    print(f'make soak-services SECONDS={args.seconds:g} ARGS="--seed {args.seed}"', flush=True)
    with ServiceSoak(args.seed, log=args.log, sabotage=args.sabotage, with_copy=True) as soak:
        soak.run(args.seconds)
        violations = soak.finish()
    for name, number in soak.tally.most_common():
        print(f"{number:12,} {name}")
    if args.record:
        size = {"minutes": round(args.seconds / 60, 1), "changes": soak.changes}
        figures = {name: soak.tally[name] for name in ("events", COPIES, WRONG_ROWS)}
        record("soak-services", size | figures | {"violations": len(violations)})
    print(*violations, "invariants VIOLATED" if violations else "every invariant holds", sep="\n")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
