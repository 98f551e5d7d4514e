"""The writer's INSERT. It is outside `outbox.store`, whose import loads the relay's queries and redis-py.

Invariant: outbox rows are inserted once and stay unchanged until retention removes them. There are two exceptions:
`outbox.postgres.partitions` moves rows out of the default partition, and `outbox.store.moves` replaces the transaction
IDs of another cluster.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, LiteralString

from psycopg import sql
from psycopg.types.json import Jsonb

from outbox.postgres import search_path
from outbox.postgres.schema import COLUMNS

if TYPE_CHECKING:
    import sqlalchemy

#: An event's values, in the order of `COLUMNS`. A delayed event's are followed by its due time.
InsertRow = tuple[Any, ...]
_EVENT_ID = COLUMNS.index("event_id")
_TYPE = COLUMNS.index("type")
_HEADERS = COLUMNS.index("headers")
_DELAYED_COLUMNS = (*COLUMNS, "due_at")

#: The drivers that `insert` supports, by their names in SQLAlchemy.
DRIVERS = frozenset(["psycopg", "psycopg2", "asyncpg"])
_CASTS = {"event_id": "::text::uuid", "headers": "::text::jsonb"}


def insert(schema: str | None, rows: Sequence[InsertRow], driver: str) -> tuple[LiteralString, tuple[Any, ...]]:
    """Return one statement that records the rows, and its parameters, for psycopg, psycopg2 or asyncpg.

    Args:
        schema: None if it is not stated. The INSERT then uses ``public``, and fails if the search path is ambiguous.
    """
    delayed, immediate = _split(rows)
    statement = _statement(schema, len(delayed), len(immediate), driver)
    return statement, _parameters(delayed + immediate, driver)


def _split(rows: Sequence[InsertRow]) -> tuple[list[InsertRow], list[InsertRow]]:
    """Return the rows of the delayed events, and the others."""
    delayed = []
    immediate = []
    for row in rows:
        if len(row) == len(COLUMNS):
            immediate.append(row)
        else:
            delayed.append(row)
    return delayed, immediate


@lru_cache(maxsize=256)
def _statement(schema: str | None, delayed: int, immediate: int, driver: str) -> LiteralString:
    """Cached, because composing it takes as long as a round trip."""
    numbers = count(1)
    delayed_rows = [_placeholders(_DELAYED_COLUMNS, numbers, driver) for _ in range(delayed)]
    rows = [_placeholders(COLUMNS, numbers, driver) for _ in range(immediate)]
    if schema is None:
        first = (delayed_rows or rows)[0]
        first[_TYPE] = search_path.guarded(first[_TYPE])
    if not delayed:
        return _insert_into(schema, "outbox", COLUMNS, rows)
    # A producer's retry repeats the ID. Naming the conflicting columns would require the SELECT privilege.
    waiting = _insert_into(schema, "outbox_delayed", _DELAYED_COLUMNS, delayed_rows) + " ON CONFLICT DO NOTHING"
    if not immediate:
        return waiting
    return f"WITH delayed AS ({waiting}) {_insert_into(schema, 'outbox', COLUMNS, rows)}"


def _insert_into(schema: str | None, table: str, columns: Sequence[str], rows: list[list[str]]) -> LiteralString:
    statement = sql.SQL("INSERT INTO {} ({}) VALUES {}").format(
        sql.Identifier(schema or "public", table),
        sql.SQL(", ").join(map(sql.Identifier, columns)),
        sql.SQL(", ".join(f"({', '.join(row)})" for row in rows)),
    )
    return statement.as_string(None)


def _placeholders(columns: Sequence[str], numbers: Iterator[int], driver: str) -> list[str]:
    if driver != "asyncpg":
        return ["%s"] * len(columns)
    return [f"${next(numbers)}{_CASTS.get(column, '')}" for column in columns]


def _parameters(rows: Sequence[InsertRow], driver: str) -> tuple[Any, ...]:
    """psycopg2 and asyncpg receive IDs and headers as text, so the application's adapters and codecs do not apply."""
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
    return tuple(parameters)


def insert_expression(schema: str | None, rows: Sequence[InsertRow]) -> sqlalchemy.Insert:
    """Return the same statement as a SQLAlchemy expression, for other drivers and for ``schema_translate_map``."""
    # Imported lazily: only callers that use SQLAlchemy need it.
    import sqlalchemy
    from sqlalchemy.dialects import postgresql

    from outbox.tables import outbox_table

    outbox = outbox_table(schema or "public")
    delayed_table = outbox.metadata.tables[f"{outbox.schema}.outbox_delayed"]
    delayed, immediate = _split(rows)
    delayed_values = [_anonymous_parameters(delayed_table, row) for row in delayed]
    values = [dict(zip(COLUMNS, row, strict=True)) for row in immediate]
    if schema is None:
        first = (delayed_values or values)[0]
        guarded_type = sqlalchemy.text(search_path.guarded(":first_type"))
        first["type"] = guarded_type.bindparams(first_type=(delayed or immediate)[0][_TYPE])
    if not delayed:
        return sqlalchemy.insert(outbox).inline().values(values)
    waiting = postgresql.insert(delayed_table).inline().values(delayed_values).on_conflict_do_nothing()
    if not immediate:
        return waiting
    return sqlalchemy.insert(outbox).inline().values(values).add_cte(waiting.cte("delayed"))


def _anonymous_parameters(table: sqlalchemy.Table, row: InsertRow) -> dict[str, Any]:
    """Bind a delayed row. SQLAlchemy 2.0.30 would give a CTE's parameters the same names as the outer INSERT's."""
    from sqlalchemy import literal

    values = zip(_DELAYED_COLUMNS, row, strict=True)
    return {column: literal(value, table.c[column].type) for column, value in values}
