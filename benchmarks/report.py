"""What the turns of several rounds come to: medians with the lowest and highest, as JSON and as a table."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import re
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields
from operator import truediv
from pathlib import Path
from typing import Any

import psycopg
import redis

from benchmarks.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, Bench, Turn, value

_LIBRARIES = ("outbox-consumer", "psycopg", "redis", "SQLAlchemy")
#: Figures of a side beside its rate: name in the JSON, heading, how it is had from a turn.
_FIGURES: dict[str, tuple[str, Callable[[Turn], float | None]]] = {
    "postgres_cpu_us": ("PostgreSQL CPU", lambda turn: 1e6 * turn.postgres_cpu / turn.events),
    "valkey_cpu_us": ("Valkey CPU", lambda turn: 1e6 * turn.valkey_cpu / turn.events),
    "process_cpu_us": ("own CPU", lambda turn: 1e6 * turn.process_cpu / turn.events),
    "wal_bytes": ("WAL", lambda turn: turn.wal_bytes / turn.events),
    "dead_rows": ("dead rows", lambda turn: None if turn.dead_rows is None else turn.dead_rows / turn.events),
    "memory_mb": ("memory", lambda turn: turn.memory_bytes / 1e6),
}


def about(bench: Bench) -> dict[str, Any]:
    """With what it is measured, and on what."""
    with psycopg.connect(bench.postgres) as db, redis.Redis.from_url(bench.valkey) as client:
        servers = {"PostgreSQL": value(db, "SHOW server_version"), **_valkey_version(client.info("server"))}
    return {
        "machine": {
            "processor": _processor(),
            "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
            "memory_gb": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1e9),
            "system": f"{platform.system()} {platform.machine()}",
        },
        "versions": {
            **servers,
            "Python": platform.python_version(),
            **{library: importlib.metadata.version(library) for library in _LIBRARIES},
        },
        "settings": {"PostgreSQL": POSTGRES_SETTINGS, "Valkey": VALKEY_SETTINGS},
    }


def _valkey_version(server: dict[str, Any]) -> dict[str, str]:
    return {"Valkey": server["valkey_version"]} if "valkey_version" in server else {"Redis": server["redis_version"]}


def _processor() -> str:
    try:
        found = re.search(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        found = None
    return found[1] if found else platform.processor()


def saved(turn: Turn) -> dict[str, Any]:
    """A turn for the JSON file, from which `Turn` makes it again."""
    return {each.name: getattr(turn, each.name) for each in fields(Turn) if each.repr}


def summary(rounds: Sequence[Sequence[Turn]]) -> list[dict[str, Any]]:
    """The sides of a suite, in the order in which the first round had them.

    A side's ratio is, round by round, to the baseline that comes before it in that order, else to the first; limits have none.
    """
    names = list(dict.fromkeys(turn.what for turns in rounds for turn in turns))
    by_name = [{turn.what: turn for turn in turns} for turns in rounds]
    return [_side(name, names, [turns for turns in by_name if name in turns]) for name in names]


def _side(name: str, names: list[str], rounds: list[dict[str, Turn]]) -> dict[str, Any]:
    turns = [found[name] for found in rounds]
    side: dict[str, Any] = {"what": name, "role": turns[0].role, "events": max(turn.events for turn in turns)}
    if notes := sorted({turn.note for turn in turns if turn.note}):
        side["note"] = "; ".join(notes)
    measured = [(turn, found) for turn, found in zip(turns, rounds, strict=True) if turn.rate]
    if not measured:
        return side
    side["events_per_second"] = spread([turn.rate for turn, _ in measured])
    paced = "p50_ms" in measured[0][0].details  # somebody else gave the pace, and used the processors, too
    if turns[0].role != "limit" and not paced:
        baselines = [_baseline(name, names, found) for _, found in measured]
        ratios = [turn.rate / base.rate for (turn, _), base in zip(measured, baselines, strict=True) if base]
        if ratios:
            side["ratio"] = spread(ratios)
    for key, (_, of) in () if paced else _FIGURES.items():
        figures = [found for turn, _ in measured if (found := of(turn)) is not None]
        if figures:
            side[key] = _rounded(statistics.median(figures))
    details = [turn.details for turn, _ in measured]
    for key in dict.fromkeys(key for found in details for key in found):
        values = [each[key] for each in details if key in each]
        if key.startswith("total_"):  # a median would hide a deadlock that occurs in only one round
            side[key] = sum(values)
        else:
            side[key] = values[-1] if isinstance(values[-1], str) else _rounded(statistics.median(values))
    return side


def _baseline(name: str, names: list[str], turns: dict[str, Turn]) -> Turn | None:
    """The one of its group (``group: side``), else the last up to there, else the first."""
    bases = [other for other in names if other in turns and turns[other].role == "baseline" and turns[other].rate]
    group = [other for other in bases if other.partition(": ")[0] == name.partition(": ")[0]]
    before = [other for other in bases if names.index(other) <= names.index(name)]
    return turns[(group or before[-1:] or bases)[0]] if bases else None


def spread(figures: Sequence[float]) -> dict[str, Any]:
    """Median, lowest, highest, and what each round had."""
    return {
        "median": _rounded(statistics.median(figures)), "min": _rounded(min(figures)), "max": _rounded(max(figures)),
        "rounds": [_rounded(figure) for figure in figures],
    }  # fmt: skip


def _rounded(figure: float) -> float:
    """Three digits, which is more than such figures are good for."""
    rounded = float(f"{figure:.3g}")
    return int(rounded) if rounded >= 100 or rounded == int(rounded) else rounded


def write(path: Path, results: dict[str, Any]) -> None:
    """Put the JSON there at once: whoever ends us meanwhile leaves the one before."""
    unfinished = path.with_suffix(".part")
    unfinished.write_text(json.dumps(results, indent=1) + "\n")
    unfinished.replace(path)


def table(sides: Sequence[dict[str, Any]]) -> list[list[str]]:
    """A suite's sides as lines of cells, the first with headings; without columns in which there is nothing."""
    details = [key for side in sides for key in side if key not in _KNOWN]
    columns: dict[str, list[str]] = {
        "": [side["what"] for side in sides],
        "per second": [_spread(side.get("events_per_second")) or "-" for side in sides],
        "ratio": [_spread(side.get("ratio")) for side in sides],
        **{heading: [_figure(key, side.get(key)) for side in sides] for key, (heading, _) in _FIGURES.items()},
        **{_heading(key): [_figure(key, side.get(key)) for side in sides] for key in dict.fromkeys(details)},
        "note": [side.get("note", "") for side in sides],
    }
    shown = {heading: cells for heading, cells in columns.items() if {*cells} - {"", "-", "0 µs", "0 B", "0 MB"}}
    return [[*shown], *(list(row) for row in zip(*shown.values(), strict=True))]


