"""Idempotency keys for webhooks, cron jobs and requests.

A key is a ledger row with ``once:<scope>`` as the consumer and a UUIDv5 of the key as the event ID. That is not a valid
consumer name, so neither consumers nor `consumer reconcile` mistake a key for an event.
"""

from __future__ import annotations

import re
import uuid
from typing import TYPE_CHECKING, Any, Final

import psycopg
from sqlalchemy import Connection, Uuid, bindparam, text

from consumer import ledger
from consumer.ledger import sqlite_keys
from consumer.ledger.tenants import NO_TENANT, TENANT, are_different_tenants, tenant_digest
from outbox.envelope.context import current_context
from outbox.envelope.validation import key_text
from outbox.errors import InvalidKey
from outbox.postgres import drivers
from outbox.postgres.binding import async_binding_cursor, binding_cursor
from outbox.postgres.discarded import note_insert
from outbox.postgres.schema import MissingTablesTranslator
from outbox.settings.application import stated_schema
from outbox.test_runners.running_test import running_test
from outbox.transport import CONSUMER_NAME

if TYPE_CHECKING:
    from outbox.postgres.drivers import AsyncCaller, SyncCaller

MAX_KEY: Final = 1000  #: characters

#: The UUIDv5 namespace. Never change it: every stored key would appear new.
_NAMESPACE: Final = uuid.UUID("2ac2010a-9e97-4fa6-a7c6-27fbe93ad475")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")


def first_time(session: SyncCaller, scope: str, key: str | int | uuid.UUID, *, schema: str | None = None) -> bool:
    """Return whether `key` is new: True in exactly one committed transaction.

    Call it first and, if it returns True, do the work in the same transaction. A concurrent call with the same key
    blocks, then returns False if this transaction commits, or True if it rolls back or its process dies.

    The wait is unlimited unless ``lock_timeout`` is set (``SET LOCAL lock_timeout = '5s'``). After a timeout the result
    is unknown and the transaction must be rolled back. At REPEATABLE READ and above, the blocked call fails with
    SQLSTATE 40001 instead of returning False: retry its transaction.

    A key remembers the context value ``tenant``, and a call for another tenant raises an error. A call or a key without
    a tenant matches every tenant.

    Keys are retained as long as the schema's consumers retain events (``CONSUMER_LEDGER_RETENTION_DAYS``, 30 by
    default), or indefinitely in a schema without consumers. SQLite works only in tests, and each test has its own keys.

    Args:
        session: A SQLAlchemy Session or Connection, or a psycopg 3, psycopg2 or Django connection. A Session is not
            flushed.
        scope: An independent namespace for keys, such as ``payment-webhooks``. Up to 100 letters, digits and ``._/-``.
        key: 1 to 1,000 characters, compared exactly, without Unicode normalization. An integer or UUID is the same key
            as its ``str()``.
        schema: The ledger's schema. Defaults to ``CONSUMER_SCHEMA`` in Django's ``OUTBOX`` setting or the environment,
            and to ``public`` if neither has it.

    Raises:
        InvalidKey: The scope or key is invalid, or another tenant has used the key. Nothing was written, and the
            transaction can continue.
        NoTransaction: The connection is in autocommit mode. Nothing was sent to the database.
        SchemaError: The schema has no ledger, or an outdated one. The message names the command to run.
        SettingsError: `schema` is invalid, the database is not PostgreSQL, or no schema is stated and ``search_path``
            selects one other than ``public``.
    """
    arguments = _arguments(scope, key)
    schema = stated_schema("CONSUMER_SCHEMA", schema)
    has_tenant = "tenant" in arguments
    statement = ledger.insert_key(schema, with_tenant=has_tenant)
    connection = drivers.connection_of(session, "first_time")
    if not drivers.is_postgresql(connection):
        tenant = arguments.get("tenant", NO_TENANT)
        scoped_key = (schema or "public", arguments["name"], arguments["id"])
        is_new, owner = _insert_in_test(session, connection, scoped_key, tenant)
        if are_different_tenants(tenant, owner):
            raise _other_tenant_error(scope)
        return is_new
    with MissingTablesTranslator("consumer", schema):
        is_new = _yields_row(connection, statement, arguments)
        if isinstance(connection, Connection):
            note_insert(connection, is_event=False)
        if is_new:
            return True
        if has_tenant and _yields_row(connection, ledger.find_key_of_other_tenant(schema), arguments):
            raise _other_tenant_error(scope)
    return False


