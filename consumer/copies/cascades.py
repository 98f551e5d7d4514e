"""Refuse a copy whose deletions would delete or change rows of a table that is not a copy.

The producer can delete and insert every row, as in a reload. That restores the copies, but nothing else.
"""

# ruff: noqa: S608 - names and values are quoted

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from consumer.copies.statements import identifier, ledger_schemas, literal, query
from consumer.ledger.statements import Connection
from outbox.errors import SettingsError

#: As in `Layout.name`.
_NAME: Final = "relnamespace::regnamespace::text || '.' || quote_ident(relname)"

#: A foreign key's action is a trigger on the referenced table, or on each of its partitions. Unlike pg_constraint,
#: pg_trigger has an index on that table. SET NULL and SET DEFAULT delete no row, so they end a chain.
_CASCADES: Final = """(
    WITH RECURSIVE reached (relation, is_referring, is_deleted) AS (
        SELECT {oid}::oid, false, true
        UNION
        SELECT step.* FROM reached, LATERAL (
            SELECT inhrelid, false, true FROM pg_catalog.pg_inherits WHERE inhparent = relation
            UNION ALL
            SELECT tgconstrrelid, true, tgfoid = 'pg_catalog."RI_FKey_cascade_del"'::regproc
            FROM pg_catalog.pg_trigger WHERE tgrelid = relation AND tgfoid IN (
                'pg_catalog."RI_FKey_cascade_del"'::regproc,
                'pg_catalog."RI_FKey_setnull_del"'::regproc,
                'pg_catalog."RI_FKey_setdefault_del"'::regproc)
        ) step WHERE reached.is_deleted
    )
    SELECT json_agg(ARRAY(SELECT {name} FROM pg_catalog.pg_class WHERE oid = ANY (lineage) ORDER BY oid <> relation))
    FROM reached, array_prepend(relation, ARRAY(SELECT relid::oid FROM pg_partition_ancestors(relation))) AS lineage
    WHERE is_referring AND NOT lineage && array_remove(ARRAY[{copies}]::oid[], NULL))::text"""


def cascades_of(oid: int, copies: Sequence[str]) -> str:
    """Return a subquery for `refuse_cascades`. It takes no lock.

    Args:
        copies: Tables to omit, with names as in `KeptCopy.table`.
    """
    known = [f"{oid}::oid", *(f"to_regclass({literal(table)})::oid" for table in copies)]
    return _CASCADES.format(oid=oid, name=_NAME, copies=", ".join(known))


def refuse_cascades(connection: Connection, table: str, cascades: str | None, copies: Collection[str] = ()) -> None:
    """Raise SettingsError unless each table in a result of `cascades_of` is a copy, or a partition of one.

    Args:
        copies: The `Layout.name` of copies that ``consumer_copies`` may not list yet.
    """
    lineages = msgspec.json.decode(cascades or "[]", type=list[list[str]])
    lineages = [names for names in lineages if not any(name in copies for name in names)]
    if not lineages:
        return
    kept = _kept_tables(connection)
    others = sorted({names[0] for names in lineages if kept.isdisjoint(names)})
    if others:
        raise SettingsError(
            f"deleting from table {table} would also delete or change rows of {', '.join(others)}, through a foreign "
            "key with an ON DELETE action, so a reload of the source would lose that data; drop the foreign key. If "
            "another consumer keeps a copy in that table, start that consumer first"
        )


def check_cascades(connection: Connection, oid: int, table: str, copies: Collection[str]) -> None:
    """Like `refuse_cascades`, on a connection that may lack the application's search path and privileges."""
    [(cascades,)] = query(connection, f"SELECT {cascades_of(oid, ())}")
    refuse_cascades(connection, table, cascades, copies)


def _kept_tables(connection: Connection) -> set[str]:
    """Return the copies of all consumers. Scans ``consumer_copies`` in each schema that the role can read."""
    tables: set[str] = set()
    for schema in ledger_schemas(connection):
        rows = query(connection, f"SELECT fit ->> 'table' FROM {identifier(schema, 'consumer_copies')}")
        tables.update(table for (table,) in rows)
    return tables
