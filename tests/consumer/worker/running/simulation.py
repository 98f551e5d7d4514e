"""Run a worker's fetcher, dispatchers and pool on simulated time, with models of the servers and the handlers.

Each handler thread is a greenlet, which runs until it lets time pass. A run is therefore deterministic.
"""

from __future__ import annotations

import heapq
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
from greenlet import getcurrent, greenlet

from consumer.ledger import LeasedRetry
from consumer.ledger.polls import Findings
from consumer.processing.outcomes import APPLIED, IGNORED, RETRY, Item
from consumer.settings import ConsumerSettings
from consumer.worker.batch_size import BatchSizer
from consumer.worker.deliveries import Deliveries
from consumer.worker.fetching.fetcher import Fetcher
from consumer.worker.polling import POLL_SECONDS
from consumer.worker.running.concurrent import ConcurrentDispatcher
from consumer.worker.running.pool import HandlerPool
from consumer.worker.running.serial import SerialDispatcher
from consumer.worker.sources import source_of
from consumer.worker.suspects import SuspectLock
from outbox import clock
from outbox.scheduler import PacedTimer, Scheduler
from outbox.transport import Delivery, is_queue

ROUND_TRIP_SECONDS = 0.002
#: The cost of reading and decoding a delivery, which no handler's time includes.
DECODE_SECONDS = 0.0005
#: Small enough that a page of ignored events takes less than a turn, as it does with the real costs and the default.
BATCH_SIZE = 200
#: The cost of one pass through the worker's loop, so that time also passes while it calls no server.
_STEP_SECONDS = 0.0005
#: Far longer than the work of any test takes.
_GIVE_UP_SECONDS = 3600.0
_NEVER = float("inf")
_FIELDS = {b"data": b"{}"}
_HANDLER: Any = SimpleNamespace(batch=False, transactional=True, asynchronous=False)


@dataclass(frozen=True)
class Work:
    """Events that arrive together on one topic or queue.

    Attributes:
        seconds: The duration of a call. None if the consumer ignores the events.
        retry_seconds: If set, the first attempt fails, and a retry of this duration is due at once.
        is_urgent: On a queue, the jobs overtake the others.
        is_abandoned: On a topic, another worker has read the events, and its claims have expired.
    """

    source: str
    events: int
    seconds: float | None
    at: float = 0.0
    retry_seconds: float | None = None
    is_urgent: bool = False
    is_abandoned: bool = False


@dataclass(frozen=True)
class Call:
    """A handler's call, or the decoding of an ignored event. The event had been available since `due`."""

    source: str
    work: Work
    due: float
    start: float
    end: float
    was_released: bool


@dataclass
class _Event:
    work: Work
    due: float
    was_released: bool = False


