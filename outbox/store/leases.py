"""The database's side of the publisher lease (see `outbox.relay.recovery.lease`).

Invariants:

* The single row of ``outbox_lease`` is copied with the database, so it shows when a copy branched off.
* A write applies only to the instance that was read, because a pooler can switch databases between two statements.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Final

import psycopg

from outbox.errors import AlreadySealed
from outbox.store.epochs import IDENTITY, EpochQueries
from outbox.store.statements import Connection, Statements

_INSTANCE: Final = """(
    SELECT extract(epoch FROM pg_postmaster_start_time()) || ':' || oid
    FROM pg_catalog.pg_database WHERE datname = current_database()
)"""
#: A missing synchronous standby must not block a relay that has nothing to seal.
_WRITE_HERE: Final = f"WHERE {_INSTANCE} = %(instance)s AND set_config('synchronous_commit', 'local', true) IS NOT NULL"


@dataclass(frozen=True, slots=True)
class Database:
    """The identity of a database.

    Attributes:
        instance: Server start time and database OID. Differs in every copy, and after a restart.
        origin: System identifier and database OID. Shared by physical copies only.
        name: The database name, for messages.
        timeline: Increases on promotion and point-in-time restore. 0 if the server does not report it.
        standby: The server is in recovery.
        read_only: The session cannot write.
    """

    instance: str
    origin: str
    name: str
    timeline: int
    standby: bool = False
    read_only: bool = False


@dataclass(frozen=True, slots=True)
class LeaseRecord:
    """The row of ``outbox_lease``. See ``migrations/outbox/schema.sql`` for its columns."""

    instance: str = ""
    origin: str = ""
    timeline: int = 0
    stamp: int = 0
    refused_by: str | None = None
    refused_at: int | None = None
    permanent: bool = False
    conflict_ms: int = 0


class LeaseQueries:
    """Queries on ``outbox_lease``."""

    def __init__(self, statements: Statements) -> None:
        self._sql = statements
        self._constants = ("", "", 0)  # a primary's instance, and its system identifier and timeline

    def database(self, connection: Connection) -> Database:
        """Identify the database behind the connection."""
        database, _ = self._identify(connection, identity="''")
        return database

    def database_and_outbox(self, connection: Connection) -> tuple[Database, str]:
        """Return `database` and `EpochQueries.identity` in one round trip. Unlike `database`, it needs the tables."""
        return self._identify(connection, identity=IDENTITY)

    def _identify(self, connection: Connection, identity: str) -> tuple[Database, str]:
        """Return the database, and the value of the SQL expression `identity`."""
        statement = self._sql(
            f"SELECT {_INSTANCE}, current_database()::text, pg_is_in_recovery(), "
            f"current_setting('transaction_read_only')::boolean, {identity}"
        )
        while True:
            [(instance, name, standby, read_only, outbox)] = connection.execute(statement).fetchall()
            known, system, timeline = self._constants
            if standby or instance == known:
                origin = f"{system}:{instance.partition(':')[2]}"
                return Database(instance, origin, name, timeline, standby, read_only), outbox
            # The next pass confirms that a pooler has not switched servers meanwhile.
            self._constants = instance, _system_identifier(connection), EpochQueries.timeline(connection) or 0

    @staticmethod
    def may_have_another_outbox(connection: Connection, oid: str) -> bool:
        """Return whether this OID is another database on this server, or this one with outboxes in several schemas."""
        statement = """
            SELECT FROM pg_catalog.pg_database WHERE oid::text = %s AND (datname <> current_database()
                OR (SELECT count(*) FROM pg_catalog.pg_class WHERE relname = 'outbox_epoch') > 1)
        """
        return connection.execute(statement, (oid,)).rowcount > 0

    def record(self, connection: Connection) -> LeaseRecord:
        """Return the last renewal and the current refusal."""
        row = connection.execute(
            self._sql("""
            SELECT instance, origin, timeline, stamp, refused_by, refused_at, permanent, conflict_ms FROM {outbox_lease}
            """)
        ).fetchone()
        return LeaseRecord(*row or ())

    def renew(self, connection: Connection, here: Database, stamp: int) -> int:
        """Record a renewal, clear any refusal, and return the new stamp, which is at least `stamp`. Locks the row.

        Raises:
            AlreadySealed: The connection leads to another database now.
        """
        row = connection.execute(
            self._sql(f"""
            INSERT INTO {{outbox_lease}} AS l (instance, origin, timeline, stamp)
            SELECT %(instance)s, %(origin)s, %(timeline)s, %(stamp)s {_WRITE_HERE}
            ON CONFLICT (id) DO UPDATE
            SET instance = excluded.instance, origin = excluded.origin, timeline = excluded.timeline,
                stamp = greatest(l.stamp + 1, excluded.stamp),
                refused_by = NULL, refused_at = NULL, permanent = false, conflict_ms = 0
            RETURNING stamp
            """),  # noqa: S608  # interpolates a constant
            {"instance": here.instance, "origin": here.origin, "timeline": here.timeline, "stamp": stamp},
        ).fetchone()
        if row is None:
            raise AlreadySealed("the database behind the relay connection has changed")
        return int(row[0])

    def refuse(self, connection: Connection, here: Database, record: LeaseRecord) -> None:
        """Store the refusal in `record`. A permanent one from the same Redis stays permanent. Locks the row."""
        connection.execute(
            self._sql(f"""
            INSERT INTO {{outbox_lease}} AS l (refused_by, refused_at, permanent, conflict_ms)
            SELECT %(refused_by)s, %(refused_at)s, %(permanent)s, %(conflict_ms)s {_WRITE_HERE}
            ON CONFLICT (id) DO UPDATE
            SET refused_by = excluded.refused_by, refused_at = excluded.refused_at, permanent = excluded.permanent,
                conflict_ms = excluded.conflict_ms
            WHERE NOT l.permanent OR l.refused_by <> excluded.refused_by
            """),  # noqa: S608  # interpolates a constant
            asdict(record) | {"instance": here.instance},
        )


def _system_identifier(connection: Connection) -> str:
    """Return the cluster's system identifier, or an empty string on services that hide it."""
    try:
        [(identifier,)] = connection.execute("SELECT system_identifier::text FROM pg_control_system()").fetchall()
    except (
        psycopg.errors.FeatureNotSupported,
        psycopg.errors.InsufficientPrivilege,
        psycopg.errors.UndefinedFunction,
    ):
        return ""
    return str(identifier)
