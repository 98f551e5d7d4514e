"""A recorded table, its writes, and its comparison with a kept copy, which does not use the library's code."""

from __future__ import annotations

import random
from typing import Any, NamedTuple

import psycopg

TOPIC, TYPE = "products", "product"
#: Tally key of the final result, which must be zero.
WRONG_ROWS = "rows of the kept copy that differ"
#: So many that a later write seldom corrects a wrong row before the next comparison.
_KEYS = 1000
_BULK_KEYS = 40

_SOURCE = """
    CREATE TABLE public.products (
        id text PRIMARY KEY, name varchar(20), cents integer, inserted_at timestamptz DEFAULT clock_timestamp()
    )
"""
_RECORD = "SELECT public.outbox_record_changes('public.products', %s, %s, ARRAY['name', 'cents', 'inserted_at'])"
COPY = "CREATE TABLE public.prices (id text PRIMARY KEY, name text, cents bigint, inserted_at timestamptz)"

#: Rows are locked in key order, so that writers cannot deadlock.
_UPSERT = """
    INSERT INTO public.products SELECT id, %(name)s, %(cents)s FROM unnest(%(ids)s::text[]) id ORDER BY id
    ON CONFLICT (id) DO UPDATE SET name = excluded.name
"""
_LOCKED = "id IN (SELECT id FROM public.products WHERE id = ANY (%(ids)s) ORDER BY id FOR UPDATE)"
_UPDATE = f"UPDATE public.products SET {{cents}} = %(cents)s WHERE {_LOCKED}"  # noqa: S608
_DELETE = f"DELETE FROM public.products WHERE {_LOCKED}"  # noqa: S608


class Differences(NamedTuple):
    """The keys in which a copy differs from its source."""

    missing: list[str]
    extra: list[str]
    different: list[str]

    @property
    def total(self) -> int:
        return sum(map(len, self))

    def __str__(self) -> str:
        return ", ".join(f"{len(keys)} {kind} {keys[:5]}" for kind, keys in self._asdict().items())


def create_source(connection: psycopg.Connection[Any], prefix: str = "") -> None:
    """Record a table that has half of the writers' keys, and the keys r1 to r5, which no writer uses.

    Args:
        prefix: Begins every key, because several outboxes must not share one.
    """
    ids = [f"{prefix}p{number}" for number in range(0, _KEYS, 2)] + [f"{prefix}r{number}" for number in range(1, 6)]
    connection.execute(_SOURCE)
    connection.execute(_UPSERT, {"ids": ids, "name": "initial", "cents": 0})
    connection.execute(_RECORD, (TOPIC, TYPE))


def write(connection: psycopg.Connection[Any], rng: random.Random, prefix: str = "") -> None:
    """Insert, update or delete one row, or occasionally many, in the open transaction."""
    connection.execute("LOCK public.products IN ROW EXCLUSIVE MODE")  # keeps the columns' names until the commit
    statement = rng.choice((_UPSERT, _UPDATE, _DELETE)).format(cents=columns(connection)[2].name)
    numbers = rng.sample(range(_KEYS), _BULK_KEYS if rng.random() < 0.02 else 1)
    values = {"name": f"name {rng.randrange(1_000_000)}", "cents": rng.randrange(1_000_000)}
    connection.execute(statement, values | {"ids": [f"{prefix}p{number}" for number in numbers]})


def columns(connection: psycopg.Connection[Any]) -> list[psycopg.Column]:
    """Return the source's current columns. Faults change them, and a failover or restore can undo that."""
    return connection.execute("SELECT * FROM public.products LIMIT 0").description or []


def compare(copy: psycopg.Connection[Any], *sources: psycopg.Connection[Any]) -> Differences:
    """Compare the listed columns by position, because faults rename one and add others."""
    expected = {key: row[:3] for source in sources for key, *row in source.execute("TABLE public.products")}
    found = {key: row for key, *row in copy.execute("TABLE public.prices")}
    return Differences(
        missing=sorted(expected.keys() - found.keys()),
        extra=sorted(found.keys() - expected.keys()),
        different=sorted(key for key in expected.keys() & found.keys() if expected[key] != found[key]),
    )
