"""Deliver events to a consumer's handlers, repeatedly and out of order."""

from __future__ import annotations

import random
import uuid
import warnings
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Self, cast

from consumer.handlers import Consumer
from consumer.handlers.subscriptions import check_subscriptions
from consumer.handlers.validation import check_version_scopes
from consumer.ledger import Ledger, OrderingKey
from consumer.ledger.retries import POSTPONED
from consumer.processing.barrier import Barrier
from consumer.processing.bookkeeping import Bookkeeper, LockWait
from consumer.processing.calls.lifespan import LifespanUser
from consumer.processing.calls.wrapper import check_thread
from consumer.processing.decoding import decode as decode_item
from consumer.processing.durability import Durability
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.lending.adapters.sqlalchemy_listeners import install_listeners
from consumer.processing.outcomes import Item, Outcome
from consumer.processing.recovery import Recovery
from consumer.processing.runner import Callbacks, Steps, UnitRunner
from consumer.testing.events import check_advance, stream_fields
from consumer.testing.ledger import MemoryLedger
from consumer.testing.results import Result, ResultReporter, Unfinished, raise_failures
from consumer.testing.transactions import RehearsalTransactions
from outbox.envelope import Event, decode, is_queue
from outbox.envelope.events import delayed_until
from outbox.text.spelling import closest_name
from outbox.transport import Delivery
from outbox.transport.naming import qualified, queue_of

_SEEDS = 2**32


@dataclass(frozen=True, slots=True)
class _Entry:
    """An event as a relay would publish it. Each delivery of it has the same default time."""

    topic: str
    fields: dict[bytes, bytes]
    outbox: str | None