_KNOWN = {"what", "role", "events", "events_per_second", "ratio", "note", *_FIGURES}
_UNITS = {"us": "µs", "bytes": "B", "mb": "MB", "ms": "ms"}


def _spread(found: dict[str, Any] | None) -> str:
    if found is None:
        return ""
    return f"{found['median']:,}" + f" ({found['min']:,} to {found['max']:,})" * (found["min"] < found["max"])


def _figure(key: str, figure: float | str | None) -> str:
    if figure is None or isinstance(figure, str):
        return figure or ""
    return f"{figure:,} {_UNITS.get(key.rpartition('_')[2], '')}".rstrip()


def _heading(key: str) -> str:
    """A detail's name, without a unit that its figures have."""
    name, _, unit = key.rpartition("_")
    return (name if unit in _UNITS else key).replace("_", " ")


def text(lines: Sequence[Sequence[str]]) -> str:
    """A table for the terminal."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


def markdown(results: dict[str, Any], suite: str) -> Iterator[str]:
    """A suite's table for the documentation, and when and where it was measured."""
    if suite not in results["suites"]:
        yield "Not measured yet."
        return
    found = results["suites"][suite]
    headings, *lines = table(found["sides"])
    yield f"| {' | '.join(headings)} |\n{'|---' * len(headings)}|"
    yield from (f"| {' | '.join(line)} |" for line in lines)
    rounds = "1 round" if found["rounds"] == 1 else f"{found['rounds']} rounds"
    events = [side["events"] for side in found["sides"] if side["events"]]
    yield f"\n{rounds} of {min(events):,} to {max(events):,} events per row, measured on {found['date'][:10]}."


#: What most people ask first: words, the suite, its side, and what one would write by hand.
_FIRST = (
    ("relay", "relay", "outbox relay", "SKIP LOCKED + UPDATE, pipelined XADD"),
    (
        "consumer, Session handler", "consumer", "worker, plain handler (SQLAlchemy Session)",
        "by hand: one transaction and one XACK per event, same handler",
    ),
    ("consumer, psycopg handler", "consumer", "worker, plain handler (psycopg connection)", "by hand: the same with psycopg"),
    (
        "consumer, `Execute`", "consumer", "worker, plain handler that returns its statement",
        "by hand: one transaction and one XACK per event, same handler",
    ),
    (
        "consumer, `on_batch`", "consumer", "worker, batch handler (one statement per batch)",
        "by hand: psycopg, 500 events per transaction",
    ),
)  # fmt: skip


def first(results: dict[str, Any]) -> Iterator[str]:
    """The few figures for who looks no further."""
    yield "| | events per second | by hand | ratio (range) |\n|---|---|---|---|"
    for words, suite, what, by_hand in _FIRST:
        sides = {side["what"]: side for side in results["suites"][suite]["sides"]}
        ours, other = (sides[name]["events_per_second"] for name in (what, by_hand))
        ratios = sorted(map(truediv, ours["rounds"], other["rounds"]))
        low, high = ratios[0], ratios[-1]
        said = f"{other['median']:,} ({by_hand.removeprefix('by hand: ')})"
        yield f"| {words} | {ours['median']:,} | {said} | {statistics.median(ratios):.1f} ({low:.1f} to {high:.1f}) |"
    paced = {side["what"].removeprefix("commit to effect: "): side for side in results["suites"]["latency"]["sides"]}
    said = (
        f"at {rate} {paced[rate]['p50_ms']:g} ms (median) and {paced[rate]['p99_ms']:g} ms (p99)"
        for rate in ("100 events per second", "1,000 events per second")
    )
    yield f"\nLatency from commit to effect: {', '.join(said)}."


def setting(results: dict[str, Any]) -> Iterator[str]:
    """The machine, versions and settings for the documentation."""
    machine = results["machine"]
    yield f"* {machine['cores']} cores ({machine['processor']}), {machine['memory_gb']} GB, {machine['system']}"
    yield f"* {', '.join(f'{name} {version}' for name, version in results['versions'].items())}"
    for server, settings in results["settings"].items():
        yield f"* {server}: {', '.join(f'`{name} {each}`' for name, each in settings.items())}"
