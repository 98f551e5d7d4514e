"""Public functions for engines and migrations."""

from outbox.postgres.connections import engine
from outbox.postgres.schema import Branch, include_object, migration_lock, upgrade

__all__ = ["Branch", "engine", "include_object", "migration_lock", "upgrade"]
