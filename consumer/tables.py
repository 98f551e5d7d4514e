"""SQLAlchemy metadata for querying the consumer's tables, as ``migrations/consumer/schema.sql`` describes them."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import MetaData

from outbox.postgres.schema_files import read_metadata
from outbox.settings import check_schema


@lru_cache(maxsize=256)
def metadata(schema: str = "public") -> MetaData:
    """Return the consumer's tables in `schema`. For Alembic autogenerate, see `outbox.schema.include_object`.

    Raises:
        SettingsError: `schema` is invalid.
    """
    return read_metadata("consumer", check_schema(schema))
