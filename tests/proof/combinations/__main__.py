"""Command line of the combination test."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.proof.combinations import cover, scenario
from tests.proof.combinations.cover import Case
from tests.proof.combinations.servers import Servers
from tests.proof.evidence import code_digest, record
from tests.support.paths import ROOT

_OUTPUT = ROOT / "build/combinations"


def main() -> int:
    named = zip(Case._fields, cover.DIMENSIONS, strict=True)
    dimensions = [f"  {name:12} {' '.join(values)}" for name, values in named]
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.combinations",
        description="Run the cases of a pairwise cover. Those that have passed on the same code are skipped.",
        epilog="\n".join(["A case's name joins one value of each dimension with hyphens:", *dimensions]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("values", nargs="*", metavar="VALUE", help="run only the cover's cases with all these values")
    example = Case(*(values[0] for values in cover.DIMENSIONS))
    parser.add_argument(
        "--only", type=Case.parse, action="append", metavar="CASE", help=f"run a case, such as {example}"
    )
    parser.add_argument("--afresh", action="store_true", help="also run the cases that have passed")
    parser.add_argument("--parallel", type=int, default=4, metavar="N", help="cases at once; default: 4")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    options = parser.parse_args()
    if options.record and (options.only or options.values):
        parser.error("only the full cover is recorded")
    cases = options.only or [case for case in cover.full_cover() if set(options.values) <= set(case)]
    if not cases:
        parser.error(f"no case of the cover has the values {' '.join(options.values)}; name one with --only")
    _OUTPUT.mkdir(parents=True, exist_ok=True)
    progress = _OUTPUT / f"passed-{code_digest('tests/addons', 'tests/proof/combinations')}"
    progress.touch()
    passed = [] if options.afresh or options.only else progress.read_text().split()
    remaining = [case for case in cases if str(case) not in passed]
    print(f"{len(cases)} cases, of which {len(cases) - len(remaining)} have passed on this code", flush=True)
    with Servers() as servers, ThreadPoolExecutor(options.parallel) as pool:
        failures = list(pool.map(lambda case: _run(case, servers, progress), remaining)).count(False)
    print(f"{len(cases)} cases: {failures} failures")
    if options.record:
        record("combinations", {"cases": len(cases), "failures": failures})
    return 1 if failures else 0


def _run(case: Case, servers: Servers, progress: Path) -> bool:
    """Run and report a case, and return whether it passed. The files of a failure are kept."""
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        problems = scenario.run(case, servers, Path(folder))
        lines = [f"{'FAILED' if problems else 'ok':6} {case} ({time.monotonic() - started:.0f} s)", *problems]
        if problems:
            kept = shutil.copytree(folder, _OUTPUT / str(case), dirs_exist_ok=True)
            lines += [f"Log: {kept}/log", f"Repeat it with: make combinations ARGS='--only {case}'"]
        else:
            with progress.open("a") as file:
                print(case, file=file)
    print("\n       ".join(lines), flush=True)
    return not problems


if __name__ == "__main__":
    sys.exit(main())
