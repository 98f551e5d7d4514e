"""The PostgreSQL server."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from outbox.embedded.binaries import POSTGRES_WHEEL
from outbox.embedded.errors import EmbeddedServerError
from outbox.embedded.server import EmbeddedServer
from outbox.embedded.system import HOST, as_account, postgres_account


class PostgresServer(EmbeddedServer):
    """PostgreSQL with superuser `postgres`, no password and UTF-8. Durable by default.

    Args:
        binaries: Directory containing `initdb` and `postgres`. Defaults to the one from the `embedded` extra.
    """

    _url = "postgresql://postgres@{host}:{port}/postgres"
    _stop_signal = signal.SIGINT  # SIGTERM would wait for clients
    _guard_signal = signal.SIGQUIT  # SIGKILL would leave busy children

    def __init__(
        self,
        data_dir: Path | str | None = None,
        *,
        port: int | None = None,
        settings: Mapping[str, str] | None = None,
        binaries: Path | None = None,
    ) -> None:
        self._account = postgres_account()
        self._initdb = binaries / "initdb" if binaries else POSTGRES_WHEEL.program(self._account)
        super().__init__(data_dir, port, settings, self._initdb.with_name("postgres"))

    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        if data.exists():
            return
        unfinished = data.with_name("data.new")  # an interrupted initdb must not look like a database
        options = ["--username=postgres", "--auth=trust", "--encoding=UTF8"]
        if self._temporary:
            options.append("--no-sync")
        for locale in ("C.UTF-8", "C"):  # not every system has the first
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir(mode=0o700)
            if self._account:
                os.chown(unfinished, *self._account)
            command = [str(self._initdb), *options, f"--locale={locale}", "-D", str(unfinished)]
            initdb = subprocess.run(command, **as_account(self._account), cwd=unfinished, stdout=log, stderr=log)
            if initdb.returncode == 0:
                unfinished.rename(data)
                return
        raise EmbeddedServerError(f"{self._initdb} failed; {self._log_tail()}")

    def _command(self, data: Path, port: int) -> list[str]:
        fixed = {"listen_addresses": HOST, "port": str(port), "unix_socket_directories": ""}
        settings = [f"--{name}={value}" for name, value in {**self.settings, **fixed}.items()]
        return [str(self._program), "-D", str(data), *settings]

    def _serves(self, data: Path, pid: int, port: int) -> bool:
        with suppress(OSError):
            lines = (data / "postmaster.pid").read_text().splitlines()
            return len(lines) == 8 and lines[0] == str(pid) and lines[7].strip() == "ready"
        return False
