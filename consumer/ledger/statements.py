"""Composition and execution of the ledger's statements.

Invariants:

* Table names are schema-qualified, so a handler's search_path cannot redirect a statement.
* A statement fails if row-level security can hide rows from it (see `outbox.postgres.row_security`).
* A payload is not in the text of the statement that stores it, which PostgreSQL logs if the statement fails.
* Lock waits are bounded, because the holder may be frozen; a timeout raises ``LockNotAvailable``. This limit does not
  apply to handlers' statements or to COMMIT.
* A statement that runs for each event should not need current statistics. The planner expects at most one row for a
  consumer that ANALYZE has not seen, so a scan of all its rows appears as cheap as a lookup. Such a statement therefore
  finds several rows by an upsert or by one subquery per row, never by a join or ``= ANY`` on part of a key. If several
  indexes begin with ``consumer``, it compares that column with ``{opaque_consumer}``. That cannot help while the
  statistics describe an almost empty table, which autovacuum corrects after 50 changed rows.
* A prepared plan can scan a table that was small. A statement that looks up each event of a batch is therefore not
  prepared, or runs with ``enable_seqscan`` off.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final

import msgspec
import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from consumer.ledger.bound_values import bound
from outbox.postgres import row_security
from outbox.postgres.isolation import READ_COMMITTED, ReadCommittedCursor

Connection = psycopg.Connection[Any]

#: Default lock timeout.
LOCK_TIMEOUT_SECONDS = 2.0
#: The name of the parameter that carries events' payloads or a task's return value, as text or as a list of bytes.
PAYLOAD: Final = "payload"
#: The result of a batch's write. It has the IDs only if some are missing: transferring them costs as much as the write.
COUNT_AND_IDS = "count(event_id), CASE WHEN count(event_id) < %(batch_size)s THEN array_agg(event_id)::text[] END"
#: Hides the consumer's name from the planner, which then expects as many rows as for an average consumer.
_OPAQUE_CONSUMER = sql.SQL("(SELECT %(consumer)s::text)")
_PLACEHOLDER = re.compile(r"%(?:\(([^)]+)\))?(.?)")
_PLAIN_TEXT = re.compile(r"[\w *./:+-]*", re.ASCII)
TABLES = (
    "processed_messages",
    "entity_versions",
    "message_failures",
    "dead_letters",
    "failure_history",
    "consumer_retention",
    "consumer_checkpoints",
    "consumer_positions",
    "consumer_gaps",
    "consumer_pauses",
    "consumer_key_backlog",
    "consumer_workers",
    "consumer_lanes",
    "consumer_outboxes",
    "consumer_schedules",
    "consumer_unique_calls",
    "consumer_copies",
)


class ApplicationConnection:
    """Takes the place of a `Connection` in the statements of a handler's transaction, on any driver.

    Values are sent as literals, because the drivers disagree on placeholders and types. The exceptions are those that
    a statement for `execute` marks as `bound`. Results are lists of rows.
    """

    def __init__(self, query: Callable[[str], list[tuple[Any, ...]]]) -> None:
        self._query = query

    def execute(self, query: str, parameters: Any = None) -> Any:
        if parameters is not None:
            query = with_literals(query, parameters)
        return _Rows(self._query(query))


class _Rows(list[tuple[Any, ...]]):
    def fetchall(self) -> list[tuple[Any, ...]]:
        return self


#: Whether a worker is running the row ``f`` of message_failures. A lock on the row prevents renewing its lease.
IS_RUNNING: Final = """(f.lease IS NOT NULL AND (
    f.next_attempt_at > now() OR EXISTS (SELECT FROM pg_catalog.pg_locks WHERE transactionid = f.xmax)))"""


class ConsumerQueries:
    """Base class for the statements of one consumer in one schema."""

    def __init__(self, consumer: str, schema: str = "public") -> None:
        self.consumer = consumer
        self.schema = schema

    def _run(
        self, connection: Connection, statement: str, parameters: Any = None, **options: Any
    ) -> psycopg.Cursor[tuple[Any, ...]]:
        return execute(connection, qualify(self.schema, statement), parameters, **options)

    def _write_payloads(self, connection: Connection, statement: str, parameters: dict[str, Any]) -> None:
        """Like `_run`, for a statement that has the parameter `PAYLOAD` and whose rows are not needed."""
        if isinstance(connection, ApplicationConnection):
            connection.execute(with_bound_payload(qualify(self.schema, statement), parameters))
        else:
            self._run(connection, statement, parameters)

    def _transact(self, connection: Connection, statement: str, **values: Any) -> list[tuple[Any, ...]]:
        """Run a statement as one transaction in one round trip, so that a frozen or failed client holds no lock.

        The connection must use autocommit. The statement may use ``%(consumer)s`` in addition to `values`.
        """
        # The statements of one simple query share a transaction. A stricter default isolation level would make
        # concurrent workers fail.
        settings = f"{READ_COMMITTED}; SET LOCAL lock_timeout = {milliseconds(LOCK_TIMEOUT_SECONDS)}; "
        cursor = psycopg.ClientCursor(connection, row_factory=tuple_row)
        cursor.execute(settings + qualify(self.schema, statement), {"consumer": self.consumer, **values})
        while cursor.nextset():
            pass
        if not cursor.description:
            return []
        return cursor.fetchall()

    def _iterate(
        self, connection: Connection, cursor_name: str, statement: str, parameters: Any, fetch_rows: int = 5000
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of a server-side cursor, which fetches `fetch_rows` at a time. Requires a transaction."""
        with connection.cursor(name=cursor_name, binary=True) as cursor:
            cursor.itersize = fetch_rows
            cursor.execute(qualify(self.schema, statement), parameters)
            yield from cursor


