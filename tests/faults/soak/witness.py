"""Somebody who reads every stream as a group of its own and remembers in which order events first appeared.

It acknowledges only what it has taken down, so the relay publishes again what it has not seen. Who deletes a part of a
stream does so by `destroy`, which takes down what is there in the same transaction: otherwise an event that was published
in its order, and deleted unseen, would be seen again behind its successors. A loss from a point on (a flush, a crash) needs
no such care: what was seen is then all that stood before some entry, and the rest comes again in its order.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import Any

import redis

from tests.faults.soak.servers import Servers
from tests.proof.history import Event
from tests.support.relay_harness import seen

#: How soon a reader gives a server up, in seconds; faults wait for it.
_TIMEOUT_SECONDS = 2.0
#: What says that a stream's server cannot be asked now.
_AWAY = (redis.RedisError, OSError, LookupError, ValueError)


class Witness:
    """Reads until it is closed.

    Attributes:
        group: its name.
        published: the events of all entries that ever were, in their order.
        events: the same, each once.
    """

    group = "witness"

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
    def again(self) -> int:
        """How many entries repeated an event."""
        return len(self.published) - len(self.events)

    def destroy(self, stream: str, *commands: tuple[Any, ...]) -> None:
        """Do something to a stream and its companions, and take down what it held, at once."""
        with self._lock, self._servers.client(stream) as client:
            pipeline = client.pipeline(transaction=True)
            pipeline.xrange(stream)
            for command in commands:
                pipeline.execute_command(*command)
            entries, *_ = pipeline.execute(raise_on_error=False)
            if isinstance(entries, list):
                self._record(stream, entries)

    def check(self) -> None:
        """Raise what ended the reading, if anything did."""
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
                        except _AWAY as error:
                            behind.add(stream)
                            if client := clients.pop(stream, None):
                                client.close()
                            if "NOGROUP" in str(error):
                                with suppress(*_AWAY), self._servers.client(stream) as client:
                                    client.xgroup_create(stream, self.group, "0", mkstream=True)
                if not found:
                    time.sleep(0.05)  # its pace
        except BaseException as error:
            self._failure = error

    def _read(self, client: redis.Redis, stream: str, after: str) -> bool:
        """Take down some entries and acknowledge them."""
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
