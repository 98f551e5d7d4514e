"""Connections and timeouts for one operation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass

from outbox.errors import SchemaError
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings, Settings
from outbox.store import Connection, Store
from outbox.transport import Router
from outbox.transport.naming import Namespace

#: Per-request timeouts of `status`. After a Redis timeout it skips Redis; after a PostgreSQL timeout it fails.
REDIS_TIMEOUT_SECONDS, DATABASE_TIMEOUT_SECONDS = 0.4, 10.0


@dataclass(frozen=True, slots=True)
class Site:
    """The servers that a status or trace is read from.

    Attributes:
        store: None if the database has only consumer tables.
        seconds: Timeout for each group of PostgreSQL requests.
    """

    store: Store | None
    connection: Connection
    transport: Router
    consumer_schema: str
    seconds: float

    def timeout(self) -> AbstractContextManager[None]:
        return connections.response_timeout(self.connection, self.seconds, cancel=True)


@contextmanager
def opened(
    settings: RelaySettings, redis_seconds: float | None = None, database_seconds: float | None = None
) -> Iterator[tuple[Store, Connection, Router]]:
    """Yield a store, connection and transport, and close them on exit. The transport takes local stream names.

    Args:
        redis_seconds: Redis timeout. Defaults to the configured value.
        database_seconds: Timeout for the initial revision check. Unlimited by default.

    Raises:
        SchemaError: The tables are missing or have an incompatible revision.
        SettingsError: ``OUTBOX_NAME`` differs from the stored name.
        psycopg.Error: PostgreSQL is unreachable.
    """
    with _connected(settings, redis_seconds) as (connection, transport):
        with _timeout(connection, database_seconds):
            store = _open_store(settings, connection, transport)
        yield store, connection, transport


@contextmanager
def opened_site(
    settings: RelaySettings, consumer_schema: str, redis_seconds: float, database_seconds: float
) -> Iterator[Site]:
    """Like `opened`, but the site has no store if the database has only consumer tables (see `has_only_consumers`).

    The transport then takes qualified stream names.

    Raises:
        SchemaError: The database has neither set of tables, or the set that is used has an incompatible revision.
    """
    with _connected(settings, redis_seconds) as (connection, transport):
        with _timeout(connection, database_seconds):
            try:
                store = _open_store(settings, connection, transport)
            except SchemaError:
                if not schemas.has_only_consumers(connection, settings.schema_name, consumer_schema):
                    raise
                schemas.check_revision(connection, "consumer", consumer_schema)
                store = None
        yield Site(store, connection, transport, consumer_schema, database_seconds)


def open_transport(settings: Settings, seconds: float | None = None) -> closing[Router]:
    """Return a context manager for a transport that connects on first use. `seconds` overrides its timeout."""
    seconds = seconds or settings.redis_timeout_seconds
    url = settings.redis_url.get_secret_value()
    return closing(Router.from_url(url, prefix=settings.key_prefix, timeout_seconds=seconds))


@contextmanager
def unnamed_streams(transport: Router) -> Iterator[None]:
    """Address the unnamed outbox's streams within the block."""
    namespace = transport.namespace
    transport.select_namespace(Namespace())
    try:
        yield
    finally:
        transport.select_namespace(namespace)


@contextmanager
def _connected(settings: RelaySettings, redis_seconds: float | None) -> Iterator[tuple[Connection, Router]]:
    url = settings.database_url.get_secret_value()
    with (
        open_transport(settings, redis_seconds) as transport,
        connections.connect(url, "outbox operations", autocommit=True) as connection,
    ):
        yield connection, transport


def _timeout(connection: Connection, seconds: float | None) -> AbstractContextManager[object]:
    return connections.response_timeout(connection, seconds) if seconds else nullcontext()


def _open_store(settings: RelaySettings, connection: Connection, transport: Router) -> Store:
    """Check the outbox's tables, and select its namespace."""
    store = Store(settings.schema_name)
    schemas.check_revision(connection, "outbox", settings.schema_name)
    transport.select_namespace(store.names.namespace(connection, settings.name))
    return store
