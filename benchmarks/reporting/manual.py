"""Format published results as Markdown for the manual."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from benchmarks.reporting.report import spread, table

NOT_MEASURED = "Not measured yet."
#: The manual's columns, and those of the suites that differ. The terminal and the JSON file have all of them.
_DEFAULT_COLUMNS = ("per second", "ratio")
_COLUMNS = {
    "steady": ("CPU", "CPU ratio", "p50", "latency ratio", "p99", "WAL", "Redis commands"),
    "idle": ("write transactions per minute", "Redis commands per minute"),
    "relay": (*_DEFAULT_COLUMNS, "WAL"),
}
#: Suites whose rows are named ``task: library``. The manual shows one row per library and one column per task.
_CROSS_TABULATED = ("outboxes",)
#: The backlog rows of the headline figures: title, suite and variant.
_BACKLOG_HEADLINES = (
    ("Consumer with `database=`, SQLAlchemy", "consumer", "SQLAlchemy: `database=`"),
    ("Consumer with `database=`, asyncpg", "consumer", "asyncpg: `database=`"),
    ("Consumer with `database=`, Django", "consumer", "Django: `database=`"),
    ("Consumer, tuned with `on_batch`", "consumer", "batches: tuned, `on_batch`"),
    ("Relay", "relay", "outbox relay"),
)


def markdown(results: dict[str, Any], suite: str) -> Iterator[str]:
    """Yield a suite's Markdown table, followed by its size, its date and any differences in its environment."""
    if suite not in results["suites"]:
        yield NOT_MEASURED
        return
    found = results["suites"][suite]
    variants = [_with_one_range(variant) for variant in found["sides"]]
    if suite == "flushes":
        rows = _flushes_table(found["sides"])
    elif suite in _CROSS_TABULATED:
        rows = _cross_table(variants)
    else:
        rows = _plain_table(variants, suite)
    yield from _format(rows)
    common = _setting_items(results)
    differences = ", ".join(item for item in _setting_items(found.get("environment", results)) if item not in common)
    environment = f" with {differences}" if differences else ""
    extent = "One run" if suite == "idle" else _extent(found)
    yield f"\n{extent}, measured on {found['date'][:10]}{environment}."


def _format(rows: list[list[str]]) -> Iterator[str]:
    headings, *lines = rows
    yield f"| {' | '.join(headings)} |\n{'|---' * len(headings)}|"
    yield from (f"| {' | '.join(line)} |" for line in lines)


def _extent(suite: dict[str, Any]) -> str:
    rounds = "1 round" if suite["rounds"] == 1 else f"{suite['rounds']} rounds"
    events = [variant["events"] for variant in suite["sides"] if variant["events"]]
    size = " to ".join(f"{number:,}" for number in sorted({min(events), max(events)}))
    return f"{rounds} of {size} events per row"


def _plain_table(variants: list[dict[str, Any]], suite: str) -> list[list[str]]:
    by_heading = {column[0]: column for column in zip(*table(variants), strict=True)}
    wanted = ("", *_COLUMNS.get(suite, _DEFAULT_COLUMNS), "note")
    columns = [by_heading[heading] for heading in wanted if heading in by_heading]
    return [list(line) for line in zip(*columns, strict=True)]


def _cross_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    cells = {}
    for variant in sorted(variants, key=lambda variant: variant["role"] != ""):  # this library's rows first
        task, _, library = variant["what"].partition(": ")
        cells[task, library] = _cell(variant)
    tasks = list(dict.fromkeys(task for task, _ in cells))
    libraries = dict.fromkeys(library for _, library in cells)
    return [["", *tasks], *([library, *(cells.get((task, library), "") for task in tasks)] for library in libraries)]


def _flushes_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return one row per load, which compares the relay with both the baseline and the control."""
    loads: dict[str, dict[str, Any]] = {}
    for variant in variants:
        load, _, _ = variant["what"].partition(": ")
        loads.setdefault(load, {})[variant["role"]] = variant
    rows = [["", "per second, no relay", "control ÷ no relay", "relay ÷ no relay", "relay ÷ control"]]
    for load, by_role in loads.items():
        rate = by_role["baseline"]["events_per_second"]["median"]
        control = by_role["peer"]["ratio"]
        relay = by_role[""]["ratio"]
        to_control = spread([ours / other for ours, other in zip(relay["rounds"], control["rounds"], strict=True)])
        rows.append([load, f"{rate:,.0f}", *map(_headline_ratio, (control, relay, to_control))])
    return rows


def _cell(variant: dict[str, Any]) -> str:
    """Return the variant's rate, ratio and note."""
    row = dict(zip(*table([variant]), strict=True))
    return "; ".join(row[heading] for heading in ("per second", "ratio", "note") if heading in row)


def _with_one_range(variant: dict[str, Any]) -> dict[str, Any]:
    """Omit the range of a rate that has a ratio, because it mostly shows the machine's load."""
    if "ratio" not in variant:
        return variant
    return variant | {"events_per_second": spread([variant["events_per_second"]["median"]])}


def _setting_items(results: dict[str, Any]) -> list[str]:
    return [item for line in setting(results) for item in line.removeprefix("* ").split(", ")]


def first(results: dict[str, Any]) -> Iterator[str]:
    """Yield the headline figures as Markdown: steady load, then a backlog."""
    suites = results["suites"]
    if not suites.keys() >= {"steady", "consumer", "relay"}:
        yield NOT_MEASURED
        return
    steady = [["Steady load (lower is better)", "CPU time per event", "Ratio", "Median latency", "Ratio"]]
    for variant in suites["steady"]["sides"]:
        if not variant["role"]:
            rate = variant["what"].partition(" ")[0]
            cpu = [f"{variant['cpu_ms']:.1f} ms", _headline_ratio(variant["cpu_ratio"])]
            latency = [f"{variant['p50_ms']:.1f} ms", _headline_ratio(variant["latency_ratio"])]
            steady.append([f"{rate} events per second", *cpu, *latency])
    yield from _format(steady)
    yield ""
    backlog = [["Backlog (higher is better)", "Events per second", "Ratio"]]
    for title, suite, label in _BACKLOG_HEADLINES:
        [variant] = [variant for variant in suites[suite]["sides"] if variant["what"] == label]
        backlog.append([title, f"{variant['events_per_second']['median']:,}", _headline_ratio(variant["ratio"])])
    yield from _format(backlog)
    yield "\nEach ratio is this library's figure divided by that of hand-written code, with its range over the rounds."


def _headline_ratio(ratio: dict[str, Any]) -> str:
    return f"{ratio['median']:.2f} ({ratio['min']:.2f} to {ratio['max']:.2f})"


def setting(results: dict[str, Any]) -> Iterator[str]:
    """Yield the hardware, versions and server settings as Markdown."""
    machine = results["machine"]
    yield f"* {machine['cores']} cores ({machine['processor']}), {machine['memory_gb']} GB, {machine['system']}"
    yield f"* {', '.join(f'{name} {version}' for name, version in results['versions'].items())}"
    for server, settings in results["settings"].items():
        yield f"* {server}: {', '.join(f'`{name} {each}`' for name, each in settings.items())}"
