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

from outbox.postgres import search_path
from outbox.postgres.schema import COLUMNS

if TYPE_CHECKING:
    import sqlalchemy

#: An event's values, in the order of `COLUMNS`.
InsertRow = tuple[Any, ...]
_EVENT_ID = COLUMNS.index("event_id")
_TYPE = COLUMNS.index("type")
_HEADERS = COLUMNS.index("headers")

#: The drivers that `insert` supports, by their names in SQLAlchemy.
DRIVERS = frozenset(["psycopg", "psycopg2", "asyncpg"])
_CASTS = {"event_id": "::text::uuid", "headers": "::text::jsonb"}


@lru_cache(maxsize=256)
def insert(schema: str | None, events: int, driver: str = "psycopg") -> LiteralString:
    """Return the INSERT for `events` rows of `COLUMNS`, with the placeholders of psycopg, psycopg2 or asyncpg.

    Cached, because composing it takes as long as a round trip.

    Args:
        schema: None if it is not stated. The INSERT then uses ``public``, and fails if the search path is ambiguous.
    """
    rows = [_placeholders(index, driver) for index in range(events)]
    if schema is None:
        rows[0][_TYPE] = search_path.guarded(rows[0][_TYPE])
    statement = sql.SQL("INSERT INTO {} ({}) VALUES {}").format(
        sql.Identifier(schema or "public", "outbox"),
        sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
        sql.SQL(", ".join(f"({', '.join(row)})" for row in rows)),
    )
    return statement.as_string(None)


def _placeholders(row_index: int, driver: str) -> list[str]:
    if driver != "asyncpg":
        return ["%s"] * len(COLUMNS)
    first = row_index * len(COLUMNS) + 1
    return [f"${number}{_CASTS.get(column, '')}" for number, column in enumerate(COLUMNS, first)]


def insert_parameters(rows: Sequence[InsertRow], driver: str = "psycopg") -> list[Any]:
    """Return the parameters of `insert`.

    psycopg2 and asyncpg receive IDs and headers as text, so the application's adapters and codecs do not affect them.
    """
    parameters: list[Any] = []
    for row in rows:
        values = list(row)
        headers = row[_HEADERS]
        if driver == "psycopg":
            if headers:
                values[_HEADERS] = Jsonb(headers)
        else:
            values[_EVENT_ID] = str(row[_EVENT_ID])
            if headers:
                values[_HEADERS] = json.dumps(headers)
        parameters += values
    return parameters


def insert_expression(schema: str | None, rows: Sequence[InsertRow]) -> sqlalchemy.Insert:
    """Return the same INSERT as a SQLAlchemy expression, for other drivers and for ``schema_translate_map``."""
    import sqlalchemy  # imported lazily: only callers that use SQLAlchemy need it

    from outbox.tables import outbox_table

    values = [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    if schema is None:
        guarded_type = sqlalchemy.text(search_path.guarded(":first_type"))
        values[0]["type"] = guarded_type.bindparams(first_type=values[0]["type"])
    return sqlalchemy.insert(outbox_table(schema or "public")).inline().values(values)
