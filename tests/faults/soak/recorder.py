"""An independent consumer group that records the order in which events first appear.

It acknowledges only recorded entries, so the relay republishes any that it missed. Partial deletions must use
`destroy`, which records the stream in the same transaction. Otherwise an event that was published in order but deleted
unread would first appear after its successors. A flush or crash loses only a suffix, which is republished in order.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import redis

from tests.faults.soak.servers import UNAVAILABLE, Servers
from tests.proof.history import Event
from tests.support.relay_harness import seen

#: Read timeout. Short, because faults wait for the reader's lock.
_TIMEOUT_SECONDS = 2.0


class StreamRecorder:
    """Reads every stream in a background thread until closed.

    Attributes:
        group: The consumer group's name.
        published: The event of every entry seen, in order.
        events: The distinct events seen.
    """

    group = "recorder"

    def __init__(self, servers: Servers) -> None:
        self.published: list[Event] = []
        self.events: set[Event] = set()
        self._servers = servers
        self._entries: set[tuple[str, bytes]] = set()
        self._lock, self._end = threading.Lock(), threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._end.set()
        self._thread.join()

    @property
    def duplicates(self) -> int:
        """The number of entries that repeated an event."""
        return len(self.published) - len(self.events)

    def destroy(self, stream: str, *commands: tuple[Any, ...]) -> None:
        """Atomically record a stream's entries and run the commands."""
        with self._lock, self._servers.client(stream) as client:
            pipeline = client.pipeline(transaction=True)
            pipeline.xrange(stream)
            for command in commands:
                pipeline.execute_command(*command)
            entries, *_ = pipeline.execute(raise_on_error=False)
            if isinstance(entries, list):
                self._record(stream, entries)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Read and acknowledge nothing during the block, which keeps the relay from trimming new entries."""
        with self._lock:
            yield

    def check(self) -> None:
        """Raise the error that stopped the reader, if any."""
        if self._failure:
            raise self._failure

    def _run(self) -> None:
        behind = set(self._servers.streams)  # may have entries that were read and not acknowledged
        clients: dict[str, redis.Redis] = {}
        try:
            while not self._end.is_set():
                found = False
                for stream in self._servers.streams:
                    with self._lock:
                        try:
                            if stream not in clients:
                                clients[stream] = self._servers.client(stream, _TIMEOUT_SECONDS)
                            found |= self._read(clients[stream], stream, "0" if stream in behind else ">")
                            behind.discard(stream)
                        except UNAVAILABLE as error:
                            behind.add(stream)
                            if client := clients.pop(stream, None):
                                client.close()
                            if "NOGROUP" in str(error):
                                with suppress(*UNAVAILABLE), self._servers.client(stream) as client:
                                    client.xgroup_create(stream, self.group, "0", mkstream=True)
                if not found:
                    time.sleep(0.05)
        except BaseException as error:
            self._failure = error

    def _read(self, client: redis.Redis, stream: str, after: str) -> bool:
        """Record and acknowledge entries. Return whether any were new."""
        while answer := client.xreadgroup(self.group, "it", {stream: after}, count=1000):
            ((_, entries),) = answer
            if not entries:
                return False
            self._record(stream, entries)
            client.xack(stream, self.group, *(name for name, _ in entries))
            if after == ">":
                return True
        return False

    def _record(self, stream: str, entries: list[tuple[bytes, dict[bytes, bytes]]]) -> None:
        for name, fields in entries:
            if fields and (stream, name) not in self._entries:  # without fields: deleted while pending
                self._entries.add((stream, name))
                self.published.append(event := seen(fields))
                self.events.add(event)
