"""Public functions for engines and migrations."""

from outbox.postgres.schema import Branch, engine, include_object, migration_lock, serves, upgrade

__all__ = ["Branch", "engine", "include_object", "migration_lock", "serves", "upgrade"]
