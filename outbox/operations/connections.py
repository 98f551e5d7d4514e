"""Connections and timeouts for one operation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext

from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings
from outbox.store import Connection, Store
from outbox.transport import Router

#: Per-request timeouts of `status`. After a Redis timeout it skips Redis; after a PostgreSQL timeout it fails.
REDIS_TIMEOUT_SECONDS, DATABASE_TIMEOUT_SECONDS = 0.4, 10.0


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
    transport = Router.from_url(
        settings.redis_url.get_secret_value(),
        prefix=settings.key_prefix,
        timeout_seconds=redis_seconds or settings.redis_timeout_seconds,
    )
    with closing(transport):
        url = settings.database_url.get_secret_value()
        with connections.connect(url, "outbox operations", autocommit=True) as connection:
            store = Store(settings.schema_name)
            with connections.response_timeout(connection, database_seconds) if database_seconds else nullcontext():
                schemas.check_revision(connection, "outbox", settings.schema_name)
                transport.select_namespace(store.names.namespace(connection, settings.name))
            yield store, connection, transport
