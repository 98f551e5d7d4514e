"""Summarize measurements across rounds as JSON and as tables."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import re
import statistics
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import psycopg
import redis

from benchmarks.harness.environments import ROOT
from benchmarks.harness.measure import POSTGRES_SETTINGS, VALKEY_SETTINGS, Bench, Measurement, value

#: A published ratio needs this many rounds. With fewer, one disturbed round would move the median.
MIN_ROUNDS = 3
_LIBRARIES = ("outbox-consumer", "psycopg", "redis", "SQLAlchemy")
#: The ratios of a steady load. Maps the JSON key to the detail that is compared.
_STEADY_RATIOS = {"cpu_ratio": "cpu_ms", "latency_ratio": "p50_ms"}
#: Additional columns. Maps the JSON key to the heading and a function that computes the value.
_FIGURES: dict[str, tuple[str, Callable[[Measurement], float | None]]] = {
    "total_cpu_us": ("CPU time", lambda measurement: 1e6 * measurement.cpu / measurement.events),
    "postgres_cpu_us": ("PostgreSQL CPU", lambda measurement: 1e6 * measurement.postgres_cpu / measurement.events),
    "valkey_cpu_us": ("Valkey CPU", lambda measurement: 1e6 * measurement.valkey_cpu / measurement.events),
    "process_cpu_us": ("process CPU", lambda measurement: 1e6 * measurement.process_cpu / measurement.events),
    "wal_bytes": ("WAL", lambda measurement: measurement.wal_bytes / measurement.events),
    "dead_rows": (
        "dead rows",
        lambda measurement: None if measurement.dead_rows is None else measurement.dead_rows / measurement.events,
    ),
    "memory_mb": ("memory", lambda measurement: measurement.memory_bytes / 1e6),
}


def describe_environment(bench: Bench) -> dict[str, Any]:
    """Return the hardware, software versions and server settings."""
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
            "commit": _commit(),
        },
        "settings": {"PostgreSQL": POSTGRES_SETTINGS, "Valkey": VALKEY_SETTINGS},
    }


def _commit() -> str:
    """Return the abbreviated commit of the checkout, followed by ``-dirty`` if tracked files have changed."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _valkey_version(server: dict[str, Any]) -> dict[str, str]:
    return {"Valkey": server["valkey_version"]} if "valkey_version" in server else {"Redis": server["redis_version"]}


