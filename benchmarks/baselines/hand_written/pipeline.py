"""The usual hand-written outbox, which is the baseline of the ``steady`` suite.

A trigger notifies the relay, which locks unpublished rows, adds them to a stream and marks them. The consumer inserts a
ledger row in the handler's transaction, and acknowledges each event. Neither has retries, cleanup or monitoring.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from typing import Any

import psycopg
import redis
from sqlalchemy import text

from benchmarks.workload import cli, service, wallet

_DATABASE = os.environ["DATABASE_URL"]
_REDIS = os.environ["REDIS_URL"]
_STREAM = "payments"
_GROUP = "wallet"
_TABLES = """
    CREATE TABLE outbox (position bigserial PRIMARY KEY, id uuid, payload jsonb, published_at timestamptz);
    CREATE INDEX ON outbox (position) WHERE published_at IS NULL;
    CREATE TABLE ledger (consumer text, id uuid, at timestamptz DEFAULT now(), PRIMARY KEY (consumer, id));
    CREATE FUNCTION wake() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY outbox; RETURN NULL; END';
    CREATE TRIGGER wake AFTER INSERT ON outbox EXECUTE FUNCTION wake();
"""
_RECORD = "INSERT INTO outbox (id, payload) VALUES (%s, %s)"
_UNPUBLISHED = """
    SELECT position, id::text, payload::text FROM outbox WHERE published_at IS NULL
    ORDER BY position LIMIT 1000 FOR UPDATE SKIP LOCKED
"""
_MARK = "UPDATE outbox SET published_at = now() WHERE position = ANY (%s)"
_CLAIM = text("INSERT INTO ledger VALUES ('wallet', :id) ON CONFLICT DO NOTHING")


def setup() -> None:
    with psycopg.connect(_DATABASE) as connection:
        connection.execute(_TABLES)
        wallet.reset_wallets(connection)
    redis.Redis.from_url(_REDIS).xgroup_create(_STREAM, _GROUP, "0", mkstream=True)


def record(chunks: Iterable[list[cli.Event]], before_commit: Callable[[], None]) -> None:
    with psycopg.connect(_DATABASE) as connection:
        for events in chunks:
            with connection.transaction():
                for event in events:
                    connection.execute(_RECORD, (event.id, json.dumps({"wallet": event.wallet, **event.payload})))
                before_commit()


def relay() -> None:
    client = redis.Redis.from_url(_REDIS)
    connection = psycopg.connect(_DATABASE)
    listener = psycopg.connect(_DATABASE, autocommit=True)
    listener.execute("LISTEN outbox")
    while True:
        rows = connection.execute(_UNPUBLISHED).fetchall()
        if rows:
            pipeline = client.pipeline(transaction=False)
            for _, event_id, payload in rows:
                pipeline.xadd(_STREAM, {"id": event_id, "payload": payload})
            pipeline.execute()
            connection.execute(_MARK, ([position for position, _, _ in rows],))
        connection.commit()
        list(listener.notifies(timeout=1, stop_after=1))


def consume() -> None:
    client = redis.Redis.from_url(_REDIS, decode_responses=True, protocol=2)
    while True:
        reply: Any = client.xreadgroup(_GROUP, "one", {_STREAM: ">"}, count=100, block=1000)
        for _, entries in reply or []:
            for receipt, fields in entries:
                _apply(fields["id"], json.loads(fields["payload"]))
                client.xack(_STREAM, _GROUP, receipt)


def _apply(event_id: str, payload: dict[str, Any]) -> None:
    with service.SessionLocal.begin() as session:
        claim: Any = session.execute(_CLAIM, {"id": event_id})
        if claim.rowcount:
            service.credit(session, payload["wallet"], payload["amount"])


if __name__ == "__main__":
    cli.main(setup=setup, record=record, relay=relay, consume=consume)
