"""A real PgBouncer in front of a PostgreSQL server, for tests."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlsplit

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row

from outbox.embedded import EmbeddedServer, EmbeddedServerError
from outbox.embedded.system import postgres_account


class Bouncer(EmbeddedServer):
    """Pools every database of a server. All clients connect as the user in `target`.

    Args:
        target: URL of any database on the server.
        pool_mode: ``transaction``, ``session`` or ``statement``.
        pool_size: Server connections per database.
        prepared: ``max_prepared_statements``; 0 disables support. Ignored before PgBouncer 1.21.
        settings: Additional ``[pgbouncer]`` settings.
    """

    _url = "postgresql://anybody@{host}:{port}/pgbouncer"
    _guard_signal = signal.SIGKILL

    def __init__(
        self, target: str, pool_mode: str = "transaction", pool_size: int = 3, prepared: int = 0, **settings: str
    ) -> None:
        program = shutil.which("pgbouncer", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
        if program is None:
            raise EmbeddedServerError("no pgbouncer: apt-get install pgbouncer")
        self._account = postgres_account()  # PgBouncer refuses to run as root
        self._target = conninfo_to_dict(target)
        output = subprocess.run([program, "--version"], capture_output=True, text=True).stdout
        self.version = tuple(int(number) for number in re.findall(r"\d+", output)[:2])
        # Since 1.23, SIGTERM waits for clients. Earlier versions have no SIGQUIT handler, and background jobs of a
        # shell ignore that signal.
        self._stop_signal = signal.SIGQUIT if self.version >= (1, 23) else signal.SIGTERM
        defaults = {"pool_mode": pool_mode, "default_pool_size": str(pool_size)}
        if self.version >= (1, 21):
            defaults["max_prepared_statements"] = str(prepared)
        super().__init__(None, None, defaults | settings, Path(program))

    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        data.mkdir(mode=0o700, exist_ok=True)
        if self._account:
            os.chown(data, *self._account)

    def _command(self, data: Path, port: int) -> list[str]:
        parts = {name: self._target[name] for name in ("host", "port", "user", "password") if self._target.get(name)}
        fixed = {
            "listen_addr": "127.0.0.1",
            "listen_port": port,
            "unix_socket_dir": "",
            "auth_type": "any",
            "pidfile": data / "pid",
            "server_login_retry": 0.2,
            "max_client_conn": 200,
        }
        configuration = data / "pgbouncer.ini"
        lines = ["[databases]", "* = " + " ".join(f"{name}='{value}'" for name, value in parts.items())]
        lines += ["[pgbouncer]", *(f"{name} = {value}" for name, value in (fixed | self.settings).items())]
        configuration.write_text("\n".join(lines) + "\n")
        return [str(self._program), str(configuration)]

    def _serves(self, data: Path, pid: int, port: int) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return (data / "pid").read_text().split() == [str(pid)]
        return False

    def through(self, url: str) -> str:
        """Return the URL of the same database through this pooler."""
        assert self.port is not None
        return urlsplit(url)._replace(netloc=f"anybody@127.0.0.1:{self.port}").geturl()

    def show(self, subject: str) -> list[dict[str, Any]]:
        """Return the rows of an admin console ``SHOW`` command."""
        with psycopg.connect(
            self.url, autocommit=True, row_factory=dict_row, cursor_factory=psycopg.ClientCursor
        ) as console:
            return console.execute(f"SHOW {subject}").fetchall()  # type: ignore[arg-type]
