"""Check that every published proof has passed on the current source: ``make release-check``."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tests.proof import matrix
from tests.proof.evidence import DURATION, changed_source, stored_results
from tests.support.paths import ROOT

#: The results that a release needs, each with a figure and its minimum. Any other stored result is checked too.
REQUIRED = {
    "bench-failures": ("scenarios", 10),
    "combinations": ("cases", 1),  # only the full cover is recorded, as with the crash points and the sabotages
    "crash-points": ("scenarios", 1),
    "endurance": ("minutes", 90),
    "endurance ARGS=--sabotage": ("sabotages", 1),
    "fuzz": ("inputs", 200_000),
    "matrix": ("cells", len(matrix.cells())),
    "models": ("jobs steps", 500),
    "sabotage": ("sabotages", 1),
    "sabotage ARGS='--by core'": ("sabotages", 1),
    "soak": ("faults", 50),
    "soak ARGS=--database": ("faults", 50),
    "soak ARGS=--key-order": ("faults", 40),
    "soak-jobs ARGS='--cluster --flush'": ("kills", 100),
    "soak-services": ("minutes", 1),
    "soak-shards": ("minutes", 1),
}
#: Each result has at least one of these figures, which must be zero.
VERDICTS = ("failures", "violations", "undetected", "figures that grew")


def problems(results: Mapping[str, Mapping[str, Any]], root: Path = ROOT) -> Iterator[str]:
    """Yield the reasons why the results do not prove the source in `root`."""
    for name in sorted({*REQUIRED, *results}):
        if problem := _problem(name, results.get(name), root):
            yield f"make {name}: {problem}"


def _problem(name: str, result: Mapping[str, Any] | None, root: Path) -> str | None:
    if result is None:
        return "has no result"
    if "commit" not in result:
        return "its result names no commit"
    commit = result["commit"]
    try:
        changed = changed_source(commit, root)
    except subprocess.CalledProcessError:
        return f"it ran on {commit}, which is not a commit of this repository"
    if changed:
        return f"the source has changed since {commit}, for example {changed[0]}"
    verdicts = {label: result[label] for label in VERDICTS if label in result}
    if not verdicts or any(verdicts.values()):
        return f"it has not passed: {verdicts}"
    if name in REQUIRED:
        label, minimum = REQUIRED[name]
        if result[label] < minimum:
            return f"its run was too short: {label} {result[label]}, of at least {minimum}"
    return None


def failure_behavior(root: Path = ROOT) -> dict[str, Any]:
    """Return this library's column of the comparison as a result."""
    column = json.loads((root / "benchmarks/behavior.json").read_text())["libraries"]["outbox-consumer"]
    cells = column["cells"].values()
    return column | {"scenarios": len(cells), "failures": sum(not cell["good"] for cell in cells)}


def durations(results: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line with the time that each result took, and one with the total."""
    total = 0
    for name, result in sorted(results.items()):
        if DURATION in result:
            total += result[DURATION]
            yield f"{result[DURATION] / 60:6.1f} min  make {name}"
        else:
            yield f"{'not timed':>10}  make {name}"
    yield f"{total / 60:6.1f} min  in total"


def main() -> int:
    results = stored_results() | {"bench-failures": failure_behavior()}
    print(*durations(results), sep="\n", end="\n\n")
    found = list(problems(results))
    for problem in found:
        print(problem)
    if found:
        print("Commit the source, and run these again. All but bench-failures need --record.")
        return 1
    print("Every proof has passed on the current source.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
