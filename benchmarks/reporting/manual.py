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
#: Each table names these versions itself, because the suites are measured at different times.
_OWN_VERSIONS = ("outbox-consumer", "commit")
#: The prefix of the `writer` rows that have their own table.
_DJANGO_PRODUCER = "Django: "
#: The backlog rows of the README's table: title, suite, and the label of our variant.
_BACKLOG_HEADLINES = (
    ("Publishing a backlog", "outboxes", "Own advice, publishing: outbox-consumer"),
    ("Consuming with Django", "outboxes", "Same handler, Django cursor on psycopg: outbox-consumer"),
    ("Consuming with Django, 8 threads", "outboxes", "Own advice, consuming: outbox-consumer, Django, 8 threads"),
    ("Consuming with asyncpg", "outboxes", "Same handler, AsyncSession on asyncpg: outbox-consumer"),
    ("Consuming in batches", "outboxes", "Own advice, consuming in batches: outbox-consumer, `on_batch`"),
    ("Tasks", "jobs", "Same handler, Session on psycopg: outbox-consumer"),
    ("Async tasks", "jobs", "Same handler, AsyncSession on asyncpg: outbox-consumer"),
    ("Tasks on both cores", "jobs", "Own advice, a process per core: outbox-consumer, a task with a Session"),
)
#: The steady-load rows of the README's table: title, and the keys of the figure and of its ratio.
_STEADY_HEADLINES = (("CPU time per event", "cpu_ms", "cpu_ratio"), ("Latency", "p50_ms", "latency_ratio"))
_HEADLINE_SUITES = ("writer", "outboxes", "jobs", "steady")
#: The only other library in `writer` and `steady`.
_DJANGO_PEER = "django-reliable-outbox"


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
        to_peer = _quotient(our_ratio, peer_ratio)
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
    """Return one row per statement, with its baseline if it has one."""
    rows = [["", "CPU time per row", "baseline", "CPU time ÷ baseline"]]
    for variant in variants:
        if variant["role"] == "baseline":
            continue
        statement, _, baseline_name = variant["what"].partition(": ")[0].partition(" against ")
        microseconds = 1e6 / variant["events_per_second"]["median"]
        cost_ratio = ""
        if baseline_name:
            cost_ratio = _headline_ratio(spread([1 / ratio for ratio in variant["ratio"]["rounds"]]))
        rows.append([statement, f"{microseconds:,.0f} µs", baseline_name, cost_ratio])
    return rows


def _with_one_range(variant: dict[str, Any]) -> dict[str, Any]:
    """Omit the range of a rate that has a ratio, because it mostly shows the machine's load."""
    if "ratio" not in variant:
        return variant
    return variant | {"events_per_second": spread([variant["events_per_second"]["median"]])}


def _setting_items(results: dict[str, Any]) -> list[str]:
    return [item for line in setting(results) for item in line.removeprefix("* ").split(", ")]


def first(results: dict[str, Any]) -> Iterator[str]:
    """Yield the README's table, which compares each kind of work with the best other library."""
    suites = results["suites"]
    if not suites.keys() >= set(_HEADLINE_SUITES):
        yield NOT_MEASURED
        return
    rows = [["Work", "This library", "Best peer", "Its result", "Ratio (range)"]]
    rows.append(_producer_headline(suites["writer"]["sides"]))
    for title, suite, label in _BACKLOG_HEADLINES:
        rows.append(_backlog_headline(title, suites[suite]["sides"], label))
    rows.extend(_steady_headlines(suites["steady"]["sides"]))
    yield from _format(rows)
    environments = [suites[suite].get("environment", results) for suite in _HEADLINE_SUITES]
    builds = sorted({_build(environment["versions"]) for environment in environments})
    yield f"\nFigures are medians, measured with {' and '.join(builds)}."


def _build(versions: dict[str, str]) -> str:
    """Prefer the commit, because an unreleased one still has the previous release's version."""
    if commit := versions.get("commit"):
        return f"commit {commit}"
    return f"outbox-consumer {versions['outbox-consumer']}"


def _producer_headline(variants: list[dict[str, Any]]) -> list[str]:
    by_label = {variant["what"]: variant for variant in variants}
    ours = by_label[f"{_DJANGO_PRODUCER}`record`"]
    peer = by_label[f"{_DJANGO_PRODUCER}{_DJANGO_PEER}"]
    return [
        "A Django transaction with an event",
        f"{_duration_ms(ours):.2f} ms",
        _DJANGO_PEER,
        f"{_duration_ms(peer):.2f} ms",
        _headline_ratio(_quotient(ours["ratio"], peer["ratio"])),
    ]


