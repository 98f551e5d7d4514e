"""Epochs, which identify the database that may publish after a failover or restore.

Invariant: epochs are only added, and opening one is idempotent, so concurrent relays agree on the newest.
"""

from __future__ import annotations

from typing import Final

import psycopg

from outbox.store.statements import Connection, Queries

#: The server's timeline, in the first 8 hexadecimal digits of the name of a WAL file.
_TIMELINE: Final = "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer"
#: See `EpochQueries.identity`.
IDENTITY: Final = """coalesce(
    (SELECT identity FROM {outbox_name}),
    (SELECT (extract(epoch FROM opened_at) * 1000000)::bigint::text FROM {outbox_epoch} ORDER BY epoch LIMIT 1),
    '')"""


class EpochQueries(Queries):
    """Queries on ``outbox_epoch``."""

    def current(self, connection: Connection) -> int:
        """The current epoch."""
        [row] = connection.execute(self._sql("SELECT max(epoch) FROM {outbox_epoch}"))
        return int(row[0] or 1)

    def identity(self, connection: Connection) -> str:
        """Return the identity stored with the outbox's name, or else the start of its first epoch in microseconds.

        It survives restores, promotions and copies, and changes when the tables are recreated.
        """
        [(identity,)] = connection.execute(self._sql(f"SELECT {IDENTITY}")).fetchall()
        return str(identity)

    def created_microseconds(self, connection: Connection) -> int:
        """Return the Unix time at which the tables were created. Every identity begins with it."""
        return int(self.identity(connection).partition("-")[0] or 0)

    def began_on(self, connection: Connection) -> int | None:
        """Return the timeline on which the current epoch began, or None if it is unknown."""
        row = connection.execute(
            self._sql("SELECT timeline FROM {outbox_epoch} ORDER BY epoch DESC LIMIT 1")
        ).fetchone()
        return row[0] if row else None

    def open(self, connection: Connection, epoch: int) -> None:
        """Open an epoch unless it already exists."""
        connection.execute(
            self._sql("INSERT INTO {outbox_epoch} (epoch, timeline) VALUES (%s, %s) ON CONFLICT (epoch) DO NOTHING"),
            (epoch, self.timeline(connection)),
        )

    def follow_timeline(self, connection: Connection) -> bool:
        """Open an epoch if the server's timeline differs from the newest epoch's. Return whether this call did.

        Raises:
            psycopg.errors.ReadOnlySqlTransaction: The server is a standby.
        """
        opened = connection.execute(
            self._sql("""
            INSERT INTO {outbox_epoch} (epoch, timeline)
            SELECT epoch + 1, %(timeline)s::integer
            FROM (SELECT epoch, timeline FROM {outbox_epoch} ORDER BY epoch DESC LIMIT 1) newest
            WHERE %(timeline)s::integer IS NOT NULL AND timeline IS DISTINCT FROM %(timeline)s::integer
            ON CONFLICT (epoch) DO NOTHING
            """),
            {"timeline": self.timeline(connection)},
        )
        return opened.rowcount > 0

    @staticmethod
    def timeline(connection: Connection) -> int | None:
        """Return the server's timeline, which changes on promotion and point-in-time restore.

        Returns None if it is not reported, as on standbys and some PostgreSQL-compatible services.
        """
        try:
            row = connection.execute(f"SELECT CASE WHEN NOT pg_is_in_recovery() THEN {_TIMELINE} END").fetchone()
        except (
            psycopg.errors.FeatureNotSupported,
            psycopg.errors.InsufficientPrivilege,
            psycopg.errors.UndefinedFunction,
            psycopg.errors.ObjectNotInPrerequisiteState,
        ):
            return None
        return row[0] if row else None
