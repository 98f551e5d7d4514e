"""Command line of the endurance run."""

import argparse
import shutil
import signal
import sys

from tests.faults.soak import endurance
from tests.faults.soak.endurance import growth
from tests.faults.soak.endurance.run import Endurance
from tests.faults.soak.endurance.sabotaged_run import undetected_sabotages
from tests.faults.soak.endurance.sabotages import SABOTAGES
from tests.proof.evidence import record
from tests.support.paths import ROOT


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.soak.endurance", description=endurance.__doc__)
    parser.add_argument("--minutes", type=float, default=90, help="below 80, the first quarter is still filling")
    parser.add_argument("--seed", type=int, default=1, help="seed for the traffic and the faults")
    parser.add_argument("--sabotage", action="store_true", help="instead, show that each check can fail")
    parser.add_argument("--record", action="store_true", help="store the results for the documentation")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # runs cleanup, which stops the child processes
    directory = ROOT / "build" / ("endurance-sabotage" if args.sabotage else "endurance")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    print(f"logs and samples: {directory}", flush=True)
    return _sabotage(args, directory) if args.sabotage else _endure(args, directory)


def _endure(args, directory) -> int:
    with Endurance(args.seed, directory) as run:
        samples = run.run(60 * args.minutes)
        violations = run.finish()
    comparisons = growth.compare(samples)
    grown = growth.violations(comparisons)
    print(f"{'early':>12} {'late':>12}", *comparisons, sep="\n")
    for name, number in run.tally.most_common():
        print(f"{number:12,} {name}")
    if args.record:
        totals = {"figures compared": len(comparisons), "figures that grew": len(grown), "violations": len(violations)}
        record("endurance", {"minutes": args.minutes, **run.tally, **totals})
    print(*violations, *grown, "FAILED" if violations or grown else "every invariant holds, and nothing grew", sep="\n")
    return int(bool(violations or grown))


def _sabotage(args, directory) -> int:
    undetected = undetected_sabotages(args.seed, directory)
    if args.record:
        record("endurance ARGS=--sabotage", {"sabotages": len(SABOTAGES), "undetected": len(undetected)})
    print(*undetected, f"{len(SABOTAGES)} sabotages, {len(undetected)} undetected", sep="\n")
    return int(bool(undetected))


if __name__ == "__main__":
    sys.exit(main())
