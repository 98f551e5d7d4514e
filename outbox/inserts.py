"""The writer's INSERT. It is outside `outbox.store`, whose import loads the relay's queries and redis-py.

Invariant: outbox rows are inserted once and stay unchanged until retention removes them. There are two exceptions:
`outbox.postgres.partitions` moves rows out of the default partition, and `outbox.store.moves` replaces the transaction
IDs of another cluster.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, LiteralString

from psycopg import sql
from psycopg.types.json import Jsonb

from outbox.postgres.schema import COLUMNS

if TYPE_CHECKING:
    import sqlalchemy

#: The drivers that `insert` supports, by their names in SQLAlchemy.
DRIVERS = frozenset(["psycopg", "psycopg2", "asyncpg"])
_CASTS = {"event_id": "::text::uuid", "headers": "::text::jsonb"}


@lru_cache(maxsize=256)
def insert(schema: str, events: int, driver: str = "psycopg") -> LiteralString:
    """Return the INSERT for `events` rows of `COLUMNS`, with the placeholders of psycopg, psycopg2 or asyncpg.

    Cached, because composing it takes as long as a round trip.
    """
    values = ["%s"] * (events * len(COLUMNS))
    if driver == "asyncpg":
        values = [f"${n + 1}{_CASTS.get(COLUMNS[n % len(COLUMNS)], '')}" for n in range(len(values))]
    rows = (", ".join(values[at : at + len(COLUMNS)]) for at in range(0, len(values), len(COLUMNS)))
    statement = sql.SQL("INSERT INTO {} ({}) VALUES {}").format(
        sql.Identifier(schema, "outbox"),
        sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
        sql.SQL(", ".join(f"({row})" for row in rows)),
    )
    return statement.as_string(None)


def insert_parameters(rows: Sequence[tuple[Any, ...]], driver: str = "psycopg") -> list[Any]:
    """Return the parameters of `insert`.

    psycopg2 and asyncpg receive IDs and headers as text, so the application's adapters and codecs do not affect them.
    """
    parameters: list[Any] = []
    for row in rows:
        parameters += row
        if driver != "psycopg":
            parameters[-len(row)] = str(row[0])
        if headers := row[-1]:
            parameters[-1] = Jsonb(headers) if driver == "psycopg" else json.dumps(headers)
    return parameters


def insert_expression(schema: str, rows: Sequence[tuple[Any, ...]]) -> sqlalchemy.Insert:
    """Return the same INSERT as a SQLAlchemy expression, for other drivers and for ``schema_translate_map``."""
    import sqlalchemy  # imported lazily: only callers that use SQLAlchemy need it

    from outbox.tables import outbox_table

    values = [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    return sqlalchemy.insert(outbox_table(schema)).inline().values(values)