async def first_time_async(
    session: AsyncCaller, scope: str, key: str | int | uuid.UUID, *, schema: str | None = None
) -> bool:
    """`first_time` for a SQLAlchemy AsyncSession or AsyncConnection, or an async psycopg 3 or asyncpg connection."""
    if not drivers.is_async_driver(session):
        return await drivers.run_sync(
            session, "first_time_async", lambda sync: first_time(sync, scope, key, schema=schema)
        )
    connection: Any = session
    arguments = _arguments(scope, key)
    schema = stated_schema("CONSUMER_SCHEMA", schema)
    has_tenant = "tenant" in arguments
    statement = ledger.insert_key(schema, with_tenant=has_tenant)
    drivers.refuse_async_autocommit(connection)
    with MissingTablesTranslator("consumer", schema):
        if await _yields_row_async(connection, statement, arguments):
            return True
        if has_tenant and await _yields_row_async(connection, ledger.find_key_of_other_tenant(schema), arguments):
            raise _other_tenant_error(scope)
    return False


def _yields_row(connection: Any, statement: str, arguments: dict[str, Any]) -> bool:
    if isinstance(connection, psycopg.Connection):
        return binding_cursor(connection).execute(statement, arguments).fetchone() is not None
    if not isinstance(connection, Connection):
        with connection.cursor() as cursor:
            cursor.execute(statement, arguments)
            return cursor.fetchone() is not None
    if connection.dialect.driver in ("psycopg", "psycopg2"):
        return connection.exec_driver_sql(statement, arguments).first() is not None
    portable = text(statement % {"name": ":name", "id": ":id", "tenant": ":tenant"}).bindparams(
        bindparam("id", type_=Uuid(as_uuid=False))
    )
    return connection.execute(portable, arguments).first() is not None


async def _yields_row_async(connection: Any, statement: str, arguments: dict[str, Any]) -> bool:
    if isinstance(connection, psycopg.AsyncConnection):
        cursor = await async_binding_cursor(connection).execute(statement, arguments)
        return await cursor.fetchone() is not None
    numbered = statement % {"name": "$1", "id": "$2::text::uuid", "tenant": "$3"}
    return await connection.fetchrow(numbered, *arguments.values()) is not None


def _insert_in_test(session: SyncCaller, connection: Any, key: tuple[str, ...], tenant: int) -> tuple[bool, int]:
    """Stand in for PostgreSQL. Return whether the key is new, and the tenant that has it."""
    for interceptor in drivers.interceptors[::-1]:
        if result := interceptor.claim(session, connection, key, tenant):
            return result
    if drivers.is_sqlite(connection) and (test_id := running_test(connection)):
        return sqlite_keys.insert(connection, test_id, key, tenant)
    raise drivers.other_database_error(session, connection, "first_time")


def _arguments(scope: Any, key: Any) -> dict[str, Any]:
    """Return the values of the statements, in order. They include ``tenant`` only if one is bound."""
    if not isinstance(scope, str) or not CONSUMER_NAME.fullmatch(scope):
        raise InvalidKey("scope", f"must match {CONSUMER_NAME.pattern}, got {ascii(scope)[:80]}")
    if not isinstance(key := key_text(key, error=InvalidKey), str):
        raise InvalidKey("key", f"must be a string, integer or UUID, got {type(key).__name__}: convert it explicitly")
    if not 1 <= len(key) <= MAX_KEY:
        raise InvalidKey("key", f"must have 1 to {MAX_KEY} characters, got {len(key)}")
    if _CONTROL.search(key):
        raise InvalidKey("key", "must not contain control characters")
    try:
        key.encode()
    except UnicodeEncodeError:
        raise InvalidKey("key", "has a lone surrogate, which UTF-8 cannot encode") from None
    key_id = str(uuid.uuid5(_NAMESPACE, key))  # psycopg2 does not adapt UUIDs
    arguments: dict[str, Any] = {"name": f"once:{scope}", "id": key_id}
    if tenant := tenant_digest(current_context().get(TENANT)):
        arguments["tenant"] = tenant
    return arguments


def _other_tenant_error(scope: str) -> InvalidKey:
    """Name neither the key nor the other tenant, because an application may send the message to its client."""
    return InvalidKey(
        "key",
        f"was already used in scope {scope!r} by another tenant. If each tenant has its own keys, put the tenant in "
        "the key. If tenants share the key, call first_time inside context.bind(tenant=None)",
    )
