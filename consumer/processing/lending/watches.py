"""Adapt the connection watchdog to the application's driver."""

from __future__ import annotations

import threading
from typing import Any

from psycopg.conninfo import conninfo_to_dict

from outbox.postgres.watchdog import TICK_SECONDS, Watch


class Psycopg2Watch(Watch):
    may_prepare = False  # it prepares nothing, and calls the application during COPY

    def parameters(self) -> dict[str, Any]:
        given = conninfo_to_dict(self.connection.dsn)
        info = self.connection.info
        return {**given, "host": info.host, "port": info.port, "password": info.password}


class AsyncpgWatch(Watch):
    """asyncpg does not document a connection's loop, transport, address and parameters."""

    never_pauses = True  # its backend stays active between a preparation and the execution

    def fileno(self) -> int:
        return int(self.connection._transport.get_extra_info("socket").fileno())

    def backend_pid(self) -> int:
        return int(self.connection.get_server_pid())

    def awaits_reply(self) -> bool:
        """A blocked event loop may have read the reply without having resumed the task."""
        is_running = threading.Event()
        self.connection._loop.call_soon_threadsafe(is_running.set)
        return is_running.wait(TICK_SECONDS / 2)

    def parameters(self) -> dict[str, Any]:
        address = self.connection._addr
        login = self.connection._params
        if isinstance(address, str):  # the path of a Unix socket
            host, port = address.rsplit("/.s.PGSQL.", 1)
        else:
            host, port = address
        # libpq cannot use the context, but must not send the password with less protection than asyncpg did.
        tls = self.connection._transport.get_extra_info("sslcontext")
        if tls is None:
            sslmode = "disable"
        elif tls.verify_mode:
            sslmode = "verify-full"
        else:
            sslmode = "require"
        return {
            "host": host,
            "port": port,
            "dbname": login.database,
            "user": login.user,
            "password": None if callable(login.password) else login.password,
            "sslmode": sslmode,
        }


class Unwatched(Watch):
    """For SQLite, which has no server."""

    def __enter__(self) -> None:
        pass
