"""The Valkey or Redis server."""

from __future__ import annotations

import signal
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from outbox.embedded.binaries import VALKEY_WHEEL
from outbox.embedded.server import EmbeddedServer
from outbox.embedded.system import HOST


class ValkeyServer(EmbeddedServer):
    """Valkey or Redis without snapshots or eviction. Durable with the setting ``appendonly yes``.

    Args:
        program: The server binary, e.g. from `redis_servers`. Defaults to the one from the `embedded` extra.
    """

    _url = "redis://{host}:{port}/0"
    _stop_signal = signal.SIGTERM
    _guard_signal = signal.SIGKILL

    def __init__(
        self,
        data_dir: Path | str | None = None,
        *,
        port: int | None = None,
        settings: Mapping[str, str] | None = None,
        program: Path | None = None,
    ) -> None:
        super().__init__(data_dir, port, settings, program or VALKEY_WHEEL.program())

    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        data.mkdir(exist_ok=True)

    def _command(self, data: Path, port: int) -> list[str]:
        # Use a file, because versions differ in how they parse multi-word command-line values.
        settings = {"save": '""', "maxmemory-policy": "noeviction", **self.settings}
        settings |= {"bind": HOST, "port": str(port)}
        configuration = data.with_name("server.conf")
        configuration.write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
        return [str(self._program), str(configuration)]

    def _serves(self, data: Path, pid: int, port: int) -> bool:
        with suppress(OSError, ValueError):  # not listening yet, or an error reply
            with (
                socket.create_connection((HOST, port), timeout=1) as client,
                client.makefile("rwb") as stream,
            ):
                stream.write(b"INFO\r\n")
                stream.flush()
                lines = stream.read(int(stream.readline()[1:])).decode(errors="replace").split("\r\n")
            return f"process_id:{pid}" in lines and "loading:0" in lines
        return False
