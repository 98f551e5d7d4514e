"""The consumer of the ``tables`` suite, which keeps a copy of a recorded table with batch handlers."""

from __future__ import annotations

from typing import Any

import psycopg

from consumer import Consumer, Envelope, Order

_SAVE = """
    INSERT INTO products SELECT * FROM unnest(%s::bigint[], %s::text[], %s::int[])
    ON CONFLICT (id) DO UPDATE SET name = excluded.name, cents = excluded.cents
"""

store = Consumer("store", topics=["products"], start="earliest")


@store.on_batch("product.saved", order=Order.LATEST, across_types=True, raw=True)
def save(events: list[Envelope], connection: psycopg.Connection[Any]) -> None:
    keys = [event.key for event in events]
    names = [event.payload["name"] for event in events]
    cents = [event.payload["cents"] for event in events]
    connection.execute(_SAVE, (keys, names, cents))


@store.on_batch("product.deleted", order=Order.LATEST, across_types=True, raw=True)
def delete(events: list[Envelope], connection: psycopg.Connection[Any]) -> None:
    connection.execute("DELETE FROM products WHERE id = ANY (%s::bigint[])", ([event.key for event in events],))
