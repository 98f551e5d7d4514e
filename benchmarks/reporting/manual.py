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
    "idle": ("CPU seconds per minute", "write transactions per minute", "Redis commands per minute"),
    "relay": (*_DEFAULT_COLUMNS, "WAL"),
}
#: Suites whose rows are named ``group: variant``. The manual shows a table for each group, with CPU time.
_GROUPED = ("sizing", "outboxes", "jobs")
_GROUP_COLUMNS = (*_DEFAULT_COLUMNS, "CPU time")
#: Parts of the labels of rows that only confirm a neighboring row. The terminal and the JSON file have those rows.
_OMITTED_ROWS = (
    "with a long-lived snapshot",
    "with an uncommitted event",
    "only worker killed between events",
    "worker replaced while",
    "relay killed, with a resting standby",
    "dependency down, with `retry_on`",
    "SQLAlchemy statement: ",
    ", INSERT: ",
)
#: The steady-load columns of the headline figures, by variant.
_STEADY_HEADLINES = {
    "hand-written": "Hand-written",
    "outbox-consumer": "With SQLAlchemy",
    "outbox-consumer, Django": "With Django",
    "django-reliable-outbox": "django-reliable-outbox",
}
#: Each table names these versions itself, because the suites are measured at different times.
_OWN_VERSIONS = ("outbox-consumer", "commit")
#: The prefix of the `writer` rows that have their own table.
_DJANGO_PRODUCER = "Django: "
#: The backlog rows of the headline figures: title, suite and variant.
_BACKLOG_HEADLINES = (
    ("Consumer with `database=`, SQLAlchemy", "consumer", "SQLAlchemy: `database=`"),
    ("Consumer with `database=`, asyncpg", "consumer", "asyncpg: `database=`"),
    ("Consumer with `database=`, Django", "consumer", "Django: `database=`"),
    ("Consumer, tuned with `on_batch`", "consumer", "batches: tuned, `on_batch`"),
    ("Relay", "relay", "outbox relay"),
)


def markdown(results: dict[str, Any], suite: str) -> Iterator[str]:
    """Yield a suite's Markdown table, followed by its size, date, library version and other differences in setting."""
    if suite not in results["suites"]:
        yield NOT_MEASURED
        return
    found = results["suites"][suite]
    shown = [variant for variant in found["sides"] if not any(part in variant["what"] for part in _OMITTED_ROWS)]
    variants = [_with_one_range(variant) for variant in shown]
    extent = "One run" if suite in ("idle", "recovery") else _extent(found)
    if suite == "flushes":
        yield from _format(_three_way_table(shown, baseline="no relay", peer="control", ours="relay"))
    elif suite == "tables":
        yield from _recorded_tables(shown)
        extent = f"{found['rounds']} rounds of the writes, on tables of {found['events']:,} rows, and one seed"
    elif suite == "recovery":
        yield from _format(_delay_table(shown))
    elif suite == "writer":
        yield from _writer_tables(shown)
    elif suite in _GROUPED:
        yield "\n\n".join("\n".join(_format(rows)) for rows in _group_tables(variants))
    else:
        yield from _format(_plain_table(variants, _COLUMNS.get(suite, _DEFAULT_COLUMNS)))
    if suite == "steady":
        yield _against_peer(shown)
    environment = found.get("environment", results)
    common = _setting_items(results)
    differences = [item for item in _setting_items(environment) if item not in common]
    measured = [f"{name} {version}" for name, version in environment["versions"].items() if name in _OWN_VERSIONS]
    yield f"\n{extent}, measured on {found['date'][:10]} with {', '.join(differences + measured)}."


def _format(rows: list[list[str]]) -> Iterator[str]:
    headings, *lines = rows
    yield f"| {' | '.join(headings)} |\n{'|---' * len(headings)}|"
    yield from (f"| {' | '.join(line)} |" for line in lines)


def _extent(suite: dict[str, Any]) -> str:
    rounds = "1 round" if suite["rounds"] == 1 else f"{suite['rounds']} rounds"
    events = [variant["events"] for variant in suite["sides"] if variant["events"]]
    size = " to ".join(f"{number:,}" for number in sorted({min(events), max(events)}))
    return f"{rounds} of {size} events per row"


def _plain_table(variants: list[dict[str, Any]], headings: tuple[str, ...]) -> list[list[str]]:
    by_heading = {column[0]: column for column in zip(*table(variants), strict=True)}
    wanted = ("", *headings, "note")
    columns = [by_heading[heading] for heading in wanted if heading in by_heading]
    return [list(line) for line in zip(*columns, strict=True)]


