"""Process deliveries in the worker's own thread and in stream order, one fetch at a time."""

from __future__ import annotations

import math
import threading
from collections import Counter

from consumer.ledger import LeasedRetry
from consumer.processing.aio.event_loop import is_on_loop
from consumer.processing.outcomes import Item, Outcome
from consumer.worker.batch_size import RELEASE_SECONDS
from consumer.worker.deliveries import FETCHED, PREFETCHED, RUNNING
from consumer.worker.polling import POLL_SECONDS
from consumer.worker.running.base import Dispatcher
from consumer.worker.sources import claimed, deliveries_by_source
from consumer.worker.suspects import SUSPECT_AFTER
from outbox import clock
from outbox.transport import Delivery

#: After this time, a fetch checks for an operator's pause between handler calls, which takes a second connection.
#: Fetches of single events end sooner, so this applies to slow batch handlers.
_LONG_FETCH_SECONDS = 1.5


class SerialDispatcher(Dispatcher):
    """The dispatcher for a concurrency of 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._started = 0.0
        self._turn_seconds = math.inf  # what the fetch's sources had left of their turns at its start
        self._relieving = threading.Lock()  # guards the next two
        self._detached: list[Item] = []  # finished before a slow call, and not yet settled
        self._detached_counts = Counter[Outcome]()
        # Releasing events reorders them, which a topic's only worker must not do.
        consumer = self._consumer
        self._shares_work = consumer.has_queues or (self._settings.processes > 1 and not consumer.has_key_order)
        if self._shares_work:
            self._renewal.every(RELEASE_SECONDS / 2, "release the deliveries behind a slow handler", self._relieve)

    def step(self) -> Counter[Outcome]:
        """Fetch deliveries unless some are left, and process and settle as many as `BatchSizer` allows."""
        self._settle_detached()
        fetched = self._fetch()
        if not fetched:
            return Counter()
        return self._process(fetched)

    def _process(self, fetched: list[Delivery]) -> Counter[Outcome]:
        running = self._start(fetched)
        finished: list[Item] = []
        try:
            items = self._processor.run(running, self._should_stop, self._progress.transaction_finished)
            finished = [item for item in items if item.outcome]
        finally:
            self._put_back_unfinished(running, finished)
        if finished:  # a suspect runs alone, so it has its outcome
            self._context.suspect_lock.release()
        is_overrun = self._sizer.is_overrun
        self._sizer.end(items, self._turn_seconds)
        counts = self._settle(finished, clock.monotonic() - self._started)
        self._fetcher.turns.charge(finished)
        if is_overrun and counts and not self._stopping.is_set():  # slow handlers delay the rest, and all other work
            self._release_unstarted()
        self._settle_detached()
        counts += self._detached_counts
        self._detached_counts = Counter()
        return counts

    def _fetch(self) -> list[Delivery]:
        """Return the deliveries that may start now: those of an earlier fetch, or else new ones."""
        limits = self._limits
        fetched = self._fetcher.in_turn()
        if limits.is_paused() and (not fetched or limits.is_paused_by_operator()):
            self._wait_paused()
            return []
        if not fetched:
            fetched = self._fetcher.fetch_in_turn()
        if not fetched or self._stopping.is_set() or limits.is_paused_by_operator():
            return []
        return fetched

    def _wait_paused(self) -> None:
        """Keep a stream's fetched events, which preserves their order, and release jobs, retries and suspects."""
        self._progress.record_activity()
        if any(each.count > SUSPECT_AFTER for each in claimed(self._deliveries.of(FETCHED))):
            self._deliveries.release(FETCHED)
        self._release_unstarted()
        self._context.suspect_lock.release()
        if self._deliveries.has(FETCHED):
            self._renewal.start()
        self._deliveries.acknowledge()
        self._stopping.wait(min(self._settings.block_seconds, POLL_SECONDS))

    def _release_unstarted(self) -> None:
        self._deliveries.release(FETCHED, only=lambda each: self._shares_work or isinstance(each, LeasedRetry))

    def _start(self, fetched: list[Delivery]) -> list[Delivery]:
        """Mark as many deliveries as fit in one fetch as running, and read the next ones meanwhile."""
        self._started = clock.monotonic()
        size = self._sizer.fetch_size(fetched)
        self._turn_seconds = self._fetcher.turns.seconds_left(deliveries_by_source(fetched[:size]))
        self._renewal.start()
        self._sizer.begin()
        self._fetcher.prefetch(size, len(self._deliveries.of(FETCHED)) - size)
        return self._deliveries.start(fetched[:size])

    def _put_back_unfinished(self, running: list[Delivery], finished: list[Item]) -> None:
        self._progress.calls.record_own(())
        with self._relieving:  # no later relief finds a call, so this thread has the worker to itself again
            if len(finished) < len(running):
                done = {id(item.delivery) for item in (*finished, *self._detached)}
                self._deliveries.put_back([each for each in self._deliveries.of(RUNNING) if id(each) not in done])

    def _should_stop(self) -> bool:
        """Return whether to start no further delivery of this fetch. It must not block the event loop."""
        if self._stopping.is_set():
            return True
        is_over = self._sizer.is_overrun or self._sizer.has_run_for(self._turn_seconds)
        if is_over and not self._processor.is_splitting:  # the parts would form the same batch again
            return True
        is_long = clock.monotonic() >= self._started + _LONG_FETCH_SECONDS
        return is_long and not is_on_loop() and self._limits.is_paused_by_operator(in_transaction=True)

    def _relieve(self) -> None:
        """From the renewal thread, during a slow call: release the deliveries after it, and settle those before it."""
        with self._relieving:
            if (others := self._processor.detach(RELEASE_SECONDS)) is None:
                return
            self._detached += [item for item in others if item.outcome]
            unstarted = {id(item.delivery) for item in others if not item.outcome}
            self._deliveries.release(RUNNING, only=lambda each: id(each) in unstarted)
            self._deliveries.release(FETCHED, PREFETCHED)
            self._settle_detached()
            self._deliveries.acknowledge()  # repeats one that failed

    def _settle_detached(self) -> None:
        if items := self._detached:
            self._processor.for_another_thread(lambda _: None).confirm(items)
            self._detached = []
            self._deliveries.put_back([item.delivery for item in items if not item.outcome])
            self._detached_counts += self._settle([item for item in items if item.outcome], 0.0)
