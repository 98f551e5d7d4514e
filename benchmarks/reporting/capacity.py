"""Extrapolate the published costs per event to the table of benchmarks/README.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from benchmarks.reporting.manual import NOT_MEASURED

#: Events per second.
_RATE = 100_000
#: For each result's unit: the unit of the cost per event, and the factor that converts cost per second to the result.
_UNITS = {
    "cores": ("µs", 1e-6),
    "MB/s": ("B", 1e-6),
    "GB per minute": ("B", 60e-9),
    "GB per hour": ("B", 3600e-9),
}


def markdown(results: dict[str, Any]) -> Iterator[str]:
    """Yield the table."""

    def measured(suite: str, label: str) -> Any:
        return next(variant for variant in results["suites"][suite]["sides"] if variant["what"] == label)

    if not results["suites"].keys() >= {"writer", "relay", "consumer"}:
        yield NOT_MEASURED
        return
    writer = measured("writer", "psycopg: UPDATE and record")
    relay = measured("relay", "outbox relay")
    single = measured("consumer", "SQLAlchemy: `database=`")
    batch = measured("consumer", "batches: tuned, `on_batch`")
    rows = [
        ("Shards: PostgreSQL", "cores", writer["postgres_cpu_us"] + relay["postgres_cpu_us"]),
        ("Shards: WAL", "MB/s", writer["wal_bytes"] + relay["wal_bytes"]),
        ("Relays", "cores", relay["process_cpu_us"]),
        ("Redis: publishing", "cores", relay["valkey_cpu_us"]),
        ("Redis: each consumer", "cores", batch["valkey_cpu_us"]),
        ("Redis: retained entries", "GB per minute", relay["stream_bytes"]),
        ("Per-event handler: workers", "cores", single["process_cpu_us"]),
        ("Per-event handler: PostgreSQL", "cores", single["postgres_cpu_us"]),
        ("Per-event handler: WAL", "MB/s", single["wal_bytes"]),
        ("`on_batch`: workers", "cores", batch["process_cpu_us"]),
        ("`on_batch`: PostgreSQL", "cores", batch["postgres_cpu_us"]),
        ("`on_batch`: WAL", "MB/s", batch["wal_bytes"]),
        ("Ledger", "GB per hour", batch["ledger_bytes"]),
    ]
    yield f"| Resource | Per event (measured) | At {_RATE:,} per second (calculated) |\n|---|---|---|"
    for resource, unit, cost in rows:
        cost_unit, factor = _UNITS[unit]
        needed = float(f"{cost * _RATE * factor:.2g}")
        rounded_cost = float(f"{cost:.3g}")
        yield f"| {resource} ({unit}) | {rounded_cost:,g} {cost_unit} | {needed:,g} |"
