"""The lifecycle shared by all servers."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Self

from outbox import clock
from outbox.embedded.errors import EmbeddedServerError
from outbox.embedded.system import (
    HOST,
    Account,
    as_account,
    child_pids,
    is_port_free,
    random_free_port,
    reserve_port,
    temporary_dir,
)
from outbox.posix import fcntl, register_at_fork

_TIMEOUT_SECONDS = 60.0  # generous timeout for startup, shutdown and the last child's exit
_POLL_SECONDS = 0.01

_GUARD = """
read -r _  # returns at end of file, when the parent has exited
kill -s "$1" "$2"; kill -s CONT "$2"
until ! kill -s 0 "$2" || [ $((tries += 1)) -gt 100 ]; do sleep 0.1; done
[ "$((tries))" -le 100 ] || kill -s KILL "$2"
[ -z "$3" ] || rm -rf -- "$3"
"""


class EmbeddedServer(ABC):
    """A server and its data. As a context manager, it starts on entry and closes on exit.

    Args:
        data_dir: Persistent directory for data and log. Defaults to a temporary directory that `close` removes.
        port: Port on 127.0.0.1. Defaults to a free port.
        settings: Server settings, in the syntax of its configuration file.
    """

    _url: str
    _stop_signal: signal.Signals  # requests a graceful shutdown
    _guard_signal: signal.Signals  # terminates the server and its children immediately
    _account: Account | None = None  # account to run as; None for the current user

    def __init__(
        self, data_dir: Path | str | None, port: int | None, settings: Mapping[str, str] | None, program: Path
    ) -> None:
        self.port = port
        self.settings = dict(settings or {})
        self._program = program
        self._temporary = data_dir is None
        self._dir = None if data_dir is None else Path(data_dir).resolve()
        self._process: subprocess.Popen[bytes] | None = None
        self._guard: subprocess.Popen[bytes] | None = None
        self._release_port: Callable[[], object] = lambda: None

    @abstractmethod
    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        """Initialize the data directory if it does not exist."""

    @abstractmethod
    def _command(self, data: Path, port: int) -> list[str]:
        """The server's command line."""

    @abstractmethod
    def _serves(self, data: Path, pid: int, port: int) -> bool:
        """Return whether this process, and not another on the same port, is ready for clients."""

    @property
    def url(self) -> str:
        """The connection URL. Available after the first start and stable across restarts."""
        if self.port is None:
            raise EmbeddedServerError("the server has no port yet; call start() first")
        return self._url.format(host=HOST, port=self.port)

    @property
    def pid(self) -> int:
        """The PID of the server's main process."""
        if self._process is None:
            raise EmbeddedServerError("the server is not running; call start() first")
        return self._process.pid

    @property
    def data_dir(self) -> Path:
        """The directory containing `data`, `server.log` and `port` (the last port used)."""
        if self._dir is None:
            raise EmbeddedServerError("the server has no data directory yet; call start() first")
        return self._dir

    def start(self) -> Self:
        """Start the server unless it is running, and wait until it is ready, including any crash recovery.

        Raises:
            EmbeddedServerError: The server exited or was not ready within a minute. Includes the end of its log.
        """
        if self._process is not None and self._process.poll() is None:
            return self
        self._release()
        self._dir = self._dir or temporary_dir(self._account)
        try:
            self._dir.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise EmbeddedServerError(f"cannot use the data directory {self._dir}: {error.strerror}") from error
        try:
            for attempts_left in reversed(range(5)):
                port = self.port or random_free_port()
                try:
                    self._launch(port)
                    break
                except EmbeddedServerError:
                    if self.port or is_port_free(port) or not attempts_left:
                        raise  # otherwise another process took the port after the check: retry
            self.port = port
            self._release_port()
            self._release_port = reserve_port(port, self)  # so that no other server takes it before a restart
            (self._dir / "port").write_text(str(port))
        except BaseException:
            self.close()
            raise
        return self

    def stop(self) -> None:
        """Shut down gracefully, disconnecting clients and flushing data to disk."""
        if self._process is None:
            return
        self.resume()
        self._process.send_signal(self._stop_signal)
        self._stop_guard()
        try:
            self._process.wait(_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self._signal(signal.SIGKILL)
        self._release()

    def kill(self) -> None:
        """Send SIGKILL to all server processes and wait for them to exit. Nothing is flushed."""
        self._signal(signal.SIGKILL)
        self._release()

    def restart(self) -> Self:
        """`stop` and `start`, on the same data and port."""
        self.stop()
        return self.start()

    def pause(self) -> None:
        """Send SIGSTOP to all server processes. Connections stay open but get no response."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume after `pause`."""
        self._signal(signal.SIGCONT)

    def close(self) -> None:
        """Stop the server and remove its data directory if it is temporary."""
        self.stop()
        self._release_port()
        if self._dir is not None and self._temporary:
            shutil.rmtree(self._dir, ignore_errors=True)
            self._dir = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _launch(self, port: int) -> None:
        data, deadline = self.data_dir / "data", clock.monotonic() + _TIMEOUT_SECONDS
        try:
            with self._lock() as log:
                self._prepare(data, log)
                self._process = subprocess.Popen(
                    self._command(data, port),
                    **as_account(self._account),
                    cwd=data,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(log.fileno(),),  # children hold the lock even if they redirect stdout
                    start_new_session=True,
                )
        except OSError as error:
            raise EmbeddedServerError(f"cannot run the server: {error}") from error
        removed_dir = str(self.data_dir) if self._temporary else ""
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "sh", self._guard_signal.name[3:], str(self.pid), removed_dir],
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        _running.add(self)
        while not self._serves(data, self.pid, port):
            status = self._process.poll()
            if status is not None or clock.monotonic() > deadline:
                self.kill()
                outcome = "timed out during startup" if status is None else f"exited with status {status}"
                raise EmbeddedServerError(f"{self._program} {outcome}; {self._log_tail()}")
            time.sleep(_POLL_SECONDS)

    def _signal(self, number: signal.Signals) -> None:
        """Signal the server and its children. Neither PostgreSQL nor Valkey has grandchildren."""
        if self._process is None or self._process.poll() is not None:
            return
        self._process.send_signal(signal.SIGSTOP)  # prevents forks while the children are listed
        for pid in (*child_pids(self._process.pid), self._process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _stop_guard(self) -> None:
        if self._guard is not None and self._guard.stdin is not None:
            self._guard.kill()
            self._guard.communicate()
        self._guard = None

    def _release(self) -> None:
        """Reap a stopped or killed server and wait for all its processes to exit."""
        self._stop_guard()
        if self._process is not None:
            self._process.wait()
            with suppress(FileNotFoundError):  # the directory was removed while the server ran
                self._lock().close()
        self._process = None
        _running.discard(self)

    def _lock(self) -> IO[bytes]:
        """Open and lock the log, waiting for all processes of an earlier server to exit."""
        log = open(self.data_dir / "server.log", "ab")  # noqa: SIM115 - the caller closes it
        deadline = clock.monotonic() + _TIMEOUT_SECONDS
        while True:
            try:
                fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return log
            except BlockingIOError:
                if clock.monotonic() > deadline:
                    log.close()
                    raise EmbeddedServerError(
                        f"another server still runs on {self.data_dir}; stop it or use another directory"
                    ) from None
                time.sleep(_POLL_SECONDS)

    def _log_tail(self) -> str:
        log = self.data_dir / "server.log"
        return "\n".join([f"the end of {log}:", *log.read_text(errors="replace").splitlines()[-15:]])


_running: set[EmbeddedServer] = set()


@atexit.register
def _close_all() -> None:
    for server in list(_running):
        with suppress(EmbeddedServerError):
            server.close()


def _disown_all() -> None:
    """Disown the parent's servers after a fork, so that their guards do not also wait for the child."""
    for server in _running:
        if server._guard is not None and server._guard.stdin is not None:
            server._guard.stdin.close()
        server._guard = server._process = None
    _running.clear()


register_at_fork(after_in_child=_disown_all)
