"""Run a consumer's handlers without any server: each event twice, in another order every time, in milliseconds.

What is decided about an event is decided by `consumer.processing`, as in production: only the ledger is in memory here, and failures
are tried again at once. What is not here is PostgreSQL itself, and what two processes do to each other; for that there are the
pytest fixtures (docs/how-to/testing.md).
"""

from __future__ import annotations

import itertools
import json
import random
import re
import sqlite3
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from typing import Any, cast

import psycopg
import sqlalchemy
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from consumer.handlers import Consumer, Execute, Registered
from consumer.ledger import DeadLetter, Entity, Ledger, Wait, Waiting
from consumer.payloads import Payload
from consumer.processing.bookkeeping import Bookkeeper, LockWait
from consumer.processing.django_orm import AliasFinder
from consumer.processing.errors import brief
from consumer.processing.guard import ENDED
from consumer.processing.invocation import Invocation, check_thread, execute
from consumer.processing.outcomes import Item, Limits, Outcome
from consumer.processing.outcomes import decode as decode_item
from consumer.processing.reporting import Reporter
from consumer.processing.runner import Callbacks, Runner
from consumer.processing.transactions import Transactions
from outbox.envelope import (
    LIFO,
    PRIORITY,
    QUEUE_PREFIX,
    RUN_AT,
    Envelope,
    Event,
    Job,
    decode,
    decode_json,
    is_queue,
    wire,
)
from outbox.errors import HandlerMisuse, SettingsError
from outbox.transport import Delivery

_SEEDS = 2**32


def envelope(event: Event, payload_type: Any = None, *, delivery_count: int = 1) -> Envelope:
    """The event as a handler receives it, for calling one directly: encoded, put on the wire, and decoded again.

    Args:
        payload_type: what the handler's annotation says, `Payment` of ``Envelope[Payment]``.

    Raises:
        PayloadMismatch: the payload is not of that type.
    """
    received = decode(event.topic, _fields(event), delivery_count)
    return received if payload_type in (None, Any) else Payload(payload_type).typed(received)


def _fields(event: Event) -> dict[bytes, bytes]:
    """The event as an entry of a stream, as the relay would write it."""
    version = None if event.version is None else str(event.version)
    at = event.time or (None if event.id.version == 7 else datetime.now(UTC))  # as `outbox.record` does
    time = at and at.astimezone(UTC).isoformat()
    headers = json.dumps(dict(event.all_headers)) if event.all_headers else None
    row = (event.data, str(event.id), event.type, event.key, version, event.content_type, time, event.source, headers)
    ((entry,),) = (run.entries() for run in wire([row]))
    return entry


@dataclass(frozen=True, slots=True)
class Failed:
    """A handler failed with an event, for the so manieth time."""

    event: Envelope
    error: BaseException
    attempt: int


@dataclass(frozen=True, slots=True)
class Unfinished:
    """An event that was not applied.

    Attributes:
        reason: as in ``dead_letters`` and ``message_failures``: ``rejected``, ``attempts``, ``no_key``, …; ``failed``,
            ``no_handler``, ``gap``.
        error: in words.
    """

    event: Envelope
    reason: str
    error: str | None = None


@dataclass(slots=True)
class Result:
    """What became of the events of one `Rehearsal.deliver`, and of those that had waited.

    Attributes:
        seed: what the order was drawn from.
        deliveries: how many deliveries and tries ended how.
        failures: every time that a handler failed.
        dead: what was put aside.
        waiting: what still waits: for a handler, for the versions before it, or for another try.
        recorded: what handlers recorded with `outbox.record` through SQLAlchemy, in transactions that were committed; jobs as
            `outbox.Job`.
        returned: the results of jobs, by their ids.
    """

    seed: int
    deliveries: Counter[str] = field(default_factory=Counter)
    failures: list[Failed] = field(default_factory=list)
    dead: list[Unfinished] = field(default_factory=list)
    waiting: list[Unfinished] = field(default_factory=list)
    recorded: list[Event] = field(default_factory=list)
    returned: dict[uuid.UUID, Any] = field(default_factory=dict)
    _ended: dict[uuid.UUID, str] = field(default_factory=dict)

    @property
    def outcomes(self) -> Counter[str]:
        """How many events ended how: ``{"applied": 2, "stale": 1}``."""
        return Counter(self._ended.values())

    def note(self, event: Envelope, outcome: str) -> None:
        """A delivery of the event ended so."""
        self.deliveries[outcome] += 1
        if outcome != "duplicate" or event.id not in self._ended:
            self._ended[event.id] = outcome

    def outcome(self, event: Event | Envelope) -> str | None:
        """How the event ended: applied, stale, ignored, dead, retry or parked; None: as nothing in this call."""
        return self._ended.get(event.id)


