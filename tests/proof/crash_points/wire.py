"""Run a child process and interrupt it at an exact exchange with PostgreSQL or Redis.

The child connects through this proxy, which counts exchanges (a request and its reply) across all connections. The
proxy is single-threaded, so the count defines their order.

After the child dies, the proxy closes its connections and waits for the servers to execute the sent requests and roll
back open transactions. Each point therefore produces a repeatable state.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import re
import selectors
import signal
import socket
import struct
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

#: A process that runs longer than this is considered stuck.
_SECONDS = 30.0
#: Not counted as exchanges: Redis connection setup, which may be pipelined, and PostgreSQL's unanswered Terminate.
_UNCOUNTED = re.compile(rb"X\0\0\0\x04|\*\d+\r\n\$\d\r\n(HELLO|CLIENT)\r\n")
#: PostgreSQL's ReadyForQuery messages inside a transaction.
_OPEN = (b"Z\0\0\0\x05T", b"Z\0\0\0\x05E")
#: Requests that may write. Prepared statements are included because only their names are visible.
_WRITES = re.compile(
    rb"(?i)\b(insert|update|delete|create|alter|drop|truncate)\b|_pg3_\d|consumer_[0-9a-f]{16}|for key share"
)
#: The reply to a COMMIT. The same exchange may begin the next transaction.
_COMMITTED = b"C\0\0\0\x0bCOMMIT\0"
_READS = re.compile(rb"(?i)[*$\d\r\n]+(info|hmget|smembers|xpending|xrevrange|subscribe)\r")
_LABEL = 72


class Fault(StrEnum):
    """The fault injected at an exchange."""

    KILLED = "killed"  #: the process is dead before the request is sent
    #: the request executes and the host fails before the reply; the servers keep its connections, transactions and
    #: locks until `ExchangeProxy.close_orphans`
    LOST = "lost"
    #: like LOST, but the request is delayed until `ExchangeProxy.close_orphans`
    LATE = "late"
    CUT = "cut"  #: the request is carried out, but its connection breaks before the reply arrives; the process lives
    CRASH = "crash"  #: PostgreSQL is killed and restarted before the request is sent; the process lives

    @property
    def kills_process(self) -> bool:
        return self not in (Fault.CUT, Fault.CRASH)


@dataclass(frozen=True, slots=True)
class ProcessResult:
    """The result of running a child process.

    Attributes:
        exchanges: A label for each request, in order.
        persistent: Numbers of the exchanges that change persistent state.
        open: Numbers of the exchanges that leave a transaction open.
        reached: Whether the fault's exchange was reached.
        failure: An unexpected failure of the process, or an empty string.
        log: The process's output.
    """

    exchanges: list[str]
    persistent: list[int]
    open: list[int]
    reached: bool
    failure: str
    log: str


class ExchangeProxy:
    """A proxy to named servers on 127.0.0.1, for one process at a time.

    Args:
        crash: Kills and restarts PostgreSQL.

    Attributes:
        ports: The listening port for each server.
    """

    def __init__(self, targets: Mapping[str, int], crash: Callable[[], object]) -> None:
        self._targets, self._crash = targets, crash
        self._listening = {name: socket.create_server(("127.0.0.1", 0), backlog=64) for name in targets}
        self.ports = {name: each.getsockname()[1] for name, each in self._listening.items()}
        self._left: list[_Link] = []

    @property
    def has_orphans(self) -> bool:
        """Whether the servers still have connections from a dead process."""
        return bool(self._left)

    def close_orphans(self) -> None:
        """Deliver delayed requests and close the connections of dead processes."""
        while self._left:
            link = self._left.pop()
            if link.late:
                link.server.settimeout(_SECONDS)
                link.server.sendall(link.late)
                link.server.recv(1)
            _finish(link)

    def close(self) -> None:
        self.close_orphans()
        for each in self._listening.values():
            each.close()

    def run(self, work: Callable[[], object], number: int = 0, fate: Fault = Fault.KILLED) -> ProcessResult:
        """Call `work` in a child process and inject `fate` at exchange `number`; 0 injects nothing."""
        run = _Run(self._listening, self._targets, number, fate, self._crash)
        try:
            return run.run(work)
        finally:
            self._left += run.left


@dataclass(eq=False, slots=True)
class _Link:
    """A client connection and the corresponding server connection."""

    name: str
    client: socket.socket
    server: socket.socket
    number: int = 0  # of its last exchange
    writes: bool = False  # the last exchange or its transaction may write
    asked: bool = False  # the server has not answered yet
    drop_reply: bool = False  # discard the next reply
    late: bytes = b""  # request to deliver after the process has died


class _Run:
    def __init__(
        self,
        listening: Mapping[str, socket.socket],
        targets: Mapping[str, int],
        number: int,
        fate: Fault,
        crash: Callable[[], object],
    ) -> None:
        self._crash = crash
        self._listening, self._targets, self._number, self._fate = listening, targets, number, fate
        self._exchanges: list[str] = []
        self._persistent: list[int] = []
        self._open: list[int] = []
        self._reached = False
        self._links: list[_Link] = []
        self._selector = selectors.DefaultSelector()
        self.left: list[_Link] = []

    def run(self, work: Callable[[], object]) -> ProcessResult:
        alive, held = os.pipe()
        with tempfile.TemporaryFile() as log, self._selector:
            pid = os.fork()
            if not pid:
                _run_child(work, log.fileno())
            os.close(held)
            self._selector.register(alive, selectors.EVENT_READ)
            for name, listener in self._listening.items():
                self._selector.register(listener, selectors.EVENT_READ, name)
            failure = ""
            try:
                if not self._forward(alive):
                    asked = [self._exchanges[link.number - 1] for link in self._links if link.asked]
                    failure = f"timed out after {_SECONDS:g} s; unanswered requests: {asked}"
            finally:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                _, status = os.waitpid(pid, 0)
                os.close(alive)
                if self._reached and self._fate in (Fault.LOST, Fault.LATE):
                    self.left = self._links
                else:
                    for link in self._links:
                        _finish(link)
            self._refuse_late()
            log.seek(0)
            output = log.read().decode(errors="replace")
            died_here = self._reached and self._fate.kills_process
            if not failure and status and not died_here:
                failure = f"exit status {os.waitstatus_to_exitcode(status)}: {output.strip().rpartition(chr(10))[2]}"
            return ProcessResult(self._exchanges, self._persistent, self._open, self._reached, failure, output)

    def _forward(self, alive: int) -> bool:
        """Forward traffic until the process exits or must be killed. Return False on timeout."""
        end = time.monotonic() + _SECONDS
        while time.monotonic() < end:
            for key, _ in self._selector.select(1):
                if key.fd == alive:
                    return True
                if isinstance(key.data, str):
                    self._accept(key.data)
                elif isinstance(key.data, _Link) and key.data in self._links:
                    from_client = key.fileobj is key.data.client
                    if (self._up if from_client else self._down)(key.data):
                        return True
        return False

    def _accept(self, name: str) -> None:
        client, _ = self._listening[name].accept()
        server = socket.create_connection(("127.0.0.1", self._targets[name]))
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link = _Link(name, client, server)
        self._links.append(link)
        self._selector.register(client, selectors.EVENT_READ, link)
        self._selector.register(server, selectors.EVENT_READ, link)

    def _up(self, link: _Link) -> bool:
        """Forward a request. Return True if the process must be killed now."""
        data = _received(link.client)
        if not data:
            self._drop(link)
            return False
        if not link.asked and not _UNCOUNTED.match(data):
            link.asked = True
            self._exchanges.append(f"{link.name}: {_label(data)}")
            link.number = len(self._exchanges)
            writes = not _READS.match(data) if link.name == "Redis" else _WRITES.search(data)
            link.writes = bool(link.writes or writes) and b"ROLLBACK\0" not in data
            if link.number == self._number:
                self._reached = True
                if self._fate is Fault.LATE:
                    link.late = data
                if self._fate in (Fault.KILLED, Fault.LATE):
                    return True
                if self._fate is Fault.CRASH:
                    self._crash()
                else:
                    link.drop_reply = True
        with suppress(ConnectionError):  # after a crash; `_down` closes the link
            link.server.sendall(data)
        return False

    def _down(self, link: _Link) -> bool:
        """Forward a reply. Return True if the process must be killed now."""
        data = _received(link.server)
        link.asked = False
        if data.endswith(_OPEN):
            self._open.append(link.number)
            if _COMMITTED in data:
                self._persistent.append(link.number)
        elif link.writes:
            link.writes = False
            if not data.startswith(b"-NOSCRIPT"):
                self._persistent.append(link.number)
        if link.drop_reply and self._fate is Fault.LOST:
            return True
        if link.drop_reply or not data:
            self._drop(link)
            return False
        with suppress(OSError):  # the client may have disconnected
            link.client.sendall(data)
        return False

    def _drop(self, link: _Link) -> None:
        self._links.remove(link)
        self._selector.unregister(link.client)
        self._selector.unregister(link.server)
        _finish(link)

    def _refuse_late(self) -> None:
        """Close connections left in the accept queue."""
        for listener in self._listening.values():
            listener.setblocking(False)
            with suppress(BlockingIOError):
                while True:
                    listener.accept()[0].close()
            listener.setblocking(True)


def _finish(link: _Link) -> None:
    """Close both ends, and wait until the server has executed pending requests and disconnected."""
    # The process sees a reset, not an orderly end.
    link.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    link.client.close()
    link.server.settimeout(_SECONDS)
    with link.server, suppress(ConnectionError, TimeoutError):  # the server may be blocked on a lock
        with suppress(OSError):
            link.server.shutdown(socket.SHUT_WR)
        while link.server.recv(65536):
            pass


def _received(connection: socket.socket) -> bytes:
    with suppress(ConnectionError):
        return connection.recv(1 << 20)
    return b""


def _label(data: bytes) -> str:
    """Return a readable excerpt of a request."""
    words = re.findall(rb"[\x20-\x7e\n]{3,}", data)
    text = b" ".join(word for word in words if not re.fullmatch(rb"\W*\d*\W*", word))
    return " ".join(text.decode().split())[:_LABEL]


def _run_child(work: Callable[[], Any], log: int) -> None:
    """Run `work` and exit the process."""
    status = 1
    gc.freeze()  # a collection of the parent's objects would copy their pages
    try:
        os.dup2(log, 1)
        os.dup2(log, 2)
        signal.alarm(round(_SECONDS) + 5)  # exits even if the parent has died
        faulthandler.dump_traceback_later(_SECONDS - 5, file=2)  # diagnoses a hang
        work()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)  # skips the parent's cleanup handlers