class _Time:
    """The clock, and the greenlets that wait for it."""

    def __init__(self) -> None:
        self.now = 0.0
        self._main = getcurrent()
        self._sleepers: list[tuple[float, int, greenlet]] = []
        self._numbers = count()

    def spawn(self, task: Callable[[], None]) -> None:
        heapq.heappush(self._sleepers, (self.now, next(self._numbers), greenlet(task, self._main)))

    def sleep(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Let time pass. The worker's own thread runs the others meanwhile, and wakes early if `until` holds."""
        end = self.now + seconds
        if getcurrent() is not self._main:
            heapq.heappush(self._sleepers, (end, next(self._numbers), getcurrent()))
            self._main.switch()
            return
        while not until():
            if not self._sleepers or self._sleepers[0][0] > end:
                self.now = end
                return
            self.now, _, sleeper = heapq.heappop(self._sleepers)
            sleeper.switch()


@dataclass
class _Servers:
    """Redis and the table of retries, as the transport, the subscription and the gateway show them."""

    time: _Time
    is_queue: bool
    upcoming: deque[Work]
    unread: dict[str, deque[Delivery]]
    released: dict[str, list[Delivery]]
    events: dict[str, _Event] = field(default_factory=dict)  # by receipt
    retries: deque[Delivery] = field(default_factory=deque)

    def read(self, group: str, name: str, streams: list[str], size: int, wait: float) -> list[Delivery]:
        self.time.sleep(ROUND_TRIP_SECONDS)
        self._publish()
        if wait and not any(self.unread[stream] for stream in streams):
            next_at = self.upcoming[0].at if self.upcoming else _NEVER
            self.time.sleep(min(wait, next_at - self.time.now))
            self._publish()
        return [delivery for stream in streams for delivery in _take(self.unread[stream], size)]

    def _publish(self) -> None:
        while self.upcoming and self.upcoming[0].at <= self.time.now:
            work = self.upcoming.popleft()
            deliveries = [Delivery(work.source, self._register(work, work.at), _FIELDS) for _ in range(work.events)]
            if work.is_abandoned:
                self.hand_back("", "", deliveries)
            elif work.is_urgent and self.is_queue:
                self.unread[work.source].extendleft(deliveries)
            else:
                self.unread[work.source].extend(deliveries)

    def _register(self, work: Work, due: float) -> str:
        receipt = f"{len(self.events):09}"
        self.events[receipt] = _Event(work, due)
        return receipt

    def hand_back(self, group: str, name: str, deliveries: Sequence[Delivery]) -> None:
        for delivery in reversed(deliveries):
            if self.is_queue:
                self.unread[delivery.stream].appendleft(delivery)
            else:
                self.released[delivery.stream].append(delivery)
                self.events[delivery.receipt].was_released = True

    def unclaimable(self, streams: list[str], idle_seconds: float) -> set[str]:
        found = {stream for stream in streams if not (is_queue(stream) or self.released[stream])}
        if not all(map(is_queue, streams)):
            self.time.sleep(ROUND_TRIP_SECONDS)
        return found

    def claim(self, stream: str, idle_seconds: float, size: int, cursor: str | None) -> SimpleNamespace:
        self.time.sleep(ROUND_TRIP_SECONDS)
        pending = sorted(self.released[stream], key=lambda delivery: delivery.receipt)
        ahead = [delivery for delivery in pending if delivery.receipt > (cursor or "")]
        claimed = ahead[:size]
        receipts = {delivery.receipt for delivery in claimed}
        self.released[stream] = [delivery for delivery in pending if delivery.receipt not in receipts]
        return SimpleNamespace(deliveries=claimed, cursor=claimed[-1].receipt if len(ahead) > size else None)

    def add_retry(self, work: Work) -> None:
        self.retries.append(LeasedRetry(work.source, self._register(work, self.time.now), _FIELDS))

    def lease(
        self, seconds: float, size: int, suspects: bool, token: object, except_topics: object
    ) -> tuple[list[Delivery], float]:
        """Also return when to try again, in place of the worker's poll."""
        self.time.sleep(ROUND_TRIP_SECONDS)
        return _take(self.retries, size), POLL_SECONDS

    def release(self, rows: Sequence[Delivery]) -> None:
        self.retries.extendleft(reversed(rows))


def _take(deliveries: deque[Delivery], size: int) -> list[Delivery]:
    return [deliveries.popleft() for _ in range(min(size, len(deliveries)))]


class _Inert:
    """A collaborator that has no bearing on the schedule. Its other methods do nothing."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments, **options: None


class _Processor(_Inert):
    """Lets the time of each call pass, and records it."""

    def __init__(self, servers: _Servers, sizer: BatchSizer, calls: list[Call]) -> None:
        super().__init__(handler_seconds=0.0, call_seconds=0.0, is_splitting=False)
        self._servers = servers
        self._time = servers.time
        self._sizer = sizer
        self._calls = calls
        self._items: list[Item] = []  # of the current run
        self._current: Item | None = None
        self._called_at = 0.0

    def for_another_thread(self, listener: object) -> _Processor:
        return _Processor(self._servers, self._sizer, self._calls)

    def decode(self, deliveries: Sequence[Delivery]) -> list[Item]:
        self._time.sleep(DECODE_SECONDS * len(deliveries))
        items = [Item(delivery) for delivery in deliveries]
        for item in items:
            if self._servers.events[item.delivery.receipt].work.seconds is None:
                item.outcome = IGNORED
                self._record(item, 0.0)
            else:
                item.handler = _HANDLER
        return items

    def run(self, deliveries: Sequence[Delivery], *callbacks: Any) -> list[Item]:
        items = self.decode(deliveries)
        self.run_items(items, *callbacks)
        return items

    def run_items(self, items: list[Item], should_stop: Callable[[], bool], progress: Callable[[], None]) -> None:
        self.handler_seconds = 0.0
        self._items = items
        for item in list(items):
            if not (item.outcome or should_stop()) and item in self._items:
                self._call(item)
                progress()

    def detach(self, seconds: float) -> list[Item] | None:
        if self._current is None or self._time.now < self._called_at + seconds:
            return None
        others = [item for item in self._items if item is not self._current]
        self._items = [self._current]
        return others

    def _call(self, item: Item) -> None:
        work = self._servers.events[item.delivery.receipt].work
        seconds = work.retry_seconds if item.leased_retry else work.seconds
        assert seconds is not None
        self._sizer.handler_started([item])
        self._record(item, seconds)
        self._current = item
        self._called_at = self._time.now
        self._time.sleep(seconds)
        self._current = None
        self.handler_seconds += seconds
        item.seconds = seconds
        item.outcome = APPLIED
        if work.retry_seconds and not item.leased_retry:
            item.outcome = RETRY
            self._servers.add_retry(work)

    def _record(self, item: Item, seconds: float) -> None:
        event = self._servers.events[item.delivery.receipt]
        now = self._time.now
        self._calls.append(
            Call(source_of(item.delivery), event.work, event.due, now, now + seconds, event.was_released)
        )


@contextmanager
def _simulated_time() -> Iterator[_Time]:
    time = _Time()
    own_thread = threading.current_thread()
    real_monotonic = clock.monotonic

    def monotonic() -> float:
        # The deadline thread outlives other tests. On this clock, it would sleep through their deadlines.
        if threading.current_thread() is own_thread:
            return time.now
        return real_monotonic()

    def wait(pool: HandlerPool, seconds: float) -> bool:
        time.sleep(seconds, until=lambda: bool(pool._finished))
        return bool(pool._finished)

    def prefetch_thread(target: Callable[..., None], args: tuple[Any, ...], **options: Any) -> _Inert:
        return _Inert(start=lambda: target(*args))

    threads = _Inert(reserve=lambda *arguments: True, submit=time.spawn)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "monotonic", monotonic)
        patch.setattr(HandlerPool, "wait", wait)
        patch.setattr("consumer.worker.running.pool.HandlerThreads", lambda: threads)
        patch.setattr("consumer.worker.running.pool._MAX_SPACING_SECONDS", 0.0)
        patch.setattr("consumer.worker.fetching.reader.threading", SimpleNamespace(Thread=prefetch_thread))
        patch.setattr("consumer.worker.fetching.reader.decode_ahead", lambda deliveries: None)
        yield time


def simulate(mix: Sequence[Work], *, concurrency: int, queues: bool = False) -> list[Call]:
    """Run a worker until it has done all the work, and return the calls in the order of their starts."""
    sources = sorted({work.source for work in mix})
    expected = sum(work.events * (2 if work.retry_seconds else 1) for work in mix)
    calls: list[Call] = []
    with _simulated_time() as time:
        upcoming = deque(sorted(mix, key=lambda work: work.at))
        servers = _Servers(time, queues, upcoming, {name: deque() for name in sources}, {name: [] for name in sources})
        dispatcher = _dispatcher(servers, concurrency, calls)
        while len(calls) < expected:
            assert time.now < _GIVE_UP_SECONDS, "the worker has left work undone"
            dispatcher.step()
            time.sleep(_STEP_SECONDS)
        dispatcher.drain()
    return calls


def _dispatcher(servers: _Servers, concurrency: int, calls: list[Call]) -> SerialDispatcher | ConcurrentDispatcher:
    """Connect the real scheduling code to the models, as `Worker` connects it to the servers."""
    time = servers.time
    sources = list(servers.unread)
    settings = ConsumerSettings.model_construct(
        concurrency=concurrency, max_connections=concurrency, batch_size=BATCH_SIZE, lanes={}
    )
    consumer = SimpleNamespace(
        name="simulated",
        topics=sources,
        schedules=(),
        has_queues=servers.is_queue,
        has_key_order=False,
        is_transactional=True,
        longest_timeout_seconds=None,
    )
    context: Any = _Inert(
        consumer=consumer,
        settings=settings,
        transport=_Inert(read=servers.read, hand_back=servers.hand_back, ack=lambda *_: time.sleep(ROUND_TRIP_SECONDS)),
        gateway=_Inert(lease=servers.lease, release=servers.release, ledger=None),
        state=_Inert(),
        stopping=_Inert(wait=time.sleep),
        suspect_lock=SuspectLock(threading.Lock()),
        acknowledgement_delay=_Inert(seconds_for=lambda *arguments: 0.0),
        pace=_Inert(is_resting=False, timer=lambda: PacedTimer(_Inert(delay=lambda seconds, _: seconds))),
    )
    sizer = BatchSizer(BATCH_SIZE, lambda: len(sources), after_crash=False, jobs=servers.is_queue)
    checkpointer: Any = _Inert()
    barrier: Any = _Inert(confirm_delayed=lambda items: True)
    deliveries = Deliveries(context, checkpointer, barrier)
    subscription: Any = _Inert(is_open=True, claim=servers.claim, unclaimable=servers.unclaimable)
    limits: Any = _Inert(too_many_retries=False, paused_topics={}, topics_with_too_many_dead=[], due_at=_NEVER)
    gaps: Any = _Inert(available_streams=lambda: sources, withheld=lambda found: set(), due_at=_NEVER)
    screens: Any = _Inert(check=lambda *arguments, **options: set(), mark=lambda found: set())
    poller: Any = _Inert(found=Findings(), due_at=_NEVER)
    fetcher = Fetcher(
        context,
        subscription,
        sizer,
        deliveries,
        limits,
        gaps,
        screens,
        None,
        poller=poller,
        feeds=screens,
        start_times=screens,
        before_read=Scheduler(),
        suspects=False,
    )
    processor: Any = _Processor(servers, sizer, calls)
    progress: Any = _Inert(calls=_Inert(), transaction_finished=sizer.transaction_finished)
    renewal: Any = _Inert(is_suspended=False)
    dispatcher = ConcurrentDispatcher if concurrency > 1 else SerialDispatcher
    return dispatcher(context, processor, sizer, deliveries, fetcher, limits, progress, renewal)