class Rehearsal:
    """A consumer with a ledger in memory, which it keeps from one `deliver` to the next.

    Args:
        consumer: the handlers to run.
        session: makes what handlers get as their second argument, for each transaction anew or always the same: a SQLAlchemy
            Session on any database (its transaction is committed or rolled back as in production), or a stand-in of yours.
            Left out, they get None.
    """

    def __init__(self, consumer: Consumer, session: Callable[[], Any] | None = None) -> None:
        self._consumer = consumer
        self._ledger = _MemoryLedger()
        self._transactions = _SessionTransactions(session or (lambda: None), self._ledger)
        self._bookkeeper = Bookkeeper(consumer, cast(Ledger, self._ledger), Limits(), LockWait(0))
        self._reporter = _ResultReporter(consumer, Limits())
        self._receipts = 0

    def deliver(
        self, *events: Event, times: int = 2, shuffled: bool = True, seed: int | None = None, strict: bool = True
    ) -> Result:
        """Deliver events or jobs, and run again what waits from before and may be run now. A job that is to run later runs now.

        Args:
            times: how often each is delivered.
            shuffled: in random order, in batches of random sizes; otherwise as they are given, in one batch.
            seed: the seed that an earlier call printed, for its order.
            strict: raise what a handler raises, and refuse events that cannot be applied. False: see what the result says.

        Raises:
            Exception: the first that a handler raised. Everything has been delivered by then.
            AssertionError: an event was put aside, or nobody handles its type.
        """
        result = Result(random.SystemRandom().randrange(_SEEDS) if seed is None else seed)
        dice = random.Random(result.seed)
        left = [self._delivery(event) for _ in range(times) for event in events]
        if shuffled:
            print(f"consumer.testing: the order is that of seed={result.seed}")  # pytest shows it where a test fails
            dice.shuffle(left)
        self._reporter.result, self._transactions.committed_events = result, result.recorded
        self._run_waiting(self._ledger.wake_types(self._consumer), tried := Counter[int]())
        while left:
            size = dice.randint(1, len(left)) if shuffled else len(left)
            self._process(left[:size])
            left = left[size:]
            self._run_waiting([], tried)
        for number, wait in self._ledger.waits.items():
            assert wait.event is not None
            result.waiting.append(Unfinished(wait.event, self._ledger.waiting[number].reason, wait.error))
        if strict:
            _refuse_failures(result)
        return result

    def _delivery(self, event: Event) -> Delivery:
        self._receipts += 1
        return Delivery(event.topic, str(self._receipts), _fields(event))

    def _run_waiting(self, woken: Iterable[int], tried: Counter[int]) -> None:
        """Run what may be run, until it is done, waits for something else, or has failed often enough."""
        due = set(woken)
        while True:
            due |= self._ledger.woken
            self._ledger.woken.clear()
            for row in self._ledger.waiting.values():
                event = self._ledger.waits[row.id].event
                handler = event and self._consumer.handler(event.type)
                if row.reason == "failed" and handler and tried[row.id] < handler.retry.attempts:
                    due.add(row.id)
            rows = [row for row in self._ledger.waiting.values() if row.id in due]
            if not rows:
                return
            tried.update(row.id for row in rows)
            due.clear()
            self._process(rows)

    def _process(self, deliveries: Sequence[Delivery]) -> None:
        check_thread(self._consumer)
        items = [decode_item(delivery, self._consumer, Limits()) for delivery in deliveries]
        transactions = cast(Transactions, self._transactions)
        Runner(self._consumer, transactions, self._bookkeeper, self._reporter, Callbacks(), durable=True).run(items)
        self._reporter.add_to_result(items)
        if any(item.outcome is Outcome.HELD for item in items):
            raise AssertionError(
                "the session's transactions fail, so that not even a failure can be written down; see the log"
            )


