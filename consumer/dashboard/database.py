"""PostgreSQL connections with short timeouts, for pages that query the database directly."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import SecretStr

from consumer.ledger import Connection
from outbox.postgres import connections
from outbox.settings import DashboardSettings

_CONNECT_TIMEOUT_SECONDS = 3
QUERY_TIMEOUT_SECONDS = 5.0


def with_connect_timeout(settings: DashboardSettings) -> DashboardSettings:
    """Return the settings with a short connection timeout, unless the URL specifies one."""
    url = settings.database_url.get_secret_value()
    if "connect_timeout" in conninfo_to_dict(url):
        return settings
    return settings.model_copy(
        update={"database_url": SecretStr(make_conninfo(url, connect_timeout=_CONNECT_TIMEOUT_SECONDS))}
    )


@contextmanager
def connect(settings: DashboardSettings) -> Iterator[Connection]:
    """Open a connection in autocommit mode."""
    url = settings.database_url.get_secret_value()
    with connections.connect(url, "outbox dashboard", autocommit=True) as connection:
        yield connection
