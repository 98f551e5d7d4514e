"""The baseline of the ``relay`` suite."""

from __future__ import annotations

from typing import Any

import psycopg
import redis

STREAM = "baseline"
CREATE_TABLE = """
    CREATE TABLE baseline_outbox (
        position bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_id uuid NOT NULL, topic text NOT NULL,
        type text NOT NULL, key text, version bigint, data bytea NOT NULL, published_at timestamptz);
    CREATE INDEX ON baseline_outbox (position) WHERE published_at IS NULL;
"""


def drain(connection: psycopg.Connection[Any], client: redis.Redis) -> int:
    """Publish all unpublished rows, and return their number."""
    published = 0
    while True:
        rows = connection.execute(
            "SELECT position, event_id::text, type, key, version, data FROM baseline_outbox "
            "WHERE published_at IS NULL ORDER BY position LIMIT 1000 FOR UPDATE SKIP LOCKED",
            binary=True,
        ).fetchall()
        if not rows:
            return published
        with client.pipeline(transaction=False) as pipeline:
            for _, event_id, kind, key, version, data in rows:
                pipeline.xadd(STREAM, {"id": event_id, "type": kind, "subject": key, "version": version, "data": data})
            pipeline.execute()
        connection.execute(
            "UPDATE baseline_outbox SET published_at = now() WHERE position = ANY (%s)", ([r[0] for r in rows],)
        )
        connection.commit()
        published += len(rows)
