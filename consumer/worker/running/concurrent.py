"""Keep the handler pool supplied with deliveries, and acknowledge those that it finishes.

A worker fetches only what it can start soon, and leaves the rest to others.
"""

from __future__ import annotations

import math
import uuid
from collections import Counter
from contextlib import nullcontext, suppress

from consumer.processing.outcomes import Item, Outcome
from consumer.worker.batch_size import FETCH_BYTES, RELEASE_SECONDS
from consumer.worker.deliveries import FETCHED, RUNNING, SUSPECT
from consumer.worker.running.base import Dispatcher
from consumer.worker.running.pool import HandlerPool
from consumer.worker.sources import items_by_source, leased, source_of
from outbox import clock
from outbox.errors import DatabaseUnavailable, StaleConsumer, TransportError
from outbox.loggers import Logger
from outbox.transport import Delivery
from outbox.transport.types import bytes_of

_log = Logger("consumer.worker")

#: Deliveries are fetched ahead for this much of the pool's time.
_PREFETCH_SECONDS = 0.1
#: While a handler is free and little more can be fetched, a key whose next event has waited this long is set aside.
_HOT_KEY_SECONDS = 0.5
#: Under `Order.KEY`, waiting items are released if the pool needs longer than this to run them.
_KEY_ORDER_SURPLUS_SECONDS = 3.0
#: Maximum blocking time of a read while handlers run, which delays their acknowledgement.
_BUSY_READ_SECONDS = 0.02
#: Maximum wait for a handler, so that the worker's timers and a stop request are noticed.
_WAIT_SECONDS = 0.1
#: While the pool has work, results accumulate for this long and share their round trips.
_ACCUMULATE_SECONDS = 0.01


