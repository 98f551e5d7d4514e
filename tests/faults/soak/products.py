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

#: Half of the keys exist before the recording. No writer changes the rows whose keys begin with "r".
SOURCE = f"""
    CREATE TABLE public.products (
        id text PRIMARY KEY, name varchar(20), cents integer, inserted_at timestamptz DEFAULT clock_timestamp()
    );
    INSERT INTO public.products SELECT 'p' || i, 'initial', i FROM generate_series(0, {_KEYS - 1}, 2) i;
    INSERT INTO public.products SELECT 'r' || i, 'reserved', i FROM generate_series(1, 5) i;
    SELECT public.outbox_record_changes('public.products', '{TOPIC}', '{TYPE}', ARRAY['name', 'cents', 'inserted_at'])
"""  # noqa: S608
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


def write(connection: psycopg.Connection[Any], rng: random.Random) -> None:
    """Insert, update or delete one row, or occasionally many, in the open transaction."""
    connection.execute("LOCK public.products IN ROW EXCLUSIVE MODE")  # keeps the columns' names until the commit
    statement = rng.choice((_UPSERT, _UPDATE, _DELETE)).format(cents=columns(connection)[2].name)
    numbers = rng.sample(range(_KEYS), _BULK_KEYS if rng.random() < 0.02 else 1)
    values = {"name": f"name {rng.randrange(1_000_000)}", "cents": rng.randrange(1_000_000)}
    connection.execute(statement, values | {"ids": [f"p{number}" for number in numbers]})


def columns(connection: psycopg.Connection[Any]) -> list[psycopg.Column]:
    """Return the source's current columns. Faults change them, and a failover or restore can undo that."""
    return connection.execute("SELECT * FROM public.products LIMIT 0").description or []


def compare(source: psycopg.Connection[Any], copy: psycopg.Connection[Any]) -> Differences:
    """Compare the listed columns by position, because faults rename one and add others."""
    expected = {key: row[:3] for key, *row in source.execute("TABLE public.products")}
    found = {key: row for key, *row in copy.execute("TABLE public.prices")}
    return Differences(
        missing=sorted(expected.keys() - found.keys()),
        extra=sorted(found.keys() - expected.keys()),
        different=sorted(key for key in expected.keys() & found.keys() if expected[key] != found[key]),
    )
