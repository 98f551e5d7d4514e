"""SQLAlchemy metadata of the tables that ``migrations/outbox/*.sql`` describe, for the writer and for queries."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import MetaData, Table

from outbox.postgres.schema_files import read_metadata
from outbox.settings import check_schema


@lru_cache(maxsize=256)
def metadata(schema: str = "public") -> MetaData:
    """Return the MetaData of the outbox tables. For Alembic autogenerate, see `outbox.schema.include_object`.

    Raises:
        SettingsError: `schema` is not a valid name.
    """
    return read_metadata("outbox", check_schema(schema))


def outbox_table(schema: str = "public") -> Table:
    """The outbox in `schema`."""
    return metadata(schema).tables[f"{schema}.outbox"]