class ConcurrentDispatcher(Dispatcher):
    """The dispatcher for a concurrency above 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._lanes = sum(self._settings.lanes.get(topic, 1) for topic in self._consumer.topics)
        self._concurrency = self._settings.concurrency
        self._slots = self._settings.handler_connections if self._consumer.is_transactional else self._concurrency
        self._pool = HandlerPool(self._processor, self._progress.calls, self._deliveries, self._settings)
        self._item_seconds: dict[str, float] = {}  # by source, for its last finished items; infinite until then
        self._last_read = 0  # number of deliveries
        self._delivery_bytes = 0  # average size in the last fetch
        self._items: dict[int, Item] = {}  # by id(delivery), from submission to settlement
        self._finished: list[Item] = []  # kept here while an outage prevents their settlement
        self._suspect: Delivery | None = None  # the suspected poison message among the owned deliveries
        self._suspect_lock = self._context.suspect_lock
        self._settled_at = clock.monotonic()

    def step(self) -> Counter[Outcome]:
        """Fetch and start deliveries up to the pool's capacity, wait briefly, and settle the finished ones."""
        self._progress.calls.report_oldest()
        counts = self._collect()
        if self._limits.is_paused():
            self._pool.suspend()
            self._release_waiting()
            self._pool.wait(min(self._settings.block_seconds, _WAIT_SECONDS))
            return counts
        self._submit()
        self._release_surplus()
        has_room = self._fetch()
        self._submit()
        if self._items and not (has_room or self._finished):
            self._wait()
        return counts

    def _wait(self) -> None:
        """Wait for results. If slots stay idle meanwhile, the time counts towards the turn that leaves them idle."""
        is_saturated = self._pool.load >= self._slots
        with self._fetcher.turns.waiting() if is_saturated else nullcontext():
            if self._pool.wait(_WAIT_SECONDS) and self._pool.ready >= self._concurrency / 2:
                self._stopping.wait(_ACCUMULATE_SECONDS)

    def suspend(self, error: Exception) -> None:
        """Record finished jobs without Redis. Otherwise their claims would expire and other workers repeat them."""
        self._pool.suspend()
        if isinstance(error, TransportError):
            with suppress(DatabaseUnavailable):
                self._record()

    def stop_starting(self) -> None:
        self._pool.suspend(permanently=True)

    def drain(self, seconds: float = math.inf) -> None:
        """Wait up to `seconds` for the running handlers, and record each outcome as soon as possible."""
        deadline = clock.monotonic() + seconds
        self.stop_starting()
        while True:
            is_last = self._pool.is_idle or clock.monotonic() >= deadline
            try:
                self._collect()
            except (TransportError, DatabaseUnavailable, StaleConsumer) as error:
                _log.debug("could not settle finished deliveries during shutdown: %s", error)
            if is_last:
                return
            self._pool.wait(_WAIT_SECONDS)

    def abort(self) -> None:
        self._pool.abort()
        self._processor.abort()

    def close(self) -> None:
        """Let the running handlers finish within CONSUMER_DRAIN_SECONDS, and end their threads."""
        try:
            if self._items:
                self.drain(self._settings.drain_seconds)
        finally:
            if not self._pool.is_idle:
                self._pool.abort()
            self._pool.close()

    def _fetch(self) -> bool:
        """Fetch one page if there is room. Return whether there is room for more."""
        if self._renewal.is_suspended:  # a fetch would renew the lanes, and take deliveries back from the other workers
            return False
        owned = self._deliveries.of(FETCHED, RUNNING)
        load = self._pool.load
        if self._suspect or (owned and self._deliveries.has(SUSPECT)):  # a suspect starts only when it is alone
            return False
        slots = self._slots
        batch_size = self._settings.batch_size
        ahead = self._prefetch_seconds() / max(self._pool.item_seconds, 1e-6)
        room = min(slots + min(int(ahead), batch_size) - load, batch_size)  # deliveries that could start soon
        # Items that wait for their key are not part of the load, but they take memory.
        is_large = len(owned) > slots and bytes_of(owned) >= 2 * FETCH_BYTES
        memory_room = 0 if is_large else slots + 2 * batch_size - len(owned)
        if self._consumer.has_key_order and load < slots:  # look further ahead, for other keys
            room = min(max(room, 2 * self._last_read), batch_size)
            if memory_room < room:
                self._pool.set_aside_hot_keys(_HOT_KEY_SECONDS)
        limit = min(batch_size, memory_room, self._fetch_limit())
        room = min(room, limit)
        if room <= 0:
            return False
        rooms = self._rooms_by_source(owned, load)
        counts = {source: math.ceil(min(own, limit) / self._lanes) for source, own in rooms.items() if own > 0}
        self._sizer.set_counts(counts, default=math.ceil(room / self._lanes))
        supplied = rooms.keys() - counts.keys()
        found = self._fetcher.fetch(_BUSY_READ_SECONDS if owned else math.inf, supplied)
        if supplied and not found:
            return False
        for source in set(map(source_of, found)):
            self._item_seconds.setdefault(source, math.inf)
        if not leased(found):
            self._last_read = len(found)
        if found:
            self._delivery_bytes = bytes_of(found) // len(found)
        if found and self._suspect_lock.is_held:
            self._suspect = found[0]
        return len(found) < room

    def _rooms_by_source(self, owned: list[Delivery], load: int) -> dict[str, int]:
        """Return how many deliveries of each known source could start soon, by the duration of its own calls.

        The pool starts items in their order. A slow source therefore gets only free slots: items that waited in the
        pool would take the slots of the next turn.
        """
        if len(self._item_seconds) <= 1:  # the pool's average is that of the only source
            return {}
        owned_by_source = Counter(map(source_of, owned))
        slow = {source for source, seconds in self._item_seconds.items() if seconds > self._prefetch_seconds()}
        excluded: set[str] = set()
        if sum(owned_by_source[source] for source in slow) > self._slots:  # a quiet source would wait behind each one
            excluded = slow & self._fetcher.turns.not_quiet
        rooms = {}
        for source, seconds in self._item_seconds.items():
            room = self._slots + int(self._prefetch_seconds() / max(seconds, 1e-6)) - load
            if not owned_by_source[source]:
                if source not in excluded:  # it joins the queue, however much the others have fetched ahead
                    room = max(room, 1)
            elif self._consumer.has_key_order and load < self._slots:  # look further ahead, for other keys
                room += min(owned_by_source[source], len(owned) - load)
            rooms[source] = room
        return rooms

    def _fetch_limit(self) -> int:
        """Return how many deliveries of the recent size fit in a fetch. They are all decoded at once."""
        return max(1, FETCH_BYTES // max(1, self._delivery_bytes))

    def _prefetch_seconds(self) -> float:
        """Return the handler time to fetch ahead."""
        if not self._consumer.is_transactional:
            return self._slots * _PREFETCH_SECONDS
        parallelism = self._pool.parallelism
        seconds = parallelism.limit * _PREFETCH_SECONDS
        if self._consumer.has_queues:  # fetch no further, because an urgent job cannot overtake fetched ones
            return seconds
        return seconds * parallelism.stretch

    def _submit(self) -> None:
        """Make the pool's waiting items match the owned deliveries, which may have been blocked or released."""
        owned = {id(delivery): delivery for delivery in self._deliveries.of(FETCHED, RUNNING)}
        if id(self._suspect) not in owned:
            self._suspect = None
            self._suspect_lock.release()
        if self._items.keys() - owned.keys():
            self._forget(self._pool.withdraw(lambda item: id(item.delivery) not in owned))
        items = self._processor.decode([delivery for number, delivery in owned.items() if number not in self._items])
        if any(item.needs_direct_call for item in items):
            items = self._without_running_jobs(items)
            self._processor.skip_duplicates([item for item in items if item.needs_direct_call])
        self._items.update((id(item.delivery), item) for item in items)
        self._finished += [item for item in items if item.outcome]
        if self._stopping.is_set():
            return
        if owned:
            self._renewal.start()
        self._pool.submit((item for item in items if not item.outcome), self._suspect)

    def _without_running_jobs(self, items: list[Item]) -> list[Item]:
        """Delay a second delivery of a job until the first is recorded, as no ledger row excludes it before that."""
        running: set[uuid.UUID] = {item.event.id for item in self._items.values() if item.event}
        admitted = []
        for item in items:
            if item.event and item.needs_direct_call:
                if item.event.id in running:
                    continue
                running.add(item.event.id)
            admitted.append(item)
        return admitted

    def _release_surplus(self) -> None:
        """Release the items that slow handlers have kept waiting."""
        is_surplus = self._pool.ready >= self._lanes  # a read may return one delivery per lane, whatever the room
        if is_surplus and self._consumer.has_key_order:
            # No other worker can take them, and they may have waited only for their keys. Release them only if they
            # would keep the other sources waiting.
            is_surplus = self._pool.ready * self._pool.item_seconds / self._slots > _KEY_ORDER_SURPLUS_SECONDS
        if is_surplus and self._pool.waiting_seconds >= RELEASE_SECONDS:
            self._pool.item_seconds = math.inf  # fetch nothing ahead until it is measured again
            self._release_waiting(keep=self._suspect)

    def _release_waiting(self, keep: Delivery | None = None) -> None:
        """Release the items that have not started."""
        self._forget(self._pool.withdraw(lambda item: item.delivery is not keep))
        self._deliveries.release(FETCHED, only=lambda delivery: id(delivery) not in self._items)

    def _record(self) -> None:
        """Collect the finished items, and store the outcomes of those that ran without a transaction."""
        self._finished = [*self._finished, *self._pool.take_finished()]
        called = [item for item in self._finished if item.was_called]
        if called:
            self._processor.run_items(called)

    def _collect(self) -> Counter[Outcome]:
        """Record and settle the finished items, then raise any error of the pool."""
        self._pool.relieve()
        self._record()
        counts = Counter[Outcome]()
        items = self._finished
        if items:
            self._finished = []
            self._forget(items)
            started = self._settled_at
            self._settled_at = clock.monotonic()
            seconds = min(self._settled_at - started, self._pool.item_seconds * len(items))  # excludes idle time
            counts = self._settle(items, seconds)
            self._charge(items)
        error = self._pool.take_error()
        if error:
            raise error
        return counts

    def _charge(self, items: list[Item]) -> None:
        """Charge finished items to their sources' turns, and record how long they took."""
        slots = self._slots
        if self._consumer.is_transactional:
            slots = self._pool.parallelism.limit
        self._fetcher.turns.charge(items, slots)
        for source, own in items_by_source(items).items():
            self._record_calls(source, own)

    def _record_calls(self, source: str, finished: list[Item]) -> None:
        single_calls = [item.seconds for item in finished if item.is_single]
        if single_calls:
            self._item_seconds[source] = sum(single_calls) / len(single_calls)
        elif not any(item.is_single and source_of(item.delivery) == source for item in self._items.values()):
            # Pages of ignored events and batches grow fourfold, as in `BatchSizer`.
            seconds = self._item_seconds.get(source, math.inf)
            self._item_seconds[source] = min(seconds, self._prefetch_seconds()) / 4

    def _forget(self, items: list[Item]) -> None:
        for item in items:
            del self._items[id(item.delivery)]