def _group_tables(variants: list[dict[str, Any]]) -> Iterator[list[list[str]]]:
    groups: dict[str, list[dict[str, Any]]] = {}
    for variant in variants:
        group, _, name = variant["what"].partition(": ")
        groups.setdefault(group, []).append(variant | {"what": name})
    for group, members in groups.items():
        headings, *rows = _plain_table(members, _GROUP_COLUMNS)
        yield [[group, *headings[1:]], *rows]


def _delay_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return one row per fault and one column per topology. The faults that apply to all topologies come first."""
    delays: dict[str, dict[str, str]] = {}
    for variant in variants:
        topology, _, fault = variant["what"].partition(": ")
        delays.setdefault(fault, {})[topology] = f"{variant['longest_delay_ms'] / 1000:.1f} s"
    topologies = list(dict.fromkeys(topology for cells in delays.values() for topology in cells))
    faults = sorted(delays, key=lambda fault: len(delays[fault]), reverse=True)
    rows = [[fault, *(delays[fault].get(topology, "") for topology in topologies)] for fault in faults]
    return [["", *topologies], *rows]


def _three_way_table(variants: list[dict[str, Any]], *, baseline: str, peer: str, ours: str) -> list[list[str]]:
    """Return one row per load, which compares our variant with both the baseline and the peer, under these names."""
    loads: dict[str, dict[str, Any]] = {}
    for variant in variants:
        load, _, _ = variant["what"].partition(": ")
        loads.setdefault(load, {})[variant["role"]] = variant
    rows = [["", f"per second, {baseline}", f"{peer} ÷ {baseline}", f"{ours} ÷ {baseline}", f"{ours} ÷ {peer}"]]
    for load, by_role in loads.items():
        rate = by_role["baseline"]["events_per_second"]["median"]
        peer_ratio = by_role["peer"]["ratio"]
        our_ratio = by_role[""]["ratio"]
        to_peer = spread([own / other for own, other in zip(our_ratio["rounds"], peer_ratio["rounds"], strict=True)])
        rows.append([load, f"{rate:,.0f}", *map(_headline_ratio, (peer_ratio, our_ratio, to_peer))])
    return rows


def _writer_tables(variants: list[dict[str, Any]]) -> Iterator[str]:
    producers = _django_producers(variants)
    others = [_with_one_range(variant) for variant in variants if variant not in producers]
    yield from _format(_plain_table(others, _DEFAULT_COLUMNS))
    if producers:
        yield ""
        yield from _format(_producer_table(producers))


def _recorded_tables(variants: list[dict[str, Any]]) -> Iterator[str]:
    """Yield a table each for the one-row transactions, the single statements and the seed."""
    *writes, seed = variants
    statements = [variant for variant in writes if variant["what"].startswith(("one-row ", "bulk "))]
    transactions = [variant for variant in writes if variant not in statements]
    yield from _format(_three_way_table(transactions, baseline="no event", peer="`record`", ours="trigger"))
    yield ""
    yield from _format(_statement_table(statements))
    yield ""
    yield from _format(
        [
            [f"Seed of {seed['events']:,} rows", ""],
            ["Time until the copy is complete", f"{seed['events'] / seed['events_per_second']['median']:.0f} s"],
            ["Duration of the command", f"{seed['command_seconds']:.0f} s"],
        ]
    )


def _statement_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return one row per statement. Each variant of the trigger follows its baseline."""
    rows = [["", "CPU time per row", "baseline", "CPU time ÷ baseline"]]
    for baseline, trigger in zip(variants[::2], variants[1::2], strict=True):
        statement, _, baseline_name = baseline["what"].partition(": ")[0].partition(" against ")
        microseconds = 1e6 / trigger["events_per_second"]["median"]
        cost_ratio = spread([1 / ratio for ratio in trigger["ratio"]["rounds"]])
        rows.append([statement, f"{microseconds:,.0f} µs", baseline_name, _headline_ratio(cost_ratio)])
    return rows


def _with_one_range(variant: dict[str, Any]) -> dict[str, Any]:
    """Omit the range of a rate that has a ratio, because it mostly shows the machine's load."""
    if "ratio" not in variant:
        return variant
    return variant | {"events_per_second": spread([variant["events_per_second"]["median"]])}


def _setting_items(results: dict[str, Any]) -> list[str]:
    return [item for line in setting(results) for item in line.removeprefix("* ").split(", ")]