class Rehearsal:
    """Runs a consumer with an in-memory ledger that persists across `deliver` calls.

    The consumer's lifespan runs around each call, or once if the rehearsal is used as a context manager.

    Args:
        consumer: The handlers to run.
        session: Omit it if the consumer has a ``database``, which may be PostgreSQL or SQLite; a sessionmaker replaces
            that. Otherwise it is a factory called for each transaction, which may return the same object each time. If
            it returns a SQLAlchemy Session, on either database, the handler runs on that Session's connection and is
            committed or rolled back as in production. Any other object is passed as the handler's second argument. By
            default, handlers receive None.

    Raises:
        SettingsError: A worker would refuse the consumer, for example because it has no topics.
    """

    def __init__(self, consumer: Consumer, session: Callable[[], Any] | None = None) -> None:
        check_subscriptions(consumer)
        check_version_scopes(consumer.name, consumer.handler_table)
        install_listeners(consumer)
        self._consumer = consumer
        self._ledger = MemoryLedger()
        self._transactions = RehearsalTransactions(consumer, session, self._ledger)
        self._reporter = ResultReporter(consumer, ProcessingLimits())
        self._reporter.advise_on_parameters()
        bookkeeper = Bookkeeper(consumer, cast(Ledger, self._ledger), ProcessingLimits(), LockWait(0))
        barrier = Barrier(lambda ids, *_, **__: self._ledger.processed.outcomes_of(ids), LockWait(0), self._reporter)
        recovery = Recovery(consumer, LockWait(0), self._reporter)
        self._steps = Steps(consumer, bookkeeper, barrier, recovery, self._reporter)
        self._receipts = 0
        self._delayed: dict[tuple[str, uuid.UUID], tuple[datetime, _Entry]] = {}  # by topic and ID, with the due time
        self._lifespan = LifespanUser(consumer)

    def __enter__(self) -> Self:
        self._lifespan.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self._lifespan.release()

    def deliver(
        self,
        *events: Event,
        times: int = 2,
        shuffled: bool = True,
        seed: int | None = None,
        strict: bool = True,
        outbox: str | None = None,
        advance: timedelta | None = None,
    ) -> Result:
        """Deliver events or jobs, and retry waiting events that can now run.

        A delayed event waits in the rehearsal until it is due, and then follows the others. Delayed jobs run
        immediately.

        As in production, the consumer receives only those of its own topics or queues. Within
        `outbox.context.bind`, the events carry its values, as if they had been recorded there.

        Args:
            times: Deliveries per event.
            shuffled: Interleave the keys at random, in groups of random sizes. The events of each key arrive in
                reverse order, except that `Order.KEY` events keep the order given. If False, deliver one group in
                the given order.
            seed: A seed printed by an earlier call, to reproduce its order.
            strict: Raise for handler errors and events that cannot be applied. If False, inspect the result instead.
            outbox: The value of `Envelope.outbox`.
            advance: The time that passes for the delayed events of this call and of earlier ones.

        Raises:
            Exception: The first handler error, after all events have been delivered.
            AssertionError: An event was dead-lettered, has no handler, or has a version but no stated order; or its
                topic or queue seems to be a mistake.
        """
        check_advance(advance)
        events = self._own(events, strict)
        result = Result(random.SystemRandom().randrange(_SEEDS) if seed is None else seed)
        rng = random.Random(result.seed)
        entries = self._hold_delayed(events, outbox)
        left = [self._delivery(entry) for entry in entries * times]
        if shuffled:
            print(f"consumer.testing: delivery order uses seed={result.seed}")  # pytest shows it on failure
            left = self._shuffled(left, rng)
        self._reporter.result, self._transactions.committed_events = result, result.recorded
        with LifespanUser(self._consumer):
            self._run_waiting(self._ledger.retries.wake_types(self._consumer), tried := Counter[int]())
            while left:
                size = rng.randint(1, len(left)) if shuffled else len(left)
                self._process(left[:size])
                left = left[size:]
                self._run_waiting([], tried)
            for entry in self._release_due(advance or timedelta(0)):
                self._process([self._delivery(entry) for _ in range(times)])
                self._run_waiting([], tried)
        for _, entry in self._delayed.values():
            result.waiting.append(Unfinished(decode(entry.topic, entry.fields, 1, entry.outbox), "delayed"))
        for wait in self._ledger.retries.scheduled.values():
            assert wait.event is not None
            is_postponed = wait.error_class == POSTPONED
            result.waiting.append(Unfinished(wait.event, "postponed" if is_postponed else wait.reason, wait.error))
        if strict:
            raise_failures(result)
        return result

    def _own(self, events: Sequence[Event], strict: bool) -> tuple[Event, ...]:
        """Return the events that the consumer reads. Report another if its topic seems to be misspelled."""
        consumer = self._consumer
        own = tuple(event for event in events if event.topic in consumer.topics)
        names = [queue_of(topic) for topic in consumer.topics]
        for event in events:
            if event.topic in consumer.topics or consumer.handler_table.ignores(event.topic, event.type):
                continue
            name = queue_of(event.topic)
            near = closest_name(name, names)
            if near and consumer.handler(event.type):
                kind, own_kind = ("queue" if is_queue(each) else "topic" for each in (event.topic, consumer.topics[0]))
                hint = f"did you mean {own_kind} {near!r}?"
                problem = (
                    f"{event.type} is not delivered: consumer {consumer.name} does not read {kind} {name!r}; {hint}"
                )
                if strict:
                    raise AssertionError(problem)
                warnings.warn(problem, stacklevel=3)
        return own

    def _hold_delayed(self, events: Sequence[Event], outbox: str | None) -> list[_Entry]:
        """Keep the delayed events for `_release_due`, and return the others."""
        immediate = []
        for event in events:
            entry = _Entry(event.topic, stream_fields(event), outbox)
            if due_at := delayed_until(event):
                self._delayed.setdefault((event.topic, event.id), (due_at, entry))
            else:
                immediate.append(entry)
        return immediate

    def _release_due(self, advance: timedelta) -> list[_Entry]:
        """Shorten every delay, and remove and return the due events in the order of their due times."""
        now = datetime.now(UTC)
        due = []
        for key, (due_at, entry) in sorted(self._delayed.items(), key=lambda item: item[1][0]):
            if due_at - now <= advance:
                del self._delayed[key]
                due.append(entry)
            else:
                self._delayed[key] = due_at - advance, entry
        return due

    def _delivery(self, entry: _Entry) -> Delivery:
        """Publish in the order of the versions, because a test may create an older event after a newer one."""
        self._receipts += 1
        version = int(entry.fields.get(b"version", 0))
        return Delivery(qualified(entry.topic, entry.outbox), f"{version}-{self._receipts}", entry.fields)

    def _shuffled(self, deliveries: Sequence[Delivery], rng: random.Random) -> list[Delivery]:
        """Shuffle, then fill the places of each key in reverse order, but keep the order of `Order.KEY` deliveries.

        A random order within a key would often be the given one, which a handler that ignores order passes.
        """
        items = [decode_item(delivery, self._consumer, ProcessingLimits()) for delivery in deliveries]
        in_order: dict[OrderingKey, deque[Delivery]] = defaultdict(deque)
        stacks: dict[OrderingKey, list[Item]] = defaultdict(list)
        for item in items:
            if key := item.ordering_key:
                in_order[key].append(item.delivery)
            if key := _topic_and_key(item):
                stacks[key].append(item)
        rng.shuffle(items)
        for place, item in enumerate(items):
            if key := _topic_and_key(item):
                items[place] = stacks[key].pop()
        return [in_order[key].popleft() if (key := item.ordering_key) else item.delivery for item in items]

    def _run_waiting(self, woken: Iterable[int], tried: Counter[int]) -> None:
        """Retry runnable events until they finish, are parked or exhaust their attempts."""
        due = set(woken)
        while True:
            due |= self._ledger.retries.woken | self._ledger.unblocked()
            self._ledger.retries.woken.clear()
            for row in self._ledger.retries.rows.values():
                event = self._ledger.retries.scheduled[row.id].event
                handler = event and self._consumer.handler_table.find(event.topic, event.type)
                if row.dead_letter or (row.reason == "failed" and handler and tried[row.id] < handler.retry.attempts):
                    due.add(row.id)
            rows = [replace(row, starts=row.starts + 1) for row in self._ledger.retries.rows.values() if row.id in due]
            if not rows:
                return
            tried.update(row.id for row in rows)
            due.clear()
            self._process(rows)

    def _process(self, deliveries: Sequence[Delivery]) -> None:
        check_thread(self._consumer)
        items = [decode_item(delivery, self._consumer, ProcessingLimits()) for delivery in deliveries]
        durability = Durability(durable=True, has_jobs=self._consumer.has_queues)
        UnitRunner(items, self._steps, self._transactions, durability, Callbacks()).run_units()
        self._reporter.add_to_result(items)
        if any(item.outcome is Outcome.LOCKED for item in items):
            raise AssertionError("the session's transactions fail, so the failure cannot be recorded; see the log")


def _topic_and_key(item: Item) -> OrderingKey | None:
    if item.event is None or item.event.key is None:
        return None
    return item.event.topic, item.event.key
