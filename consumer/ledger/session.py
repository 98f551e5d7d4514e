"""SQL that reads or changes the state of a database session or its transaction.

Invariant: no change outlives the transaction, because a pooler may give the session to another client.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, cast

from consumer.ledger.statements import Connection, execute, milliseconds
from outbox.postgres.search_path import CURRENT_SCHEMA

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


def transaction_tag(connection: Connection) -> bytes | None:
    """Return the last reported application_name, without a round trip.

    PostgreSQL reports every change, including the reset when a tagged transaction ends.
    """
    if connection.closed:
        return None
    return connection.pgconn.parameter_status(b"application_name")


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


class Description(NamedTuple):
    """A connection's database: its identity on the running server, its address for messages, and the current role."""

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