@lru_cache(maxsize=1024)
def qualify(schema: str, statement: str) -> str:
    """Fill in ``{opaque_consumer}``, and each ``{table}`` with its schema. Cached, because it runs for every event."""
    return row_security.compose(statement, _names(schema), TABLES)


def qualify_with_partition(schema: str, statement: str, partition: sql.Identifier) -> str:
    """Like `qualify`, and fill in ``{partition}``, whose row-level security is independent of its parent's."""
    return row_security.compose(statement, _names(schema) | {"partition": partition}, (*TABLES, "partition"))


def _names(schema: str) -> dict[str, sql.Composable]:
    tables: dict[str, sql.Composable] = {name: sql.Identifier(schema, name) for name in TABLES}
    return tables | {"opaque_consumer": _OPAQUE_CONSUMER}


def with_lock_timeout(statement: str, columns: str = "work.*", *, steps: str = "") -> str:
    """Wrap a statement to set and restore lock_timeout without an extra round trip.

    The timeout is the parameter ``lock_timeout``. The statement must select from `before`. An empty result becomes one
    row of NULLs: an inner join could short-circuit and never restore the setting.

    Args:
        steps: Further WITH queries for the statement to read, each followed by a comma.
    """
    return f"""
        WITH before AS MATERIALIZED (
            SELECT current_setting('lock_timeout') AS lock_timeout, set_config('lock_timeout', %(lock_timeout)s, true)
        ), {steps} work AS ({statement}), after AS MATERIALIZED (
            SELECT set_config('lock_timeout', lock_timeout, true) FROM before, (SELECT count(*) FROM work) AS finished
        )
        SELECT {columns} FROM after LEFT JOIN work ON true
    """


def execute(
    connection: Connection | ApplicationConnection, query: Any, parameters: Any = None, **options: Any
) -> psycopg.Cursor[tuple[Any, ...]]:
    """Execute with tuple rows. A `row_factory` set by a handler could make a duplicate appear new.

    Args:
        options: For psycopg; an `ApplicationConnection` has none. Dates require ``binary``, because psycopg parses
            their text only in the ISO DateStyle.
    """
    if isinstance(connection, ApplicationConnection):
        return connection.execute(query, parameters)  # type: ignore[no-any-return]  # iterated like a cursor
    return ReadCommittedCursor(connection, row_factory=tuple_row).execute(query, parameters, **options)


