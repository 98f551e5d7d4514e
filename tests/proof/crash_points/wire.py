"""Runs something in a process of its own and ends it at one exact exchange with PostgreSQL or Redis.

The process reaches both servers through here, where its exchanges are counted: a request with the reply to it, on whichever
connection. This is one loop without threads, so that the count says in which order they came.

When the process is dead, its connections are closed as the kernel closes them, and the servers are given the time to finish with
them: what was sent is done, what was begun and not committed is rolled back. So a point is the same state each time.
"""

from __future__ import annotations

import faulthandler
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

#: Longer than anything here takes on a busy machine; what takes longer is stuck.
_SECONDS = 30.0
#: What is about the connection alone, and may be said without waiting for the reply: no exchange. PostgreSQL's Terminate has none.
_ASIDE = re.compile(rb"X\0\0\0\x04|\*\d+\r\n\$\d\r\n(HELLO|CLIENT)\r\n")
#: What PostgreSQL says last where a transaction is open.
_OPEN = (b"Z\0\0\0\x05T", b"Z\0\0\0\x05E")
#: What may change something; a prepared statement is known by its name alone.
_WRITES = re.compile(
    rb"(?i)\b(insert|update|delete|create|alter|drop|truncate)\b|_pg3_\d|consumer_[0-9a-f]{16}|for key share"
)
#: The reply to a COMMIT. The same exchange may begin the next transaction.
_COMMITTED = b"C\0\0\0\x0bCOMMIT\0"
_READS = re.compile(rb"(?i)[*$\d\r\n]+(info|hmget|smembers|xpending|xrevrange|subscribe)\r")
_LABEL = 72


class Fate(StrEnum):
    """What happens at an exchange."""

    KILLED = "killed"  #: the process is dead before the request is sent
    #: the request is carried out, and the process dead before the reply arrives; its machine, too, so that the servers do not
    #: know it: they keep its connections, with open transactions and their locks, until `Wires.bury`
    LOST = "lost"
    #: the same, but its last request is carried out only then: it was on its way
    LATE = "late"
    CUT = "cut"  #: the request is carried out, but its connection breaks before the reply arrives; the process lives
    CRASH = "crash"  #: PostgreSQL is killed and restarted before the request is sent; the process lives

    @property
    def kills_process(self) -> bool:
        return self not in (Fate.CUT, Fate.CRASH)


@dataclass(frozen=True, slots=True)
class Ended:
    """How a process ended.

    Attributes:
        exchanges: what was asked for at each of them, in their order.
        lasting: numbers of those that change something that stays, whatever becomes of the process.
        open: numbers of those after which a transaction is open.
        reached: whether there was the one at which something was to happen.
        trouble: what the process failed of by itself; empty: it did not.
        log: what it said.
    """

    exchanges: list[str]
    lasting: list[int]
    open: list[int]
    reached: bool
    trouble: str
    log: str


class Wires:
    """The way to some servers, by name, on 127.0.0.1; one process at a time.

    Args:
        crash: Kills and restarts PostgreSQL.

    Attributes:
        ports: where a process finds them.
    """

    def __init__(self, targets: Mapping[str, int], crash: Callable[[], object]) -> None:
        self._targets, self._crash = targets, crash
        self._listening = {name: socket.create_server(("127.0.0.1", 0), backlog=64) for name in targets}
        self.ports = {name: each.getsockname()[1] for name, each in self._listening.items()}
        self._left: list[_Line] = []

    @property
    def haunted(self) -> bool:
        """Whether the servers still have connections of somebody dead."""
        return bool(self._left)

    def bury(self) -> None:
        """Let the servers know that whoever was `Fate.LOST` is dead."""
        while self._left:
            line = self._left.pop()
            if line.late:
                line.server.settimeout(_SECONDS)
                line.server.sendall(line.late)
                line.server.recv(1)
            _finish(line)

    def close(self) -> None:
        self.bury()
        for each in self._listening.values():
            each.close()

    def run(self, work: Callable[[], object], number: int = 0, fate: Fate = Fate.KILLED) -> Ended:
        """Call `work` in a child of this process, and let `fate` have it at exchange `number`; 0: at none."""
        run = _Run(self._listening, self._targets, number, fate, self._crash)
        try:
            return run.run(work)
        finally:
            self._left += run.left


@dataclass(eq=False, slots=True)
class _Line:
    """A connection of the process, and ours to the server."""

    name: str
    client: socket.socket
    server: socket.socket
    number: int = 0  # of its last exchange
    writes: bool = False  # its last exchange, or its transaction
    asked: bool = False  # the server has not answered yet
    doomed: bool = False  # its answer is to be lost
    late: bytes = b""  # what the server is to get when the process is dead


