"""Three INCORRECT consumers without a ledger, written with plain redis-py and psycopg. Do not copy them.

``python -m examples.wallet.naive simple|dedup-valkey|natural c1|c2`` reads the stream until SIGTERM. Process c1
simulates a crash with `os._exit`, and c2 claims its pending delivery.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import psycopg
import redis

CLAIM_IDLE_MS = 1000  #: idle time after which another process may claim a delivery
KILLED = 137  #: the exit status that a shell reports for SIGKILL

Crash = Callable[[], None]
Handler = Callable[[str, Any, psycopg.Connection[Any], "redis.Redis", Crash], None]


def simple(event_id: str, payment: Any, database: psycopg.Connection[Any], valkey: redis.Redis, crash: Crash) -> None:
    """WRONG: credits every delivery, including duplicates."""
    with database.transaction():
        database.execute(
            "UPDATE wallet SET balance_halala = balance_halala + %s WHERE id = %s",
            (payment["amount_halala"], payment["wallet"]),
        )
    if payment["number"] == 3:
        crash()  # committed but unacknowledged, so it will be redelivered


def dedup_valkey(
    event_id: str, payment: Any, database: psycopg.Connection[Any], valkey: redis.Redis, crash: Crash
) -> None:
    """WRONG: marks the event in Valkey, then credits it in PostgreSQL. The two writes are not atomic."""
    if not valkey.set(f"{_prefix()}seen:{event_id}", 1, nx=True, ex=86_400):
        return  # marked, but not necessarily credited
    if payment["number"] == 3:
        crash()  # marked but not credited, so the payment is lost
    with database.transaction():
        database.execute(
            "UPDATE wallet SET balance_halala = balance_halala + %s WHERE id = %s",
            (payment["amount_halala"], payment["wallet"]),
        )


def natural(event_id: str, order: Any, database: psycopg.Connection[Any], valkey: redis.Redis, crash: Crash) -> None:
    """PARTLY WRONG: the first statement is idempotent, but the second is not."""
    with database.transaction():
        shipped = database.execute(
            "UPDATE orders SET status = 'shipped' WHERE id = %s AND status = 'paid'", (order["order"],)
        )
        stock = database.execute(
            "UPDATE stock SET quantity = quantity - 1 WHERE item = %s RETURNING quantity", (order["item"],)
        ).fetchone()
    assert stock is not None
    print(json.dumps({"shipped_rows": shipped.rowcount, "stock": stock[0]}), flush=True)
    crash()  # committed but unacknowledged, so it will be redelivered


#: The tables of `natural`.
ORDERS = """
CREATE TABLE orders (id text PRIMARY KEY, status text NOT NULL);
CREATE TABLE stock (item text PRIMARY KEY, quantity integer NOT NULL);
INSERT INTO orders VALUES ('o1', 'paid');
INSERT INTO stock VALUES ('book', 10);
"""

HANDLERS: dict[str, Handler] = {"simple": simple, "dedup-valkey": dedup_valkey, "natural": natural}


def consume(group: str, name: str) -> None:
    """Handle and acknowledge deliveries, claiming abandoned ones before reading new ones."""
    valkey = redis.Redis.from_url(os.environ["REDIS_URL"])
    stream = _prefix() + "{payments}"
    with suppress(redis.ResponseError):  # the group already exists
        valkey.xgroup_create(stream, group, id="0", mkstream=True)

    def crash() -> None:
        if name == "c1":
            os._exit(KILLED)

    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as database:
        for receipt, fields in _deliveries(valkey, stream, group, name):
            HANDLERS[group](fields[b"id"].decode(), json.loads(fields[b"data"]), database, valkey, crash)
            valkey.xack(stream, group, receipt)


def _deliveries(valkey: Any, stream: str, group: str, name: str) -> Iterator[tuple[bytes, dict[bytes, bytes]]]:
    while True:
        claimed = valkey.xautoclaim(stream, group, name, min_idle_time=CLAIM_IDLE_MS, count=1)[1]
        if claimed:
            yield claimed[0]
            continue
        for _, entries in valkey.xreadgroup(group, name, {stream: ">"}, count=1, block=100):
            yield from entries


def _prefix() -> str:
    return os.environ["OUTBOX_KEY_PREFIX"]


if __name__ == "__main__":
    consume(sys.argv[1], sys.argv[2])
