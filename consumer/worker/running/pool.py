"""Start the waiting items within the limits on concurrency and connections, and collect their results.

Whichever thread finishes an item starts the next one, so handlers do not wait while the reader waits for a server.
Transactional items run in *chunks*: consecutive items that share a connection and a disk flush. A chunk is short. If
one of its handlers turns out to be slow, the other items leave it.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from consumer.processing.aio.event_loop import handler_loop
from consumer.processing.outcomes import LOCKED, SET_ASIDE, Item
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker.batch_size import FETCH_BYTES
from consumer.worker.deliveries import Deliveries
from consumer.worker.running.calls import RunningCalls
from consumer.worker.running.parallelism import Parallelism
from consumer.worker.running.threads import HandlerThreads
from consumer.worker.running.waiting import Entry, WaitingItems
from outbox import clock
from outbox.transport import Delivery
from outbox.transport.types import bytes_of

#: Target duration of a chunk. `Parallelism.stretch` multiplies this and the next.
_CHUNK_SECONDS = 0.05
#: Duration after which a chunk starts no further item.
_MAX_CHUNK_SECONDS = 0.1
#: Duration of a call after which the other items leave its chunk. Waiting for the GIL must not reach it.
_SLOW_SECONDS = 0.5
#: A chunk that has finished no item for this long is waiting, and does not count towards the parallelism.
_WAITING_SECONDS = 0.1
#: Chunks that start together also finish together, and then queue for the GIL while their connections are idle. Starts
#: are therefore spaced by this share of their average interval, up to a limit in seconds.
_SPACING_SHARE = 0.85
_MAX_SPACING_SECONDS = 0.0025
#: Weight of the latest chunk or call in the moving average of handler time.
_LATEST_WEIGHT = 0.25


class HandlerPool:
    """Runs up to `concurrency` handlers, of which up to `connections` are transactional. Thread-safe.

    A new pool is suspended. It also suspends itself when a chunk raises, which `take_error` then reports.

    Attributes:
        item_seconds: Moving average of the time per item, excluding batch handlers. Infinite until it is measured.
        parallelism: Limits the chunks of fast handlers.
    """

    def __init__(
        self, processor: Processor, calls: RunningCalls, deliveries: Deliveries, settings: ConsumerSettings
    ) -> None:
        self._processor = processor
        self._calls = calls
        self._deliveries = deliveries
        self._concurrency = settings.concurrency
        self._connections = settings.handler_connections
        self._batch_size = settings.batch_size
        self._changed = threading.Condition(threading.Lock())  # guards everything below
        self._waiting = WaitingItems()
        self._threads = HandlerThreads()
        self._processors: list[Processor] = []  # one per connection
        self._idle_processors: list[Processor] = []
        self._tasks: set[asyncio.Task[None]] = set()  # the loop keeps only weak references
        # Calls start from the worker's context, because the task that starts one has often just run another.
        self._context = contextvars.Context()
        self._chunks: dict[Processor, list[Entry]] = {}
        self._progressed_at: dict[Processor, float] = {}  # per running chunk, by `clock.monotonic`
        self._running_load = 0  # see `_load_of`
        self._running = 0  # chunks and direct calls
        self._busy_threads = 0  # those of them that occupy a thread
        self._finished: list[Item] = []
        self._error: BaseException | None = None
        self._is_suspended = True  # nothing starts until the next `submit`
        self._is_closed = False  # the suspension is permanent
        self._is_isolating = False  # a suspected poison message is running, so nothing else starts
        self._last_start = 0.0  # of a chunk, by `clock.monotonic`; may be in the future
        self.item_seconds = math.inf
        self.parallelism = Parallelism(self._connections)

    @property
    def is_idle(self) -> bool:
        return not self._running

    @property
    def ready(self) -> int:
        """The number of items that wait only for a free handler or connection."""
        return self._waiting.ready

    @property
    def load(self) -> int:
        """The number of items that are running or ready. It excludes those that wait for an earlier one."""
        return self._running_load + self._waiting.ready

    @property
    def waiting_seconds(self) -> float:
        """The age of the oldest ready item."""
        with self._changed:
            heads = [heap[0].added_at for heap in (self._waiting.transactional, self._waiting.direct) if heap]
        return clock.monotonic() - min(heads) if heads else 0.0

    def submit(self, items: Iterable[Item], suspect: Delivery | None = None) -> None:
        """Add items, and resume unless an error has not been taken yet. The item of `suspect` runs alone."""
        with self._changed:
            self._context = contextvars.copy_context()
            for item in items:
                self._waiting.add(item, item.delivery is suspect)
            self._is_suspended = self._is_closed or self._error is not None
            self._start_ready()

    def suspend(self, *, permanently: bool = False) -> None:
        """Start nothing until the next `submit`."""
        with self._changed:
            self._is_suspended = True
            if permanently:
                self._is_closed = True

    def set_aside_hot_keys(self, seconds: float) -> None:
        """See `WaitingItems.set_aside_hot_keys`."""
        with self._changed:
            self._waiting.set_aside_hot_keys(seconds)

    def relieve(self) -> None:
        """Take the other items out of each chunk with a slow call, and confirm those that have an outcome."""
        detached: list[Entry] = []
        with self._changed:
            for processor, entries in self._chunks.items():
                if len(entries) <= 1:
                    continue
                others = set(processor.detach(_SLOW_SECONDS) or ())
                if others:
                    detached += [entry for entry in entries if entry.item in others]
                    entries[:] = [entry for entry in entries if entry.item not in others]
            if detached:  # they count as one chunk until `_finish`
                self._running += 1
        if detached:
            error = _error_of(self._processor.confirm, [entry.item for entry in detached])
            with self._changed:
                self._finish(detached, None, error)

    def withdraw(self, is_wanted: Callable[[Item], bool] = lambda _: True) -> list[Item]:
        """Remove and return the waiting items that `is_wanted` selects."""
        with self._changed:
            withdrawn = []
            for entry in self._waiting.clear():
                if is_wanted(entry.item):
                    withdrawn.append(entry.item)
                else:
                    self._waiting.add(entry.item, entry.is_isolated)
            return withdrawn

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for a finished item or an error, and return whether there is one."""
        with self._changed:
            if not (self._finished or self._error):
                self._changed.wait(seconds)
            return bool(self._finished or self._error)

    def take_finished(self) -> list[Item]:
        """Return the items that have an outcome, and the called jobs whose outcome is yet to be recorded.

        Items that wait behind a LOCKED item of their ordering key are returned as LOCKED too. Settle them before the
        next `submit`, so that `LockedKeys` keeps later deliveries of the key out of the pool.
        """
        with self._changed:
            finished = self._finished
            self._finished = []
            for successor in self._waiting.remove_locked():
                successor.item.outcome = LOCKED
                finished.append(successor.item)
        return finished

    def take_error(self) -> BaseException | None:
        """Return the first error since the last call. The items of its chunk are waiting again."""
        with self._changed:
            error = self._error
            self._error = None
        return error

    def abort(self) -> None:
        """Roll back all open transactions, and begin no other."""
        self.suspend(permanently=True)
        for processor in self._processors:
            processor.abort()

    def close(self) -> None:
        with self._changed:
            self._is_suspended = True
            self._is_closed = True
            self._threads.close()

    # --- with the lock held ---

    def _start_ready(self) -> None:
        waiting = self._waiting
        asynchronous = []
        while not (self._is_suspended or self._is_isolating) and self._running < self._concurrency:
            eligible = [waiting.direct]
            if self._admits_chunk():
                eligible.append(waiting.transactional)
            heaps = [heap for heap in eligible if heap]
            heap = min(heaps, key=lambda each: each[0], default=None)
            if heap is None or (heap[0].is_isolated and self._running):
                break
            handler = heap[0].item.handler
            needs_thread = heap is waiting.transactional or not (handler and handler.asynchronous)
            if needs_thread and not self._threads.reserve(self._busy_threads + 1, self._context):
                break
            if heap is waiting.transactional:
                entries = self._take_chunk(heap)
            else:
                entries = [heapq.heappop(heap)]
            self._deliveries.start([entry.item.delivery for entry in entries])
            self._running_load += _load_of(entries)
            self._running += 1
            if needs_thread:
                self._busy_threads += 1
            self._is_isolating = entries[0].is_isolated
            if heap is waiting.transactional:
                processor = self._take_processor()
                self._chunks[processor] = entries
                self._progressed_at[processor] = clock.monotonic()
                self._threads.submit(partial(self._run_chunk, entries, processor, self._start_delay()))
            elif needs_thread:
                self._threads.submit(partial(self._call, entries[0]))
            else:
                asynchronous.append(entries[0])
        if asynchronous:
            handler_loop().call_soon_threadsafe(self._create_tasks, asynchronous, context=self._context.copy())

    def _admits_chunk(self) -> bool:
        """Return whether a connection is free, and the running chunks leave Python time for another."""
        if len(self._chunks) >= self._connections:
            return False
        since = clock.monotonic() - _WAITING_SECONDS
        limit = self.parallelism.limit
        waiting = sum(at <= since for at in self._progressed_at.values())
        is_outdated = waiting >= limit  # the handlers are no longer fast
        return is_outdated or len(self._chunks) - waiting < limit

    def _take_chunk(self, heap: list[Entry]) -> list[Entry]:
        """Take one chunk's share of the ready entries, or as many as fit in its time and size.

        The share leaves an entry for every other connection, in case the handlers turn out to be slow.
        Entries that join or leave a key's backlog are followed by the next ones of that key instead.
        """
        limit = min(math.ceil((len(heap) - self._connections + 1) / self.parallelism.limit), self._batch_size)
        first = heapq.heappop(heap)
        seconds = _CHUNK_SECONDS * self.parallelism.stretch
        is_parking = first.item.stage is SET_ASIDE
        source: list[Entry] | deque[Entry] = heap
        if first.item.ordering_key and (is_parking or first.item.leased_retry) and self._waiting.successors(first):
            source = self._waiting.successors(first)
            limit = self._batch_size
        chunk = [first]
        singles = int(first.item.is_single)
        size = bytes_of([first.item.delivery])
        while source and len(chunk) < limit and not (first.is_isolated or source[0].is_isolated):
            item = source[0].item
            if item.is_single:
                singles += 1
            size += bytes_of([item.delivery])
            is_long = singles * self.item_seconds > seconds and not (is_parking or item.outcome)
            if size > FETCH_BYTES or is_long or (item.stage is SET_ASIDE) != is_parking:
                break
            if isinstance(source, list):
                chunk.append(heapq.heappop(heap))
            else:
                chunk.append(source.popleft())
        return chunk

    def _start_delay(self) -> float:
        """Reserve the next chunk's start time, and return the seconds until then."""
        spacing = min(_SPACING_SHARE * self.item_seconds / self._connections, _MAX_SPACING_SECONDS)
        now = clock.monotonic()
        self._last_start = max(now, self._last_start + spacing)
        return self._last_start - now

    def _take_processor(self) -> Processor:
        if self._idle_processors:
            return self._idle_processors.pop()
        self._processors.append(self._processor.for_another_thread(self._calls.listener()))
        return self._processors[-1]

    def _finish(self, entries: list[Entry], seconds: float | None, error: BaseException | None) -> None:
        """Move a chunk's or call's entries out of the running state, and start the next ones."""
        if error:  # the outcomes may not be durable
            finished = []
            unfinished = entries
        else:
            finished = [entry for entry in entries if entry.item.outcome or entry.item.was_called]
            unfinished = [entry for entry in entries if not (entry.item.outcome or entry.item.was_called)]
        self._deliveries.put_back([entry.item.delivery for entry in unfinished])
        self._waiting.end(finished, unfinished)
        self._finished += [entry.item for entry in finished]
        self._running_load -= _load_of(entries)
        if seconds is not None and finished and finished[0].item.stage is not SET_ASIDE:
            done = len(finished)
            average = self.item_seconds
            if average == math.inf:  # this is the first measurement
                average = seconds / done
            self.item_seconds = (1 - _LATEST_WEIGHT) * average + _LATEST_WEIGHT * seconds / done
        self._running -= 1
        self._is_isolating = False
        if error:
            self._error = self._error or error
            self._is_suspended = True
        self._start_ready()
        self._changed.notify()

    # --- in a handler's thread or on the event loop ---

    def _run_chunk(self, entries: list[Entry], processor: Processor, delay: float) -> None:
        if delay:
            threading.Event().wait(delay)  # time.sleep fails under libfaketime
        deadline = math.inf
        started = clock.monotonic()
        cpu_started = time.thread_time()

        def after_unit() -> None:  # the first unit always runs, however long the connection takes
            nonlocal deadline
            deadline = started + _MAX_CHUNK_SECONDS * self.parallelism.stretch
            self._progressed_at[processor] = clock.monotonic()

        def should_stop() -> bool:
            if self._is_suspended:
                return True
            # If the parts of a failed batch were put back, they would form the same batch again.
            return clock.monotonic() > deadline and not processor.is_splitting

        error = _error_of(processor.run_items, [entry.item for entry in entries], should_stop, after_unit)
        seconds = clock.monotonic() - started
        cpu_seconds = time.thread_time() - cpu_started
        with self._changed:
            del self._chunks[processor], self._progressed_at[processor]
            self.parallelism.record(seconds, processor.call_seconds, cpu_seconds, len(self._chunks))
            self._idle_processors.append(processor)
            self._busy_threads -= 1
            self._finish(entries, processor.handler_seconds, error)

    def _call(self, entry: Entry) -> None:
        started = clock.monotonic()
        error = _error_of(self._processor.direct.call, entry.item, self._calls.listener())
        with self._changed:
            self._busy_threads -= 1
            self._finish([entry], clock.monotonic() - started, error)

    def _create_tasks(self, entries: list[Entry]) -> None:
        for entry in entries:
            task = asyncio.create_task(self._call_async(entry))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _call_async(self, entry: Entry) -> None:
        started = clock.monotonic()
        error = None
        try:
            await self._processor.direct.call_async(entry.item, self._calls.listener())
        except BaseException as caught:
            error = caught
        with self._changed:
            self._finish([entry], clock.monotonic() - started, error)


def _error_of(call: Callable[..., None], *arguments: object) -> BaseException | None:
    try:
        call(*arguments)
    except BaseException as error:
        return error
    return None


def _load_of(entries: list[Entry]) -> int:
    """Count the entries that could run at the same time."""
    return len({entry.number if entry.key is None else entry.key for entry in entries})
