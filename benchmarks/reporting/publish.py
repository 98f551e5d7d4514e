"""Add benchmark results to the documentation (``make bench-publish``).

The suites in the given files (default: benchmarks/results.json) replace those in docs/reference/benchmarks.json, and
their plots in docs/images/ are redrawn. Other suites are unchanged. Nothing is published if a ratio has fewer than
three rounds. ``make reference`` generates the tables.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from benchmarks.reporting.report import MIN_ROUNDS, merge, unsupported_ratios, write

DOCS = Path(__file__).parents[2] / "docs"
PUBLISHED = DOCS / "reference/benchmarks.json"
#: Legible on both light and dark pages, because the plots are transparent.
_TEXT, _OURS, _OTHERS = "#7a7a7a", "#5c6bc0", "#b4b4b4"


def main() -> None:
    """Merge the results and redraw the plots."""
    published = json.loads(PUBLISHED.read_text()) if PUBLISHED.exists() else {"suites": {}}
    replaced = set()
    for path in sys.argv[1:] or ["benchmarks/results.json"]:
        found = json.loads(Path(path).read_text())
        if unsupported := unsupported_ratios(found):
            rows = "".join(f"\n  {row}" for row in unsupported)
            sys.exit(
                f"Nothing was published. {path} has ratios from fewer than {MIN_ROUNDS} rounds:{rows}\n"
                f"Repeat the benchmark command with --rounds {MIN_ROUNDS} --resume."
            )
        published = merge(published, found)
        replaced.update(found["suites"])
    write(PUBLISHED, published)
    for name in replaced:
        if (plot := DOCS / f"images/benchmarks-{name}.png").exists():  # some suites have only a table
            draw(published["suites"][name]["sides"], plot)


def draw(variants: list[dict[str, Any]], path: Path) -> None:
    """Plot a suite as bars of events per second, with the range over rounds."""
    from matplotlib.figure import Figure  # type: ignore[import-not-found, unused-ignore]  # an optional extra

    groups: dict[str, list[dict[str, Any]]] = {}
    for variant in variants:
        if "events_per_second" in variant:
            group, _, _ = variant["what"].rpartition(": ")
            groups.setdefault(group, []).append(variant)
    heights = [0.9 + len(members) for members in groups.values()]
    figure = Figure(figsize=(8, 0.33 * sum(heights) + 0.2), layout="constrained")
    for axes, (group, members) in zip(
        figure.subplots(len(groups), height_ratios=heights, squeeze=False)[:, 0], groups.items(), strict=True
    ):
        rates = [variant["events_per_second"] for variant in members]
        medians = [rate["median"] for rate in rates]
        error_bars = [[abs(rate["median"] - rate[end]) for rate in rates] for end in ("min", "max")]
        colors = [_OURS if variant["role"] == "" else _OTHERS for variant in members]
        axes.barh(range(len(members)), medians, xerr=error_bars, color=colors, ecolor=_TEXT, height=0.7)
        for index, rate in enumerate(rates):
            axes.annotate(
                f"{rate['median']:,}",
                (rate["max"], index),
                (5, 0),
                textcoords="offset points",
                va="center",
                fontsize=8,
                color=_TEXT,
            )
        labels = [variant["what"].rpartition(": ")[2].replace("`", "") for variant in members]
        axes.set_yticks(range(len(members)), labels, fontsize=8, color=_TEXT)
        axes.invert_yaxis()
        axes.set_xlim(0, 1.12 * max(rate["max"] for rate in rates))
        axes.set_title(f"{group}: per second" if group else "per second", loc="left", fontsize=9, color=_TEXT)
        axes.tick_params(length=0, labelbottom=False)
        axes.spines[:].set_visible(False)
    figure.savefig(path, dpi=150, transparent=True, metadata={"Software": None})


if __name__ == "__main__":
    main()
