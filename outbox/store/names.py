"""The outbox's name. Invariant: it is stored once and never changed."""

from __future__ import annotations

from outbox.errors import SettingsError
from outbox.store.statements import Connection, Queries
from outbox.transport.naming import Namespace


class NameQueries(Queries):
    """Queries on ``outbox_name``."""

    def namespace(self, connection: Connection, expected: str | None = None) -> Namespace:
        """Return the stored name, or the unnamed outbox's namespace if there is none.

        Args:
            expected: The value of ``OUTBOX_NAME``.

        Raises:
            SettingsError: Another name is stored.
        """
        row = connection.execute(self._sql("SELECT name, unnamed_topics FROM {outbox_name}")).fetchone()
        if row is None:
            return Namespace()
        name, unnamed_topics = row
        if expected not in (None, name):
            raise SettingsError(
                f"OUTBOX_NAME is {expected!r}, but the outbox in this database is named {name!r}, and its consumers "
                f"know it by that name. Set OUTBOX_NAME={name}, or check DATABASE_URL"
            )
        return Namespace(name, frozenset(unnamed_topics))

    def save(self, connection: Connection, namespace: Namespace, identity: str) -> None:
        """Store a name, unless one is stored."""
        connection.execute(
            self._sql("""
            INSERT INTO {outbox_name} (name, unnamed_topics, identity) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING
            """),
            (namespace.outbox, sorted(namespace.unnamed_topics), identity),
        )
