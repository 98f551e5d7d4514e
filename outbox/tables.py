"""SQLAlchemy metadata of the tables that ``migrations/outbox/*.sql`` describe, for the writer and for queries."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import MetaData, Table

from outbox.postgres.schema_files import read_metadata
from outbox.settings.application import configured_schema

_read_metadata = lru_cache(maxsize=256)(read_metadata)


def metadata(schema: str | None = None) -> MetaData:
    """Return the MetaData of the outbox tables. For Alembic autogenerate, see `outbox.schema.include_object`.

    Args:
        schema: Defaults to ``OUTBOX_SCHEMA``, else ``public``.

    Raises:
        SettingsError: `schema` is not a valid name.
    """
    return _read_metadata("outbox", configured_schema("OUTBOX_SCHEMA", schema))


def outbox_table(schema: str | None = None) -> Table:
    """The outbox in `schema`, which has the default of `metadata`."""
    schema = configured_schema("OUTBOX_SCHEMA", schema)
    return metadata(schema).tables[f"{schema}.outbox"]
