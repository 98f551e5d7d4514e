"""SQL that reads or changes the state of a database session or its transaction.

Invariant: no change outlives the transaction, because a pooler may give the session to another client.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple, cast

from consumer.ledger.statements import Connection, execute, milliseconds
from outbox.postgres.schema import CURRENT_SCHEMA

#: The settings that handlers inherit from the application's engine.
_INHERITED = ("transaction_isolation", "search_path", "TimeZone", "statement_timeout", "lock_timeout")
#: About the largest timeout that PostgreSQL accepts.
_MAX_TIMEOUT_SECONDS = 2_000_000
#: Identifies the running server and the database.
_IDENTITY = "extract(epoch FROM pg_postmaster_start_time()) || ' ' || current_database()"
#: The same as a query. It returns no row on a standby, which cannot write, and keeps its identity when it is promoted.
IDENTIFY_PRIMARY = f"SELECT {_IDENTITY} WHERE NOT pg_is_in_recovery()"
#: Identifies the open transaction without assigning it an ID. Unlike a local setting, it survives RESET ALL.
IDENTIFY_TRANSACTION = "SELECT pg_backend_pid() || ' ' || extract(epoch FROM transaction_timestamp())"


@contextmanager
def read_committed(connection: Connection) -> Iterator[None]:
    """Run a READ COMMITTED transaction, whatever the default: a statement sees the commits it waited for."""
    with connection.transaction():
        execute(connection, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield


@contextmanager
def read_only_snapshot(connection: Connection) -> Iterator[None]:
    """Run a read-only transaction whose statements all see one snapshot."""
    with connection.transaction():
        execute(connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        yield


def inherited_settings(cursor: Any) -> dict[str, str]:
    """Return the settings that handlers inherit, by name, and close the cursor.

    Args:
        cursor: A DB-API cursor that returns tuples. The application's engine may use any driver.
    """
    with closing(cursor):
        cursor.execute("SELECT " + ", ".join(f"current_setting('{name}')" for name in _INHERITED))
        return dict(zip(_INHERITED, cursor.fetchone(), strict=True))


def transaction_tag(connection: Connection) -> bytes | None:
    """Return the last reported application_name, without a round trip.

    PostgreSQL reports every change, including the reset when a tagged transaction ends.
    """
    if connection.closed:
        return None
    return connection.pgconn.parameter_status(b"application_name")


def set_local(connection: Connection, **settings: str) -> None:
    """Change settings until the transaction ends."""
    query = "SELECT set_config(name, value, true) FROM unnest(%s::text[], %s::text[]) AS s (name, value)"
    execute(connection, query, (list(settings), list(settings.values())))


def identify_transaction(connection: Connection) -> str:
    [(identity,)] = execute(connection, IDENTIFY_TRANSACTION)
    return str(identity)


def limit_statements(seconds: float) -> str:
    """Return SQL that sets statement_timeout for the transaction, unless the application has a shorter one."""
    limit = f"'{milliseconds(min(seconds, _MAX_TIMEOUT_SECONDS))}ms'"
    return f"""
        SELECT set_config('statement_timeout', {limit}, true)
        WHERE current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND {limit}
    """


def identify(connection: Connection) -> tuple[str, str]:
    """Return a value that identifies the running server and the database, and the connection's search path."""
    with connection.transaction():
        [(identity, search_path)] = execute(connection, f"SELECT {_IDENTITY}, current_setting('search_path')")
    return identity, search_path


class Description(NamedTuple):
    """A connection's database: the first value of `identify`, its address for messages, and the current role."""

    identity: str
    address: str
    role: str


def describe(connection: Connection) -> Description:
    address = "format('%I on port %s', current_database(), current_setting('port'))"
    [row] = execute(connection, f"SELECT {_IDENTITY}, {address}, current_user::text")
    return Description(*row)


def current_schema(connection: Connection) -> str | None:
    """Return the schema that the connection's search path selects, if any."""
    [(name,)] = execute(connection, CURRENT_SCHEMA)
    return cast("str | None", name)
