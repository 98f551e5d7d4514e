"""Check that every published proof has passed on the current source: ``make release-check``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tests.proof import matrix
from tests.proof.evidence import changed_source, stored_results
from tests.support.paths import ROOT

#: The results that a release needs. Any other stored result is checked too.
REQUIRED = (
    "combinations",
    "crash-points",
    "endurance",
    "endurance ARGS=--sabotage",
    "fuzz",
    "matrix",
    "models",
    "sabotage",
    "sabotage ARGS='--by core'",
    "soak",
    "soak ARGS=--database",
    "soak ARGS=--key-order",
    "soak-jobs ARGS='--cluster --flush'",
    "soak-services",
    "soak-shards",
)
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
    if name == "matrix" and result["cells"] < len(matrix.cells()):
        return f"only {result['cells']} of {len(matrix.cells())} cells have run"
    return None


def main() -> int:
    found = list(problems(stored_results()))
    for problem in found:
        print(problem)
    if found:
        print("Commit the source, and run these proofs with --record.")
        return 1
    print("Every proof has passed on the current source.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
