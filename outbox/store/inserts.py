"""The writer's INSERT.

Invariant: outbox rows are inserted once and stay unchanged until retention removes them. There are two exceptions:
`outbox.postgres.partitions` moves rows out of the default partition, and `outbox.store.moves` replaces the transaction
IDs of another cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, LiteralString

from psycopg import sql

from outbox.postgres.schema import COLUMNS

if TYPE_CHECKING:
    import sqlalchemy


@lru_cache(maxsize=256)
def insert(schema: str, events: int) -> LiteralString:
    """Return the writer's psycopg INSERT for `events` rows of `COLUMNS`.

    Cached, because composing it takes as long as a round trip.
    """
    row = sql.SQL("({})").format(sql.SQL(", ").join([sql.Placeholder()] * len(COLUMNS)))
    statement = sql.SQL("INSERT INTO {} ({}) VALUES {}").format(
        sql.Identifier(schema, "outbox"),
        sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
        sql.SQL(", ").join([row] * events),
    )
    return statement.as_string(None)


def insert_expression(schema: str, rows: Sequence[tuple[Any, ...]]) -> sqlalchemy.Insert:
    """Return the same INSERT as a SQLAlchemy expression, for other drivers and for ``schema_translate_map``."""
    import sqlalchemy  # imported lazily: the relay imports this package and does not need SQLAlchemy

    from outbox.tables import outbox_table

    values = [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    return sqlalchemy.insert(outbox_table(schema)).inline().values(values)