class _Run:
    def __init__(
        self,
        listening: Mapping[str, socket.socket],
        targets: Mapping[str, int],
        number: int,
        fate: Fate,
        crash: Callable[[], object],
    ) -> None:
        self._crash = crash
        self._listening, self._targets, self._number, self._fate = listening, targets, number, fate
        self._exchanges: list[str] = []
        self._lasting: list[int] = []
        self._open: list[int] = []
        self._reached = False
        self._lines: list[_Line] = []
        self._selector = selectors.DefaultSelector()
        self.left: list[_Line] = []

    def run(self, work: Callable[[], object]) -> Ended:
        alive, held = os.pipe()
        with tempfile.TemporaryFile() as log, self._selector:
            pid = os.fork()
            if not pid:
                _be_the_child(work, log.fileno())
            os.close(held)
            self._selector.register(alive, selectors.EVENT_READ)
            for name, listener in self._listening.items():
                self._selector.register(listener, selectors.EVENT_READ, name)
            trouble = ""
            try:
                if not self._forward(alive):
                    asked = [self._exchanges[line.number - 1] for line in self._lines if line.asked]
                    trouble = f"it did not end within {_SECONDS:g} s, and waits for {asked or 'nobody'}"
            finally:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                _, status = os.waitpid(pid, 0)
                os.close(alive)
                if self._reached and self._fate in (Fate.LOST, Fate.LATE):
                    self.left = self._lines
                else:
                    for line in self._lines:
                        _finish(line)
            self._refuse_late()
            log.seek(0)
            said = log.read().decode(errors="replace")
            died_here = self._reached and self._fate.kills_process
            if not trouble and status and not died_here:
                trouble = f"it ended with {os.waitstatus_to_exitcode(status)}: {said.strip().rpartition(chr(10))[2]}"
            return Ended(self._exchanges, self._lasting, self._open, self._reached, trouble, said)

    def _forward(self, alive: int) -> bool:
        """Until the process is dead, or is to be; False: it is stuck."""
        end = time.monotonic() + _SECONDS
        while time.monotonic() < end:
            for key, _ in self._selector.select(1):
                if key.fd == alive:
                    return True
                if isinstance(key.data, str):
                    self._accept(key.data)
                elif isinstance(key.data, _Line) and key.data in self._lines:
                    from_client = key.fileobj is key.data.client
                    if (self._up if from_client else self._down)(key.data):
                        return True
        return False

    def _accept(self, name: str) -> None:
        client, _ = self._listening[name].accept()
        server = socket.create_connection(("127.0.0.1", self._targets[name]))
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        line = _Line(name, client, server)
        self._lines.append(line)
        self._selector.register(client, selectors.EVENT_READ, line)
        self._selector.register(server, selectors.EVENT_READ, line)

    def _up(self, line: _Line) -> bool:
        """What the process says; True: it is to die now."""
        data = _received(line.client)
        if not data:
            self._drop(line)
            return False
        if not line.asked and not _ASIDE.match(data):
            line.asked = True
            self._exchanges.append(f"{line.name}: {_label(data)}")
            line.number = len(self._exchanges)
            writes = not _READS.match(data) if line.name == "Redis" else _WRITES.search(data)
            line.writes = bool(line.writes or writes) and b"ROLLBACK\0" not in data
            if line.number == self._number:
                self._reached = True
                if self._fate is Fate.LATE:
                    line.late = data
                if self._fate in (Fate.KILLED, Fate.LATE):
                    return True
                if self._fate is Fate.CRASH:
                    self._crash()
                else:
                    line.doomed = True
        with suppress(ConnectionError):  # after a crash; `_down` closes the line
            line.server.sendall(data)
        return False

    def _down(self, line: _Line) -> bool:
        """What the server says; True: the process is to die now."""
        data = _received(line.server)
        line.asked = False
        if data.endswith(_OPEN):
            self._open.append(line.number)
            if _COMMITTED in data:
                self._lasting.append(line.number)
        elif line.writes:
            line.writes = False
            if not data.startswith(b"-NOSCRIPT"):
                self._lasting.append(line.number)
        if line.doomed and self._fate is Fate.LOST:
            return True
        if line.doomed or not data:
            self._drop(line)
            return False
        with suppress(OSError):  # it has just closed
            line.client.sendall(data)
        return False

    def _drop(self, line: _Line) -> None:
        self._lines.remove(line)
        self._selector.unregister(line.client)
        self._selector.unregister(line.server)
        _finish(line)

    def _refuse_late(self) -> None:
        """Connections that it had begun, and nobody took."""
        for listener in self._listening.values():
            listener.setblocking(False)
            with suppress(BlockingIOError):
                while True:
                    listener.accept()[0].close()
            listener.setblocking(True)


def _finish(line: _Line) -> None:
    """Close a connection at both ends; returns when the server has done what it was sent, and has closed, too."""
    # The process sees a reset, not an orderly end.
    line.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    line.client.close()
    line.server.settimeout(_SECONDS)
    with line.server, suppress(ConnectionError, TimeoutError):  # it may wait for a lock, and not look at us
        with suppress(OSError):
            line.server.shutdown(socket.SHUT_WR)
        while line.server.recv(65536):
            pass


def _received(connection: socket.socket) -> bytes:
    with suppress(ConnectionError):
        return connection.recv(1 << 20)
    return b""


def _label(data: bytes) -> str:
    """Something readable of a request."""
    words = re.findall(rb"[\x20-\x7e\n]{3,}", data)
    text = b" ".join(word for word in words if not re.fullmatch(rb"\W*\d*\W*", word))
    return " ".join(text.decode().split())[:_LABEL]


def _be_the_child(work: Callable[[], Any], log: int) -> None:
    """Never returns."""
    status = 1
    try:
        os.dup2(log, 1)
        os.dup2(log, 2)
        signal.alarm(round(_SECONDS) + 5)  # it ends also where nobody is left to end it
        faulthandler.dump_traceback_later(_SECONDS - 5, file=2)  # of all threads, if it is stuck
        work()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)  # nothing of the parent's is to be cleaned up
