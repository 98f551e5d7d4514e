"""SQLAlchemy metadata for querying the consumer's tables, as ``migrations/consumer/schema.sql`` describes them."""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import MetaData

from outbox.postgres.schema_files import read_metadata
from outbox.settings.application import configured_schema

_read_metadata = lru_cache(maxsize=256)(read_metadata)


def metadata(schema: str | None = None) -> MetaData:
    """Return the consumer's tables in `schema`. For Alembic autogenerate, see `outbox.schema.include_object`.

    Args:
        schema: Defaults to ``CONSUMER_SCHEMA``, else ``public``.

    Raises:
        SettingsError: `schema` is invalid.
    """
    return _read_metadata("consumer", configured_schema("CONSUMER_SCHEMA", schema))