class _ResultReporter(Reporter):
    """Adds outcomes and errors to the `Result`, besides logging them."""

    result: Result

    def hook_failed(self, item: Item, error: Exception) -> None:
        super().hook_failed(item, error)
        assert item.event is not None
        self.result.failures.append(Failed(item.event, error, 1))

    def add_to_result(self, items: Sequence[Item]) -> None:
        for item in items:
            assert item.event is not None
            self.result.note(item.event, str(item.outcome))
            if item.failure:
                tries = item.waiting.tries if item.waiting else 0
                self.result.failures.append(Failed(item.event, item.failure.error, tries + 1))
            if item.outcome is Outcome.APPLIED and item.result.json:
                self.result.returned[item.event.id] = decode_json(item.result.json)
            if item.outcome is Outcome.DEAD and item.dead_letter:
                self.result.dead.append(Unfinished(item.event, item.dead_letter.reason, item.dead_letter.error))


@cache
def _nowhere() -> sqlalchemy.Engine:
    """The database of those who have none: its transactions come to nothing."""
    return sqlalchemy.create_engine("sqlite://")


class _SessionTransactions:
    """Replaces `Transactions`: each transaction is a savepoint in the test's Session, plus the ledger in memory."""

    is_connected, is_reused = True, False

    def __init__(self, factory: Callable[[], Any], ledger: _MemoryLedger) -> None:
        self._factory, self._ledger = factory, ledger
        self._alias_finder = AliasFinder()
        self._listeners = ExitStack()
        self._snapshot: dict[str, Any] | None = None  # the ledger at BEGIN, while a transaction is open
        self._unreleased: SessionTransaction | None = None
        self.committed_events: list[Event] = []

    def begin(self, _unit: object) -> None:
        self.close()
        given = self._factory()
        given = given() if isinstance(given, scoped_session) else given
        if type(given).__name__.startswith("Async"):
            raise SettingsError(
                "session: must make a Session, not an AsyncSession; async handlers get one that is over it"
            )
        self._stand_in, self._is_stand_in = given, not isinstance(given, Session)
        self._session: Session = Session(_nowhere()) if self._is_stand_in else given
        self._has_own_work = self._session.in_transaction()
        self.recorded: list[Event] = []
        try:
            self._session.flush()
            self.connection = self._session.connection()
        except sqlalchemy.exc.SQLAlchemyError as error:
            raise SettingsError(f"session: it cannot begin a transaction: {brief(error)}") from error
        self.raw: Any = self.connection.connection.driver_connection
        if isinstance(self.raw, sqlite3.Connection) and not self.raw.in_transaction:
            self.connection.exec_driver_sql("BEGIN")  # otherwise releasing the savepoint would commit
        # A handler's rollback ends the inner savepoint; the outer one also covers anything that it does afterwards.
        self._savepoint = self.connection.begin_nested()
        self.connection.begin_nested()
        self._snapshot = self._ledger.snapshot()
        self._listeners.enter_context(self._recording())

    def invocation(self, handler: Registered) -> Invocation:
        django = self._alias_finder.find(self.raw) if isinstance(self.raw, psycopg.Connection) else None
        return Invocation(self._adapted(handler), self.connection, self.raw, django)

    def commit(self, *_: object, **__: object) -> None:
        if not self._savepoint.is_active or not getattr(self.raw, "in_transaction", True):
            raise HandlerMisuse(ENDED)
        self._end(commit=True)
        self._snapshot = None
        self.committed_events += self.recorded

    def rollback(self) -> None:
        if self._snapshot is not None:
            vars(self._ledger).update(self._snapshot)
            self._snapshot = None
            try:
                if not self._savepoint.is_active:
                    raise HandlerMisuse(ENDED)
                self._end(commit=False)
            except Exception:
                self._listeners.close()
                self._session.rollback()

    def after_transaction(self) -> AbstractContextManager[None]:
        return nullcontext()

    def barrier(self, _ids: object) -> Mapping[uuid.UUID, str]:
        return self._ledger.outcomes

    def _end(self, *, commit: bool) -> None:
        self._listeners.close()
        while self._savepoint.is_active and (savepoint := self.connection.get_nested_transaction()):
            (savepoint.commit if commit else savepoint.rollback)()
        if self._has_own_work or self._session.bind is self.connection:
            self._session.commit()
        else:  # bypass the test's Session, whose commit would run the application's hooks a second time
            self.connection.connection.commit()
            self._unreleased = self._session.get_transaction()

    def close(self) -> None:
        """Release the Session's connection, which after-commit hooks may have needed until now."""
        self.rollback()
        if self._unreleased is not None:
            self._unreleased.close()
            self._session.expire_all()
            self._unreleased = None

    disconnect = close

    def _adapted(self, handler: Registered) -> Registered:
        """Return the handler, wrapped to receive the stand-in if there is one."""
        if not self._is_stand_in:
            if handler.raw and not isinstance(self.raw, psycopg.Connection):
                raise SettingsError("a handler with raw=True needs a session over psycopg, or a stand-in of yours")
            return handler
        given = self._stand_in

        def function(event: Any, _: object) -> object:
            result = handler.function(event, given)
            if not isinstance(result, Execute):
                return result
            execute(result, given)
            return None

        return replace(handler, function=function)

    @contextmanager
    def _recording(self) -> Iterator[None]:
        """See what is recorded; where there is no outbox, since it is another database, that is all that happens."""

        def seen(connection: Any, statement: Any, several: Any, parameters: Any, options: Any) -> Any:
            if not isinstance(statement, sqlalchemy.Insert) or not {"xid", "event_id"} <= set(statement.table.c.keys()):
                return statement, several, parameters
            self.recorded += _events(statement)
            if connection.dialect.name == "postgresql":
                return statement, several, parameters
            return sqlalchemy.select(sqlalchemy.null()), [], {}

        def sent(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
            if found := _BY_PSYCOPG.match(statement):
                columns = found[1].split('", "')
                for at in range(0, len(parameters), len(columns)):
                    row = dict(zip(columns, parameters[at : at + len(columns)], strict=True))
                    self.recorded.append(_event(row | {"headers": row["headers"] and row["headers"].obj}))

        sqlalchemy.event.listen(self.connection, "before_execute", seen, retval=True)
        sqlalchemy.event.listen(self.connection, "before_cursor_execute", sent)
        try:
            yield
        finally:
            sqlalchemy.event.remove(self.connection, "before_execute", seen)
            sqlalchemy.event.remove(self.connection, "before_cursor_execute", sent)


def _events(statement: sqlalchemy.Insert) -> Iterator[Event]:
    """The events that the writer's statement inserts, where SQLAlchemy is to write it."""
    values = statement.compile(dialect=postgresql.dialect()).params  # type: ignore[no-untyped-call]  # SQLAlchemy has no types there
    for n in itertools.takewhile(lambda n: f"event_id_m{n}" in values, itertools.count()):
        row = {name.removesuffix(f"_m{n}"): value for name, value in values.items() if name.endswith(f"_m{n}")}
        yield _event(row)


#: The writer's statement for psycopg; in it are the columns.
_BY_PSYCOPG = re.compile(r'INSERT INTO "[^"]+"."outbox" \("(event_id.*?)"\) VALUES ')


def _event(row: dict[str, Any]) -> Event:
    """The event that becomes this row of the outbox."""
    data, event_id, headers = row.pop("data"), row.pop("event_id"), dict(row.pop("headers") or {})
    payload = data if row["content_type"] else decode_json(data)
    if not is_queue(topic := row.pop("topic")):
        return Event(topic=topic, id=event_id, payload=payload, headers=headers, **row)
    at, priority, lifo = headers.pop(RUN_AT, None), headers.pop(PRIORITY, "normal"), LIFO in headers
    headers.pop(LIFO, None)
    return Job(
        queue=topic.removeprefix(QUEUE_PREFIX), id=event_id, payload=payload, headers=headers, lifo=lifo,
        run_at=at and datetime.fromisoformat(at), priority=priority, **row,
    )  # fmt: skip


class _MemoryLedger:
    """`consumer.ledger.Ledger`, as far as `consumer.processing` uses it, for one process that is alone."""

    def __init__(self) -> None:
        self.outcomes: dict[uuid.UUID, str] = {}
        self.versions: dict[Entity, int] = {}
        self.waiting: dict[int, Waiting] = {}
        self.waits: dict[int, Wait] = {}
        self.woken: set[int] = set()
        self._ids = itertools.count(1)

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of the attributes that a rollback restores."""
        return {name: value.copy() for name, value in vars(self).items() if name != "_ids"}

    def wake_types(self, consumer: Consumer) -> list[int]:
        """What waits for a handler that there is by now."""
        return [
            number for number, wait in self.waits.items()
            if wait.reason == "no_handler" and wait.event and consumer.handler(wait.event.type)
        ]  # fmt: skip

    def claim(self, _: object, ids: Iterable[uuid.UUID], _patience: float) -> set[uuid.UUID]:
        fresh = set(ids) - self.outcomes.keys()
        self.outcomes |= dict.fromkeys(fresh, "applied")
        return fresh

    def take(self, _: object, waiting: Sequence[Waiting], _patience: float) -> set[int]:
        return {row.id for row in waiting} & self.waiting.keys()

    def retake(self, _: object, ids: Iterable[uuid.UUID], _patience: float) -> set[uuid.UUID]:
        self.outcomes |= dict.fromkeys(ids, "applied")  # there is nobody else who could have done it
        return set(ids)

    def lock_versions(self, _: object, entities: Iterable[Entity], _patience: float) -> dict[Entity, int | None]:
        return {entity: self.versions.get(entity) for entity in entities}

    def raise_versions(self, _: object, reached: Mapping[Entity, int]) -> None:
        self.versions |= reached

    def wake(self, _: object, reached: Mapping[Entity, int], _limit: int) -> None:
        gaps = {
            (wait.event.topic, wait.event.key, wait.event.version): number
            for number, wait in self.waits.items() if wait.reason == "gap" and wait.event
        }  # fmt: skip
        for entity, version in reached.items():
            while (number := gaps.get((entity.topic, entity.key, version := version + 1))) is not None:
                self.woken.add(number)

    def mark(self, _: object, ids: Iterable[uuid.UUID], outcome: str) -> None:
        self.outcomes |= dict.fromkeys(ids, outcome)

    def wait(self, _: object, waits: Sequence[Wait]) -> None:
        for wait in waits:
            delivery = wait.delivery
            number = delivery.id if isinstance(delivery, Waiting) else next(self._ids)
            self.waits[number] = wait
            self.waiting[number] = Waiting(
                delivery.stream, delivery.receipt, delivery.fields, id=number, reason=wait.reason,
                attempts=wait.attempts, tries=wait.tries, starts=wait.starts,
            )  # fmt: skip

    def done_waiting(self, _: object, rows: Iterable[Waiting]) -> None:
        for row in rows:
            del self.waiting[row.id], self.waits[row.id]
            self.woken.discard(row.id)

    def bury(self, _: object, letters: Sequence[DeadLetter], _patience: float) -> None:
        """They are in the result."""


def _refuse_failures(result: Result) -> None:
    hint = f"deliver(seed={result.seed}, …) repeats it; with strict=False the result tells"
    for failure in result.failures:
        failure.error.add_note(f"with {failure.event.type} {failure.event.id}; {hint}")
        raise failure.error
    for some, what in ((result.dead, "was put aside"), (result.waiting, "waits")):
        for each in some:
            if each.reason != "gap" and result.outcome(each.event):  # or it waits from an earlier call
                error = f" ({each.error})" if each.error else ""
                raise AssertionError(f"{each.event.type} {each.event.id} {what}: {each.reason}{error}; {hint}")
