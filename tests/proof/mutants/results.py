"""Stored results and the score."""

from __future__ import annotations

import json
import math
from collections import Counter
from pathlib import Path
from typing import Any

from tests.proof.mutants.targets import (
    EQUIVALENT,
    MODULES,
    equivalent,
    mutations_of,
)


def report(build: Path) -> tuple[int, dict[str, Any]]:
    """Print each module's score. Return the number of undetected mutants and the summary figures."""
    results = load_results(build, "results")
    justified, total, weights = equivalent(), Counter[str](), dict[str, tuple[int, float, float]]()
    print(f"\n{'':44}mutants  tried  killed  justified  survived  open  score, at least")
    for module in MODULES:
        every = mutations_of(module)
        tried = [mutation for mutation in every if mutation.name in results and mutation.name not in justified]
        outcomes = Counter(results[mutation.name]["outcome"] for mutation in tried)
        outcomes["justified"] = sum(mutation.name in justified for mutation in every)
        if not (counted := outcomes["killed"] + outcomes["survived"] + outcomes["open"]):
            continue
        part = outcomes["killed"] / counted
        rest = max(0.0, 1 - len(tried) / len(every))
        margin = 1.96 * math.sqrt(max(part * (1 - part), 0.01) / counted * rest)
        weights[module] = len(every), part, margin
        total += outcomes
        print(
            f"{module:44}{len(every):7}{len(tried):7}{outcomes['killed']:8}{outcomes['justified']:11}"
            f"{outcomes['survived']:10}{outcomes['open']:6}  {part:.0%} ± {margin:.0%}"
        )
    if not weights:
        return 0, {}
    size = sum(size for size, _, _ in weights.values())
    part = sum(size * part for size, part, _ in weights.values()) / size
    margin = math.hypot(*(size * margin for size, _, margin in weights.values())) / size
    score = f"{part:.0%} ± {margin:.0%}"
    seconds = sum(found["seconds"] for found in results.values()) / len(results)
    controls = [found["outcome"] for name, found in results.items() if name.startswith("control ")]
    print(
        f"Score weighted by module size: {score}; {seconds:.1f} s per mutant. Open mutants have tests left to run: "
        f"use --again.\n{len(controls) - controls.count('survived')} of {len(controls)} control runs failed. "
        f"{total['not tried']} mutants could not be tested."
    )
    if unknown := justified.keys() - {mutation.name for module in MODULES for mutation in mutations_of(module)}:
        print(f"{EQUIVALENT.name} lists unknown mutants: {' '.join(sorted(unknown))}")
    by_module = ", ".join(f"{module} {part:.0%}" for module, (_, part, _) in weights.items())
    figures = {
        "mutants": total["killed"] + total["justified"] + total["survived"] + total["open"],
        "killed": total["killed"],
        "justified": total["justified"],
        "undetected": total["survived"] + total["open"],
        "score": f"at least {score} ({by_module})",
    }
    return total["survived"] + total["open"], figures


def read_json(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text()) if path.exists() else {}


def load_results(build: Path, kind: str) -> dict[str, Any]:
    """Merge the stored results of all processes, keeping the newest for each name."""
    entries = [entry for path in build.glob(f"{kind}-*.json") for entry in read_json(path).items()]
    return dict(sorted(entries, key=lambda entry: float(entry[1]["at"])))


def write_json(path: Path, content: dict[str, Any]) -> None:
    new = path.with_suffix(".new")
    new.write_text(json.dumps(content, indent=0))
    new.replace(path)