def _processor() -> str:
    try:
        found = re.search(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        found = None
    return found[1] if found else platform.processor()


def serialize(measurement: Measurement) -> dict[str, Any]:
    """Return the fields from which the `Measurement` can be reconstructed."""
    return {each.name: getattr(measurement, each.name) for each in fields(Measurement) if each.repr}


def summary(rounds: Sequence[Sequence[Measurement]]) -> list[dict[str, Any]]:
    """Summarize each variant, in the order of the first round.

    Ratios are computed per round against the variant's baseline. Under a steady load the producer sets the rate,
    so CPU time and latency are compared instead.
    """
    names = list(dict.fromkeys(measurement.label for measurements in rounds for measurement in measurements))
    by_name = [{measurement.label: measurement for measurement in measurements} for measurements in rounds]
    return [
        _summarize_variant(name, names, [measurements for measurements in by_name if name in measurements])
        for name in names
    ]


def _summarize_variant(name: str, names: list[str], rounds: list[dict[str, Measurement]]) -> dict[str, Any]:
    measurements = [found[name] for found in rounds]
    variant: dict[str, Any] = {
        "what": name,
        "role": measurements[0].role,
        "events": max(measurement.events for measurement in measurements),
    }
    if notes := sorted({measurement.note for measurement in measurements if measurement.note}):
        variant["note"] = "; ".join(notes)
    measured = [
        (measurement, found) for measurement, found in zip(measurements, rounds, strict=True) if measurement.rate
    ]
    if not measured:
        return variant
    variant["events_per_second"] = spread([measurement.rate for measurement, _ in measured])
    pairs = [(measurement, base) for measurement, found in measured if (base := _baseline(name, names, found))]
    if pairs and variant["role"] != "alone":
        variant |= _ratios(pairs)
    for key, (_, compute) in _FIGURES.items():
        figures = [found for measurement, _ in measured if (found := compute(measurement)) is not None]
        if figures:
            variant[key] = _rounded(statistics.median(figures))
    details = [measurement.details for measurement, _ in measured]
    for key in dict.fromkeys(key for found in details for key in found):
        values = [each[key] for each in details if key in each]
        variant[key] = values[-1] if isinstance(values[-1], str) else _rounded(statistics.median(values))
    return variant


def _ratios(pairs: Sequence[tuple[Measurement, Measurement]]) -> dict[str, Any]:
    """Compare a variant with its baseline, given one pair of measurements per round."""
    first, _ = pairs[0]
    if first.details.keys() >= set(_STEADY_RATIOS.values()):
        return {
            key: spread([measurement.details[detail] / base.details[detail] for measurement, base in pairs])
            for key, detail in _STEADY_RATIOS.items()
        }
    ratios = {"ratio": spread([measurement.rate / base.rate for measurement, base in pairs])}
    if all(base.cpu for _, base in pairs):
        ratios["cpu_ratio"] = spread([(own.cpu / own.events) / (base.cpu / base.events) for own, base in pairs])
    return ratios


def _baseline(name: str, names: list[str], measurements: dict[str, Measurement]) -> Measurement | None:
    """Return the baseline of the group (``group: variant``), else the nearest preceding one, else the first."""
    bases = [
        other
        for other in names
        if other in measurements and measurements[other].role == "baseline" and measurements[other].rate
    ]
    group = [other for other in bases if other.partition(": ")[0] == name.partition(": ")[0]]
    before = [other for other in bases if names.index(other) <= names.index(name)]
    return measurements[(group or before[-1:] or bases)[0]] if bases else None


def spread(figures: Sequence[float]) -> dict[str, Any]:
    """Return the median, minimum, maximum and per-round values."""
    return {
        "median": _rounded(statistics.median(figures)),
        "min": _rounded(min(figures)),
        "max": _rounded(max(figures)),
        "rounds": [_rounded(figure) for figure in figures],
    }


def _rounded(figure: float) -> float:
    """Round to three significant digits, which exceeds the precision of the measurements."""
    rounded = float(f"{figure:.3g}")
    return int(rounded) if rounded >= 100 or rounded == int(rounded) else rounded


def write(path: Path, results: dict[str, Any]) -> None:
    """Replace the file atomically, so that an interruption preserves the previous results."""
    temporary = path.with_suffix(".part")
    temporary.write_text(json.dumps(results, indent=1) + "\n")
    temporary.replace(path)


def unsupported_ratios(results: dict[str, Any]) -> list[str]:
    """Name the variants that have a ratio from fewer than `MIN_ROUNDS` rounds."""
    return [
        f"{name}: {variant['what']}"
        for name, suite in results["suites"].items()
        for variant in suite["sides"]
        if any(len(variant[key]["rounds"]) < MIN_ROUNDS for key in ("ratio", *_STEADY_RATIOS) if key in variant)
    ]


def merge(published: dict[str, Any], results: dict[str, Any]) -> dict[str, Any]:
    """Return `published` with the suites of `results` added or replaced.

    If other suites remain, their environment is kept. A suite measured in a different environment stores its own.
    """
    environment = {key: found for key, found in results.items() if key != "suites"}
    if published["suites"].keys() <= results["suites"].keys():
        published = {**environment, "suites": {}}
    own = {} if environment.items() <= published.items() else {"environment": environment}
    suites = {
        name: {key: found for key, found in suite.items() if key != "measurements"} | own  # only for --resume
        for name, suite in results["suites"].items()
    }
    return published | {"suites": published["suites"] | suites}


def table(variants: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return a heading row and one row per variant, omitting empty columns."""
    details = [key for variant in variants for key in variant if key not in _KNOWN]
    columns: dict[str, list[str]] = {
        "": [variant["what"] for variant in variants],
        "per second": [_spread(variant.get("events_per_second")) or "-" for variant in variants],
        "ratio": [_spread(variant.get("ratio")) for variant in variants],
        **{heading: [_figure(key, variant.get(key)) for variant in variants] for key, (heading, _) in _FIGURES.items()},
        **{_heading(key): [_figure(key, variant.get(key)) for variant in variants] for key in dict.fromkeys(details)},
        "note": [variant.get("note", "") for variant in variants],
    }
    shown = {heading: cells for heading, cells in columns.items() if {*cells} - {"", "-", "0 µs", "0 B", "0 MB"}}
    return [[*shown], *(list(row) for row in zip(*shown.values(), strict=True))]


_KNOWN = {"what", "role", "events", "events_per_second", "ratio", "note", *_FIGURES}
_CAPITALIZED = {"cpu": "CPU", "redis": "Redis"}
_UNITS = {"us": "µs", "bytes": "B", "mb": "MB", "ms": "ms"}


def _spread(found: dict[str, Any] | None) -> str:
    """Format the result of `spread` as the median and the range."""
    if found is None:
        return ""
    if found["min"] == found["max"]:
        return f"{found['median']:,}"
    return f"{found['median']:,} ({found['min']:,} to {found['max']:,})"


def _figure(key: str, figure: float | str | dict[str, Any] | None) -> str:
    if isinstance(figure, dict):
        return _spread(figure)
    if figure is None or isinstance(figure, str):
        return figure or ""
    return f"{figure:,} {_UNITS.get(key.rpartition('_')[2], '')}".rstrip()


def _heading(key: str) -> str:
    """Return a column heading without the key's unit suffix."""
    name, _, unit = key.rpartition("_")
    words = (name if unit in _UNITS else key).split("_")
    return " ".join(_CAPITALIZED.get(word, word) for word in words)


def text(lines: Sequence[Sequence[str]]) -> str:
    """Format a table for the terminal."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