def _backlog_headline(title: str, variants: list[dict[str, Any]], label: str) -> list[str]:
    """Compare our variant with the fastest other library of its group."""
    group, _, _ = label.partition(": ")
    [ours] = [variant for variant in variants if variant["what"] == label]
    peer_rates = {
        variant["what"].removeprefix(f"{group}: "): variant["events_per_second"]["median"]
        for variant in variants
        if variant["role"] and variant["what"].startswith(f"{group}: ") and "events_per_second" in variant
    }
    peer = max(peer_rates, key=peer_rates.__getitem__)
    our_rate = ours["events_per_second"]["median"]
    return [title, f"{our_rate:,}/s", peer, f"{peer_rates[peer]:,}/s", _headline_ratio(ours["ratio"])]


def _steady_headlines(variants: list[dict[str, Any]]) -> Iterator[list[str]]:
    """Yield one row per figure and rate. The figures are costs, so each ratio is the peer's divided by ours."""
    for title, figure, ratio in _STEADY_HEADLINES:
        for rate in _rates(variants):
            ours, peer = _django_variants(variants, rate)
            yield [
                f"{title}, {rate} events/s",
                f"{ours[figure]:.1f} ms",
                _DJANGO_PEER,
                f"{peer[figure]:.1f} ms",
                _headline_ratio(_quotient(peer[ratio], ours[ratio])),
            ]


def _django_producers(variants: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [variant for variant in variants if variant["what"].startswith(_DJANGO_PRODUCER)]


def _producer_table(variants: list[dict[str, Any]]) -> list[list[str]]:
    """Return each variant's duration, and what it adds to that of the first."""
    rows = [["Producer's transaction in Django", "Duration", "Added by the event"]]
    baseline_ms = _duration_ms(variants[0])
    for variant in variants:
        name = variant["what"].removeprefix(_DJANGO_PRODUCER)
        if "events_per_second" not in variant:
            rows.append([name, variant["note"], ""])
            continue
        duration_ms = _duration_ms(variant)
        added = "" if variant["role"] == "baseline" else f"{duration_ms - baseline_ms:.2f} ms"
        rows.append([name, f"{duration_ms:.2f} ms", added])
    return rows


def _duration_ms(variant: dict[str, Any]) -> float:
    return 1000 / float(variant["events_per_second"]["median"])


def _rates(variants: list[dict[str, Any]]) -> list[int]:
    return list(dict.fromkeys(int(variant["what"].partition(" ")[0]) for variant in variants))


def _django_variants(variants: list[dict[str, Any]], rate: int) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return our variant and the peer's, which have the same handler, at one rate of the steady load."""
    by_label = {variant["what"]: variant for variant in variants}
    return by_label[f"{rate} per second: outbox-consumer, Django"], by_label[f"{rate} per second: {_DJANGO_PEER}"]


def _against_peer(variants: list[dict[str, Any]]) -> str:
    """Return a sentence that compares the CPU time of the two variants with Django's handler, round by round."""
    ratios = []
    for rate in _rates(variants):
        ours, peer = _django_variants(variants, rate)
        ratio = _quotient(ours["cpu_ratio"], peer["cpu_ratio"])
        ratios.append(f"{_headline_ratio(ratio)} at {rate} per second")
    return f"\nWith the same handler, our CPU time divided by that of {_DJANGO_PEER} is {', '.join(ratios)}."


def _quotient(dividend: dict[str, Any], divisor: dict[str, Any]) -> dict[str, Any]:
    """Divide two results of `spread` round by round."""
    return spread([top / bottom for top, bottom in zip(dividend["rounds"], divisor["rounds"], strict=True)])


def _headline_ratio(ratio: dict[str, Any]) -> str:
    decimals = 1 if ratio["min"] >= 10 else 2  # results have three significant digits
    return f"{ratio['median']:.{decimals}f} ({ratio['min']:.{decimals}f} to {ratio['max']:.{decimals}f})"


def setting(results: dict[str, Any]) -> Iterator[str]:
    """Yield the hardware, versions and server settings as Markdown."""
    machine = results["machine"]
    yield f"* {machine['cores']} cores ({machine['processor']}), {machine['memory_gb']} GB, {machine['system']}"
    versions = [f"{name} {version}" for name, version in results["versions"].items() if name not in _OWN_VERSIONS]
    yield f"* {', '.join(versions)}"
    for server, settings in results["settings"].items():
        yield f"* {server}: {', '.join(f'`{name} {each}`' for name, each in settings.items())}"