@contextmanager
def uncached(connection: psycopg.BaseConnection[Any]) -> Iterator[None]:
    """Bypass psycopg's statement cache, which keeps the last 100 texts even if they ran with ``prepare=False``."""
    threshold = connection.prepare_threshold
    connection.prepare_threshold = None
    try:
        yield
    finally:
        connection.prepare_threshold = threshold


@lru_cache(maxsize=1024)
def numbered(query: str) -> tuple[str, list[Any]]:
    """Replace ``%s`` and ``%(name)s`` with ``$n``. Also return the name or position of each ``$n``.

    Raises:
        ValueError: The query has another kind of placeholder.
    """
    if any(match[2] != "s" and match[0] != "%%" for match in _PLACEHOLDER.finditer(query)):
        raise ValueError("unsupported placeholder")
    numbers: dict[str | int, int] = {}

    def number(match: re.Match[str]) -> str:
        if match[0] == "%%":
            return "%"
        key = match[1] or len(numbers)  # its name, or else its position
        return f"${numbers.setdefault(key, len(numbers) + 1)}"

    return _PLACEHOLDER.sub(number, query), list(numbers)


def with_literals(query: str, parameters: Any) -> str:
    """Replace ``%s`` or ``%(name)s`` with values that psycopg has quoted, independently of server settings."""
    if isinstance(parameters, dict):
        return query % {name: _literal(value) for name, value in parameters.items()}
    return query % tuple(map(_literal, parameters))


def with_bound_payload(query: str, parameters: Mapping[str, Any]) -> str:
    """Like `with_literals`, but mark the parameter `PAYLOAD` as `bound`."""
    expressions = {name: _literal(value) for name, value in parameters.items() if name != PAYLOAD}
    expressions[PAYLOAD] = _bound_payload(parameters[PAYLOAD])
    return query % expressions


def _bound_payload(payload: str | list[bytes]) -> str:
    if isinstance(payload, str):
        return bound(payload)
    parts = msgspec.json.encode(payload).decode()  # msgspec encodes bytes as base64
    return f"""ARRAY(
        SELECT pg_catalog.decode(part, 'base64')
        FROM pg_catalog.json_array_elements_text({bound(parts)}::json) WITH ORDINALITY AS parts (part, n) ORDER BY n)"""


def _literal(value: object) -> str:
    if type(value) is str and _PLAIN_TEXT.fullmatch(value):  # psycopg takes 15 times as long
        return f"'{value}'"
    if isinstance(value, list) and value and isinstance(value[0], bytes | memoryview):
        # Without a connection, psycopg doubles the apostrophes in an array of bytes twice.
        raise TypeError("a list of bytes cannot be a literal; use with_bound_payload")
    return sql.quote(value)


@lru_cache(maxsize=64)
def milliseconds(seconds: float) -> str:
    """Format a lock_timeout of at least 1 ms, because 0 disables the timeout."""
    return str(max(1, round(seconds * 1000)))


def uuid_array(ids: Iterable[uuid.UUID]) -> str:
    """Return an array literal, sorted to prevent deadlocks.

    psycopg sends a literal faster than a list, and UUIDs are faster to format without hyphens.
    """
    return "{" + ",".join(sorted([f"{event_id.int:032x}" for event_id in ids])) + "}"


def unsorted_uuid_array(ids: Iterable[uuid.UUID]) -> str:
    """Like `uuid_array`, for statements that depend on the given order."""
    return "{" + ",".join([event_id.hex for event_id in ids]) + "}"


def number_array(numbers: Iterable[int]) -> str:
    """Like `text_array`, for integers."""
    return "{" + ",".join(map(str, numbers)) + "}"


def text_array(values: Iterable[str]) -> str:
    """Return an array literal, which psycopg sends faster than a list."""
    escaped = [value.replace("\\", "\\\\").replace('"', '\\"') for value in values]
    if not escaped:
        return "{}"
    return '{"' + '","'.join(escaped) + '"}'
