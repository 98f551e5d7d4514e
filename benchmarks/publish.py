"""``python -m benchmarks.publish`` (``make bench-publish``): what was measured becomes part of the documentation.

Suites of the given files (default: benchmarks/results.json) replace those in docs/reference/benchmarks.json, from which the plots in
docs/images/ are drawn anew, and ``make reference`` writes the tables.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from benchmarks.report import write

DOCS = Path(__file__).parents[1] / "docs"
PUBLISHED = DOCS / "reference/benchmarks.json"
#: Readable on a light page and on a dark one; the background is the page's.
_TEXT, _OURS, _OTHERS = "#7a7a7a", "#5c6bc0", "#b4b4b4"


def main() -> None:
    """Merge, and draw."""
    published = json.loads(PUBLISHED.read_text()) if PUBLISHED.exists() else {"suites": {}}
    for path in sys.argv[1:] or ["benchmarks/results.json"]:
        found = json.loads(Path(path).read_text())
        for suite in found["suites"].values():
            suite.pop("turns", None)  # for --resume
        published = {**found, "suites": {**published["suites"], **found["suites"]}}
    write(PUBLISHED, published)
    for name, suite in published["suites"].items():
        draw(suite["sides"], DOCS / f"images/benchmarks-{name}.png")


def draw(sides: list[dict[str, Any]], path: Path) -> None:
    """A suite as bars: events per second, or, where they were paced, milliseconds; with the lowest and the highest round."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for side in sides:
        if "events_per_second" in side:
            group, _, _ = side["what"].rpartition(": ")
            groups.setdefault("" if group == "by hand" else group, []).append(side)
    heights = [0.9 + len(members) for members in groups.values()]
    figure = Figure(figsize=(8, 0.33 * sum(heights) + 0.2), layout="constrained")
    for axes, (group, members) in zip(
        figure.subplots(len(groups), height_ratios=heights, squeeze=False)[:, 0], groups.items(), strict=True
    ):
        paced = all("p50_ms" in side for side in members)
        rates = [
            {"median": side["p50_ms"], "min": side["p50_ms"], "max": side["p99_ms"]}
            if paced
            else side["events_per_second"]
            for side in members
        ]
        middle = [rate["median"] for rate in rates]
        ends = [[abs(rate["median"] - rate[end]) for rate in rates] for end in ("min", "max")]
        colors = [_OURS if side["role"] == "" else _OTHERS for side in members]
        axes.barh(range(len(members)), middle, xerr=ends, color=colors, ecolor=_TEXT, height=0.7)
        for place, (rate, value) in enumerate(zip(rates, middle, strict=True)):
            axes.annotate(
                f"{value:,} to {rate['max']:,}" if paced else f"{value:,}", (max(rate["max"], value), place), (5, 0), textcoords="offset points",
                va="center", fontsize=8, color=_TEXT,
            )  # fmt: skip
        axes.set_yticks(
            range(len(members)), [side["what"].rpartition(": ")[2] for side in members], fontsize=8, color=_TEXT
        )
        axes.invert_yaxis()
        axes.set_xlim(0, 1.12 * max(rate["max"] for rate in rates))
        axes.set_title(
            f"{group}{': ' * bool(group)}{'ms, p50 to p99' if paced else 'per second'}",
            loc="left",
            fontsize=9,
            color=_TEXT,
        )
        axes.tick_params(length=0, labelbottom=False)
        axes.spines[:].set_visible(False)
    figure.savefig(path, dpi=150, transparent=True, metadata={"Software": None})


if __name__ == "__main__":
    main()
