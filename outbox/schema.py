"""The filter that hides the library's objects from Alembic's autogenerate."""

from outbox.postgres.schema import include_object

__all__ = ["include_object"]
