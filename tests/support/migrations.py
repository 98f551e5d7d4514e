"""Schema inspection for migration tests."""

from __future__ import annotations

from typing import Any

import psycopg

NAMES = ["tenant_a", "TenantA", "tenant-a", "select", "té"]


def tables(url: str) -> dict[str, set[str]]:
    """Return all user tables and views by schema."""
    with psycopg.connect(url) as connection:
        found: dict[str, set[str]] = {}
        for name, relation in connection.execute(
            "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace "
            "WHERE relkind IN ('r', 'p', 'v') AND nspname <> 'information_schema' AND nspname NOT LIKE 'pg\\_%'"
        ):
            found.setdefault(name, set()).add(relation)
        return found


OUTBOX = {
    "outbox", "outbox_default", "outbox_batch", "outbox_stream", "outbox_epoch", "outbox_events", "outbox_group",
    "outbox_pause", "outbox_lease", "outbox_delayed", "outbox_name", "outbox_recordings", "outbox_snapshots",
    "outbox_schema_version",
}  # fmt: skip


def insert(connection: psycopg.Connection[Any], count: int) -> None:
    connection.execute(
        "INSERT INTO outbox (event_id, topic, type, data) "
        "SELECT gen_random_uuid(), 'a', 'b', '1' FROM generate_series(1, %s)", (count,)
    )  # fmt: skip
