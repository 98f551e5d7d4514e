"""Detect the death of a consumer's other workers from their Redis subscriptions (`outbox.transport.presence`).

A worker subscribes to its own channel, and then announces itself. It is dead if it announced itself on this run of the
server, and consecutive checks find no subscriber. So no verdict falls on a worker that Redis refuses, or on one
that has not subscribed again since a restart or failover. Their claims and leases expire instead.

A check counts only if it finds this worker's own subscription, which proves that it reached the right server.
"""

from __future__ import annotations

import threading
import uuid
import weakref
from contextlib import suppress
from dataclasses import replace

from consumer.worker.context import WorkerContext
from outbox import clock
from outbox.errors import StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.posix import register_at_fork
from outbox.scheduler import Timer
from outbox.telemetry.repeats import Throttle
from outbox.transport.presence import Announcement, Presence

_log = Logger("consumer.worker")

#: Interval between checks while there are other workers, and delay after a failure.
_CHECK_SECONDS = 1.0
#: Consecutive checks that a dead worker has missed. A live one has two seconds to subscribe again.
_MISSES = 3
#: The same while its supervisor has other workers. The replacement should come first, because it knows the cause.
_SUPERVISED_MISSES = 30
#: Interval for reading the announcements without a notification. It reveals a connection that was lost silently.
_READ_SECONDS = 60.0
#: Delay after Redis has refused a command. The server logs each denial, but a corrected ACL should take effect soon.
_REFUSED_SECONDS = 20.0


class PeerWatch:
    """Keeps this worker subscribed and checks the others, in its own thread.

    Attributes:
        own: This worker's announcement.
        has_departures: Set when another worker has left. The reader clears it.
    """

    _presence: Presence  # set by `start`

    def __init__(self, context: WorkerContext) -> None:
        handlers = context.consumer.handler_table.entries
        self.own = Announcement(
            token=context.token,
            name=context.name,
            supervisor=context.state.supervisor,
            direct_types=frozenset(type for (_, type), handler in handlers.items() if not handler.transactional),
        )
        self.has_departures = threading.Event()
        self._context = context
        self._is_subscribed = False
        self._peers: dict[uuid.UUID, Announcement] = {}
        self._misses: dict[uuid.UUID, int] = {}  # of the absent peers
        self._dead: list[Announcement] = []
        self._next_check = Timer()
        self._next_read = Timer()
        self._refusal_log = Throttle()
        self._closed = threading.Event()
        self._announcing = threading.Lock()  # prevents an announcement after `close` has deleted it
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread, unless the worker is stopping."""
        if self._context.stopping.is_set():
            return
        self._presence = self._context.transport.presence(self._context.consumer.name, self.own.token)
        _subscriptions.add(self._presence)
        thread = threading.Thread(target=self._run, name="watch-peers", daemon=True)
        with suppress(RuntimeError):  # the thread limit must not stop the worker
            thread.start()
            self._thread = thread

    def read_soon(self) -> None:
        """From any thread: read the announcements at the next check, because Redis may have lost them."""
        self._next_read.trigger()

    def take_dead(self) -> list[Announcement]:
        """From any thread: return the dead workers. Each check reports them again, until they are forgotten."""
        dead = self._dead
        if dead:
            self._dead = []
        return dead

    def forget(self, worker: Announcement) -> None:
        """From any thread: delete a dead worker's announcement. Raises TransportError."""
        self._presence.remove([worker.token])

    def close(self, *, owns_nothing: bool) -> None:
        """From any thread: end the subscription. Unless this worker `owns_nothing`, the others take over from it."""
        if self._closed.is_set():
            return
        self._closed.set()
        if owns_nothing and self._thread and self._is_subscribed:
            with suppress(TransportError):
                with self._announcing:
                    self._presence.remove([self.own.token])
                self._thread.join(_CHECK_SECONDS)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._step()
            except Exception as error:  # redis-py raises various errors when another thread closes the transport
                self._misses = {}
                self._dead = []
                self._next_read.trigger()
                self._closed.wait(self._report(error))
        self._presence.close()

    def _report(self, error: Exception) -> float:
        """Log a failure, and return the seconds until the next attempt."""
        if isinstance(error, StreamUnusable):
            text = "a dead worker's events will wait for CONSUMER_CLAIM_SECONDS: %s; run `consumer doctor`"
            if self._refusal_log.allows():
                _log.info(text, error, extra={"action": "presence_refused"})
            return _REFUSED_SECONDS
        _log.debug("cannot check the other workers: %s", error)  # the worker's loop reports outages
        return _CHECK_SECONDS

    def _step(self) -> None:
        if not self._is_subscribed:
            self._subscribe()
        elif self._next_check.is_due():
            self._check()
            self._next_check.reset(_CHECK_SECONDS)
        else:
            self._listen()

    def _subscribe(self) -> None:
        self._misses = {}
        self._dead = []
        server = self._presence.subscribe()
        if server is None:  # behind a proxy, that may be permanent
            self._presence.wait(_READ_SECONDS)
            return
        self.own = replace(self.own, server=server)
        self._is_subscribed = True
        self._next_read.trigger()
        self._next_check.trigger()

    def _listen(self) -> None:
        try:
            if self._presence.wait(max(0.0, self._next_check.due_at - clock.monotonic())):
                self._next_read.trigger()
        except TransportError:
            self._is_subscribed = False

    def _check(self) -> None:
        if self._misses or self._next_read.is_due():  # an absent worker may have left, or moved to another server
            self._next_read.reset(_READ_SECONDS)
            announced = self._presence.read()
        elif self._peers:
            announced = [self.own, *self._peers.values()]
        else:
            return
        absent = self._presence.absent({self.own.token, *(each.token for each in announced)})
        if self.own.token in absent:
            self._is_subscribed = False
            return
        with self._announcing:
            if self.own not in announced and not self._closed.is_set():
                self._presence.announce(self.own)
        others = [each for each in announced if each.token != self.own.token]
        if outdated := [each.token for each in others if each.server != self.own.server]:
            self._presence.remove(outdated)  # those that are alive announce themselves again
        self._record([each for each in others if each.server == self.own.server], absent)

    def _record(self, peers: list[Announcement], absent: set[uuid.UUID]) -> None:
        previous = self._peers
        self._peers = {peer.token: peer for peer in peers}
        if previous.keys() - self._peers.keys():
            self.has_departures.set()
        self._misses = {token: self._misses.get(token, 0) + 1 for token in absent.intersection(self._peers)}
        live = [self.own, *(peer for peer in peers if peer.token not in absent)]
        self._dead = [peer for peer in peers if self._is_ours_to_recover(peer, live)]

    def _is_ours_to_recover(self, peer: Announcement, live: list[Announcement]) -> bool:
        if peer.name != self.own.name and any(each.name == peer.name for each in live):
            return False  # only the worker that reuses the name can tell its own claims from the dead worker's
        misses = self._misses.get(peer.token, 0)
        if peer.supervisor and any(each.supervisor == peer.supervisor for each in live):
            return misses >= _SUPERVISED_MISSES
        return misses >= _MISSES


_subscriptions: weakref.WeakSet[Presence] = weakref.WeakSet()


def _close_in_child() -> None:
    """Close the inherited connections, which would keep a dead parent subscribed."""
    for presence in _subscriptions:
        presence.close_inherited()


register_at_fork(after_in_child=_close_in_child)