def first(results: dict[str, Any]) -> Iterator[str]:
    """Yield the headline figures as Markdown: the producer's cost, steady load, then a backlog."""
    suites = results["suites"]
    if not suites.keys() >= {"steady", "consumer", "relay"}:
        yield NOT_MEASURED
        return
    sources = {}
    if producers := _django_producers(suites.get("writer", {}).get("sides", [])):
        yield from _format(_producer_table(producers))
        yield ""
        sources["Producer"] = "writer"
    yield from _format(_steady_headlines(suites["steady"]["sides"]))
    yield ""
    backlog = [["Backlog (higher is better)", "Events per second", "Ratio (range)"]]
    for title, suite, label in _BACKLOG_HEADLINES:
        [variant] = [variant for variant in suites[suite]["sides"] if variant["what"] == label]
        backlog.append([title, f"{variant['events_per_second']['median']:,}", _headline_ratio(variant["ratio"])])
    yield from _format(backlog)
    sources |= {"Steady load": "steady", "Backlog": "consumer"}
    origins = " ".join(f"{title}: {_origin(results, suite)}." for title, suite in sources.items())
    yield f"\nFigures are medians, and each ratio is to hand-written code. {origins}"


def _origin(results: dict[str, Any], suite: str) -> str:
    found = results["suites"][suite]
    commit = found.get("environment", results)["versions"]["commit"]
    return f"{found['rounds']} rounds on commit {commit}"


def _django_producers(variants: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [variant for variant in variants if variant["what"].startswith(_DJANGO_PRODUCER)]


def _producer_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return each variant's duration, and what it adds to that of the first."""
    rows = [["Producer's transaction in Django", "Duration", "Added by the event"]]
    baseline_ms = 1000 / variants[0]["events_per_second"]["median"]
    for variant in variants:
        name = variant["what"].removeprefix(_DJANGO_PRODUCER)
        if "events_per_second" not in variant:
            rows.append([name, variant["note"], ""])
            continue
        duration_ms = 1000 / variant["events_per_second"]["median"]
        added = "" if variant["role"] == "baseline" else f"{duration_ms - baseline_ms:.2f} ms"
        rows.append([name, f"{duration_ms:.2f} ms", added])
    return rows


def _steady_headlines(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return one row per figure and rate, and one column per entry of `_STEADY_HEADLINES`."""
    by_label = {variant["what"]: variant for variant in variants}
    cpu_rows = []
    latency_rows = []
    for rate in _rates(variants):
        columns = [by_label[f"{rate} per second: {name}"] for name in _STEADY_HEADLINES]
        cpu_rows.append([f"CPU time per event, {rate} per second", *(_cpu_cell(each, rate) for each in columns)])
        latency_rows.append(
            [f"Latency, {rate} per second", *(_time(each, "p50_ms", "latency_ratio") for each in columns)]
        )
    return [["Steady load (lower is better)", *_STEADY_HEADLINES.values()], *cpu_rows, *latency_rows]


def _rates(variants: list[dict[str, Any]]) -> list[int]:
    return list(dict.fromkeys(int(variant["what"].partition(" ")[0]) for variant in variants))


def _cpu_cell(variant: dict[str, Any], rate: int) -> str:
    percent = variant["cpu_ms"] * rate / 10
    return f"{_time(variant, 'cpu_ms', 'cpu_ratio')}, {percent:.0f}% of a core"


def _time(variant: dict[str, Any], figure: str, ratio: str) -> str:
    milliseconds = f"{variant[figure]:.1f} ms"
    if variant["role"] == "baseline":
        return milliseconds
    return f"{milliseconds} (ratio {variant[ratio]['median']:.2f})"


def _against_peer(variants: list[dict[str, Any]]) -> str:
    """Return a sentence that compares the CPU time of the two variants with Django's handler, round by round."""
    by_label = {variant["what"]: variant for variant in variants}
    ratios = []
    for rate in _rates(variants):
        ours = by_label[f"{rate} per second: outbox-consumer, Django"]["cpu_ratio"]["rounds"]
        theirs = by_label[f"{rate} per second: django-reliable-outbox"]["cpu_ratio"]["rounds"]
        ratio = spread([own / other for own, other in zip(ours, theirs, strict=True)])
        ratios.append(f"{_headline_ratio(ratio)} at {rate} per second")
    return f"\nWith the same handler, our CPU time divided by that of django-reliable-outbox is {', '.join(ratios)}."


def _headline_ratio(ratio: dict[str, Any]) -> str:
    return f"{ratio['median']:.2f} ({ratio['min']:.2f} to {ratio['max']:.2f})"


def setting(results: dict[str, Any]) -> Iterator[str]:
    """Yield the hardware, versions and server settings as Markdown."""
    machine = results["machine"]
    yield f"* {machine['cores']} cores ({machine['processor']}), {machine['memory_gb']} GB, {machine['system']}"
    versions = [f"{name} {version}" for name, version in results["versions"].items() if name not in _OWN_VERSIONS]
    yield f"* {', '.join(versions)}"
    for server, settings in results["settings"].items():
        yield f"* {server}: {', '.join(f'`{name} {each}`' for name, each in settings.items())}"
