"""The public API for defining a `Consumer` and its handlers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from datetime import timedelta, tzinfo
from typing import Any, Concatenate, Literal, Protocol, TypeVar, overload

from consumer.copies.definition import KeptCopy
from consumer.handlers.arguments import Arguments
from consumer.handlers.celery_names import explaining_options
from consumer.handlers.dead_callback import DeadCallback
from consumer.handlers.options import Order, Retry
from consumer.handlers.session_config import SessionConfig
from consumer.handlers.signatures import accepting_job
from consumer.handlers.table import CATCH_ALL, HandlerTable, Registered, Wrapper
from consumer.handlers.tasks import P, R, Task
from consumer.handlers.validation import (
    check_called,
    check_database_type,
    check_handled,
    check_hook,
    check_ignored_order,
    check_job_type,
    check_method,
    check_name,
    check_order,
    check_own_queue,
    check_retry,
    check_sources,
    check_start,
    check_timeout,
    check_transaction,
    check_type,
    warn_of_pattern,
)
from consumer.schedules import Schedule, parse_rule
from outbox.envelope import QUEUE_PREFIX, Envelope, is_queue
from outbox.envelope.event_type import EventType
from outbox.errors import SettingsError

Handler = Callable[[Any, Any], object]
Lifespan = Callable[
    [], Iterator[object] | AsyncIterator[object] | AbstractContextManager[object] | AbstractAsyncContextManager[object]
]
F = TypeVar("F", bound=Handler | Callable[[Any], object])
W = TypeVar("W", bound=Wrapper)
L = TypeVar("L", bound=Lifespan)
_Periodic = TypeVar("_Periodic", bound=Handler | Callable[[Any], object] | Callable[[], object])
_Callback = TypeVar("_Callback", bound=Callable[[Any, Any, Any], object] | Callable[[Any, Any], object])
T = TypeVar("T")


class _HandlerDecorator(Protocol[T]):
    """Makes type checkers compare a handler's payload type with that of its `EventType`."""

    def __call__(
        self, function: Callable[Concatenate[Envelope[T], P], R], /
    ) -> Callable[Concatenate[Envelope[T], P], R]: ...


class _BatchDecorator(Protocol[T]):
    """The same for a batch handler."""

    def __call__(
        self, function: Callable[Concatenate[list[Envelope[T]], P], R], /
    ) -> Callable[Concatenate[list[Envelope[T]], P], R]: ...


class Consumer:
    """A named set of handlers, for events on topics (`on`) or jobs on queues (`job`, `task`).

    Args:
        name: Identifies the Redis consumer group and the ledger rows, so renaming creates a new consumer. Up to 100
            letters, digits and ``._/-``.
        topics: The topics to read.
        queues: The queues to read, instead of topics. A queue has one consumer.
        start: Where to begin in a topic that is new to this consumer. ``"earliest"`` backfills every event that the
            outbox retains, and ``"latest"`` skips those that were published before the consumer's first start.
            By default it begins with the events still in Redis, and reports any that it skipped.
        retry: The default retry policy for its handlers.
        database: The application's SQLAlchemy engine, sessionmaker or scoped session, sync or async; Flask-SQLAlchemy's
            ``db``; or a Django alias. Everything that a handler does through it joins the event's transaction. It is
            read when a worker starts. By default, handlers run on a psycopg connection of the consumer.
        session_factory: Instead of `database`: a sessionmaker, async_sessionmaker, scoped_session or Session subclass.
            Handlers' sessions get its class, options, listeners and engine settings, on the consumer's connection.

    Attributes:
        topics: The topic names. Queues appear with their prefix (``queue/mail``).
        dead_callback: The callback registered with `on_dead`, if any.
        schedules: The schedules registered with `periodic`.

    Raises:
        SettingsError: An argument is invalid, or both topics and queues are given.
    """

    def __init__(
        self,
        name: str,
        *,
        topics: Iterable[str] = (),
        queues: Iterable[str] = (),
        start: Literal["earliest", "latest"] | None = None,
        retry: Retry | None = None,
        database: object = None,
        session_factory: Callable[..., Any] | None = None,
    ) -> None:
        check_name(name)
        self.name = name
        self.topics = check_sources(name, topics, queues)
        self.has_queues = is_queue(self.topics[0])
        check_start(start, has_queues=self.has_queues)
        self.start = start
        self.retry = check_retry(self.name, retry) or Retry()
        check_database_type(name, database, session_factory)
        self.database = database
        self.session_config = SessionConfig.from_factory(session_factory)
        self.wrapper: Wrapper | None = None
        self.lifespan_function: Lifespan | None = None
        self.handler_table = HandlerTable(name, self.topics)  # internal
        self.dead_callback: DeadCallback | None = None
        self.schedules: list[Schedule] = []
        self.copies: list[KeptCopy] = []  # internal

    @overload
    def on(
        self,
        type: EventType[T],
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> _HandlerDecorator[T]: ...

    @overload
    def on(
        self,
        type: str,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Callable[[F], F]: ...

    @explaining_options
    def on(
        self,
        type: str | EventType,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Any:
        """Register the handler of an event type: ``handler(event)`` or ``handler(event, session)``, which may be async.

        Each call has its own transaction, which also writes the ledger row, and commits when the handler returns. If
        the handler raises, nothing is applied and the event is retried (see `Retry`); `consumer.Reject` dead-letters
        it. The handler may return its last statement as an `Execute`.

        With ``database``, the session is an ordinary one from the application, or Django's connection. Otherwise it is
        a new Session or AsyncSession of the annotated class, whose ``commit()`` only flushes and whose ``rollback()``
        fails the event.

        The payload is decoded as the class of the `outbox.EventType`, or else as that of the annotation, such as
        ``Envelope[Payment]``. Events that do not match are dead-lettered immediately.

        Args:
            type: An `outbox.EventType`, which matches its topic and type. A string matches exactly that type in any
                topic, and ``"*"`` matches every type that has no handler of its own and is not ignored.
            order: See `Order`. The default is `Order.ANY`, but a worker warns if a handler of a recorded table's events
                leaves it out.
            across_types: For `Order.LATEST`. The handlers that set it to True share one version per key, so that a late
                update cannot undo a deletion. Otherwise each type has its own version, which suits independent fields.
                A worker warns if several types have that order and one of them omits this option.
            raw: Pass the psycopg connection, or the DB-API connection of ``database``, instead of a session.
            retry: Overrides the consumer's retry policy.
            timeout_seconds: Time limit per call. A handler that exceeds it is interrupted, and the failure is retried
                according to `retry`. Default: no limit.

        Raises:
            SettingsError: The type is already handled or ignored; the function takes other arguments, is a
                generator, or is async with `raw` or without greenlet; its annotations show that the session precedes
                the event; an annotation or argument is invalid; or the `outbox.EventType` has a topic that the consumer
                does not read, or another payload class than the annotation.
        """
        return self._register("on", type, retry, timeout_seconds, order=order, across_types=across_types, raw=raw)

    @overload
    def on_batch(
        self,
        type: EventType[T],
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> _BatchDecorator[T]: ...

    @overload
    def on_batch(
        self,
        type: str,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Callable[[F], F]: ...

    @explaining_options
    def on_batch(
        self,
        type: str | EventType,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Any:
        """Register a batch handler for set-based statements: ``handler(events, session)``.

        The events, a ``list[Envelope[Payment]]``, share one transaction and its row locks. They are sorted by key, each
        key in stream order. A failed batch is rolled back and retried in halves, to isolate the failing events.
        After an error in `Retry.retry_on`, one event is tried alone first. If it fails too, the whole batch waits.

        Raises:
            SettingsError: As for `on`, or the order is `Order.KEY` or `Order.NEXT`, where a failure blocks its key.
        """
        if order in (Order.KEY, Order.NEXT):
            raise SettingsError(f"consumer {self.name}: on_batch does not support {order}; use on")
        return self._register("on_batch", type, retry, timeout_seconds, order=order, across_types=across_types, raw=raw)

    def keep_copy(self, table: object, *, topic: str, type: str, columns: Iterable[str] | None = None) -> None:
        """Keep a table equal to a recorded table, which may be in another service's database.

        A worker fills the copy, and then applies each change. ``consumer resync`` compares the two and corrects the
        copy. Rows are matched by primary key, which has the same columns as the source's, in the same order.

        Args:
            table: A name as in SQL, a SQLAlchemy table or mapped class, or a Django model.
            topic, type: As in the producer's call of ``outbox_record_changes``. Other topics can use the same type.
            columns: The columns to copy, each as ``"name"`` or ``"field AS column"``. The others keep their own values.
                By default, every column is copied from the field of the same name.

        Raises:
            SettingsError: An argument is invalid, the consumer does not read the topic, or it has a handler that could
                only receive this table's events. A worker checks the table when it starts.
        """
        with self._explaining_copy():
            copy = KeptCopy.of(table, topic, type, columns, self.copies)
            copy.check_beside(self.topics, self.copies)
        for each in copy.types:
            check_type(self.name, each)
        handler = Registered(self.keep_copy, batch=True, retry=self.retry, copy=copy)
        with self._explaining_copy():
            self.handler_table.bind(topic, copy.types, handler)
        self.copies.append(copy)

    @contextmanager
    def _explaining_copy(self) -> Iterator[None]:
        try:
            yield
        except SettingsError as error:
            raise SettingsError(f"consumer {self.name}: keep_copy: {error}") from None

    @explaining_options
    def job(
        self,
        type: str,
        *,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
        raw: bool = False,
        transaction: bool | None = None,
    ) -> Callable[[F], F]:
        """Register the handler of a job type: ``handler(job, session)``. This is the equivalent of `on` for queues.

        The return value (up to 64 KiB of JSON) is the job's result; see `outbox.jobs.state`. Changes in the session's
        database take effect once, but external effects may repeat after a crash: use the job's ID as an idempotency
        key.

        Args:
            transaction: Whether the handler runs in a transaction. Without one it holds no connection, and takes effect
                at least once. By default it has one if it takes a session, and none if it takes only the job.

        Raises:
            SettingsError: As for `on`, the consumer reads topics, or the handler takes a session without a transaction.
        """
        check_transaction(self.name, transaction)
        return self._register("job", type, retry, timeout_seconds, raw=raw, transaction=transaction)

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...

    @overload
    def task(
        self,
        /,
        *,
        type: str | None = None,
        queue: str | None = None,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
        transaction: bool | None = None,
        check_arguments: bool = True,
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...

    @explaining_options
    def task(
        self,
        function: Any = None,
        /,
        *,
        type: str | None = None,
        queue: str | None = None,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
        transaction: bool | None = None,
        check_arguments: bool = True,
    ) -> Any:
        """Register a function, which may be async, as a job: ``send_receipt.enqueue(session, order_id=7)``.

        The function stays callable. It gains ``enqueue``, ``enqueue_async``, ``delay``, which finds the connection
        through ``database``, ``job``, which returns the `outbox.Job` without recording it, and
        ``using(run_at=…, priority=…, id=…, queue=…, expires=…, unique=…)``. Its arguments travel as JSON, and are
        checked against its annotations both at the call and in the worker. The other arguments are as for `job`.

        Args:
            type: The job type. Default: the function's name. Set it to keep queued jobs working after a rename.
            queue: Default: the consumer's first queue.
            transaction: By default it has one if the consumer has ``database``, so that its writes happen once.
            check_arguments: If False, the function's annotations are ignored, even unresolvable ones. It then cannot
                receive a dataclass, a model or an enum, which only an annotation restores.

        Raises:
            SettingsError: As for `job`, the consumer does not read the queue, or JSON cannot represent a required
                parameter.
        """
        check_method(self.name, "task", has_queues=self.has_queues)
        check_transaction(self.name, transaction)
        queue = check_own_queue(self.name, queue, self.topics)
        in_transaction = self.database is not None if transaction is None else transaction

        def register(function: Callable[P, R]) -> Task[P, R]:
            name = check_job_type(self.name, "task", function, type)
            self._check_unscheduled(name, "put @periodic above @task")
            try:
                task = Task(function, self, queue, name, check_arguments=check_arguments)
            except SettingsError as error:
                raise SettingsError(f"consumer {self.name}: task {name}: {error}") from error.__cause__
            add = self._register(
                "job", name, retry, timeout_seconds, transaction=in_transaction, payload=task.arguments
            )
            add(task.handler)
            return task

        return register if function is None else register(function)

    @overload
    def on_dead(self, function: _Callback, /) -> _Callback: ...

    @overload
    def on_dead(self, /, *, raw: bool = False, timeout_seconds: float = 10.0) -> Callable[[_Callback], _Callback]: ...

    def on_dead(self, function: Any = None, /, *, raw: bool = False, timeout_seconds: float = 10.0) -> Any:
        """Register a callback that commits with each dead letter: ``callback(event, failure, session)``.

        `failure` is a `FailureDetails`. The payload is never converted to a handler's type, which it may not match. The
        optional session, `raw` and `timeout_seconds` are as for `on`. If the callback fails, its writes are rolled back
        and the dead letter is kept. It is not called for undecodable entries.

        Raises:
            SettingsError: The consumer already has a callback, or the function or an argument is invalid.
        """
        check_timeout(self.name, timeout_seconds)  # without a limit, a hanging callback would hold up the dead letter

        def register(function: _Callback) -> _Callback:
            if self.dead_callback:
                raise SettingsError(f"consumer {self.name}: already has an on_dead callback")
            try:
                callback = DeadCallback(function, self.session_config, raw=raw, timeout_seconds=timeout_seconds)
            except SettingsError as error:
                raise SettingsError(f"consumer {self.name}: the on_dead callback {error}") from None
            self.dead_callback, callback.around = callback, self.wrapper
            return function

        return register if function is None else register(function)

    @explaining_options
    def periodic(
        self,
        *,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        every: timedelta | None = None,
        catch_up: bool = False,
        type: str | None = None,
        queue: str | None = None,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
        raw: bool = False,
        transaction: bool | None = None,
    ) -> Callable[[_Periodic], _Periodic]:
        """Register a job that runs on a schedule: ``handler(job, session)``, ``handler(job)`` or ``handler()``.

        Each tick becomes one job, whose ``run_at`` is the tick. Later ticks wait until it has finished, including its
        retries. `retry`, `timeout_seconds` and `raw` are as for `job`. A `task` runs without arguments, and keeps its
        options.

        Args:
            cron: A five-field cron expression. When daylight saving time changes, a fixed time that is skipped runs
                right after the change, and one that is repeated runs once.
            timezone: The time zone of `cron`, as a name or any tzinfo. Default: UTC.
            every: Instead of `cron`: an interval of at least a second, counted from the Unix epoch.
            catch_up: Run every missed tick, oldest first and one at a time, instead of only the latest.
            type: The job type, which identifies the schedule. Default: the function's name.
            queue: Default: the consumer's first queue.
            transaction: As for `job`, but the default is True if the consumer has ``database``.

        Raises:
            SettingsError: As for `job`, or the schedule is invalid.
        """
        check_method(self.name, "periodic", has_queues=self.has_queues)
        try:
            rule = parse_rule(cron, every, timezone)
        except SettingsError as error:
            raise SettingsError(f"consumer {self.name}: periodic {error}") from None
        own_queue = check_own_queue(self.name, queue, self.topics)
        has_options = raw or any(option is not None for option in (queue, retry, timeout_seconds, transaction))
        if transaction is None and self.database is not None:
            transaction = True

        def register(function: _Periodic) -> _Periodic:
            task = function if isinstance(function, Task) else None
            name = check_job_type(self.name, "periodic", function, task.type if task and type is None else type)
            self._check_unscheduled(name, "give each schedule its own type=…")
            if task:
                self._share_handler(task, name, has_options=has_options)
            else:
                add = self.job(name, retry=retry, timeout_seconds=timeout_seconds, raw=raw, transaction=transaction)
                add(accepting_job(function))
            self.schedules.append(Schedule(name, QUEUE_PREFIX + (task.queue if task else own_queue), rule, catch_up))
            return function

        return register

    def _check_unscheduled(self, type: str, remedy: str) -> None:
        if any(schedule.type == type for schedule in self.schedules):
            raise SettingsError(f"consumer {self.name}: {type!r} already has a schedule: {remedy}")

    def _share_handler(self, task: Task[..., Any], type: str, *, has_options: bool) -> None:
        """Let a task's handler run the jobs of the schedule `type`, which pass no arguments."""
        handler = self.handler(task.type)
        if handler is None or QUEUE_PREFIX + task.queue not in self.topics:
            raise SettingsError(f"consumer {self.name}: task {task.type} belongs to another consumer")
        if has_options:
            raise SettingsError(f"consumer {self.name}: periodic has the options of task {task.type}: set them there")
        try:
            task.job()
        except TypeError as error:
            raise SettingsError(f"consumer {self.name}: periodic passes no arguments to {error}") from None
        if type != task.type:
            check_type(self.name, type)
            self.handler_table.add(type, handler, self.session_config, self.wrapper, transaction=handler.transactional)

    def around(self, function: W) -> W:
        """Register the wrapper of every handler call: ``wrapper(event, session)``, which yields once.

        It may also return a context manager. It is synchronous, and receives a synchronous Session even for async and
        raw handlers, or None if the handler has no transaction. For a batch handler, `event` is the list. The handler's
        exception is raised at the ``yield``; the wrapper can replace it, but cannot suppress it.

        Raises:
            SettingsError: The consumer already has a wrapper, or the function is async or takes other arguments.
        """
        check_hook(self.name, "around", self.wrapper, function, ("event", "session"), allow_async=False)
        self.wrapper = function
        if self.dead_callback:
            self.dead_callback.around = function
        self.set_session_config(self.session_config)
        return function

    def set_session_config(self, config: SessionConfig) -> None:
        """Apply `config` and the wrapper to all handlers. Internal; call it before any worker starts."""
        self.session_config = config
        self.handler_table.configure(config, self.wrapper)
        if self.dead_callback:
            self.dead_callback.set_session_config(config)

    def lifespan(self, function: L) -> L:
        """Register startup and shutdown code for each worker process: a function without arguments that yields once.

        It may be async, or return a context manager. It starts before the first handler call, on the handlers' event
        loop if it is async, and resumes when the process's last worker for this consumer has stopped.

        Raises:
            SettingsError: The consumer already has a lifespan, or the function takes arguments.
        """
        check_hook(self.name, "lifespan", self.lifespan_function, function, (), allow_async=True)
        self.lifespan_function = function
        return function

    def _register(
        self,
        method: str,
        type: str | EventType,
        retry: Retry | None,
        timeout_seconds: float | None,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        raw: bool = False,
        transaction: bool | None = True,
        payload: Arguments | None = None,
    ) -> Callable[[F], F]:
        check_called(self.name, method, type)
        check_handled(self.name, type, self.topics)
        check_method(self.name, method, has_queues=self.has_queues)
        is_order_stated = order is not None
        order = Order.ANY if order is None else order
        check_order(self.name, order, across_types)
        if timeout_seconds is not None:
            check_timeout(self.name, timeout_seconds)
        if type != CATCH_ALL:
            warn_of_pattern(self.name, type)
        retry = check_retry(self.name, retry) or self.retry

        def register(function: F) -> F:
            handler = Registered(
                function,
                order=order,
                is_order_stated=is_order_stated,
                across_types=across_types,
                raw=raw,
                batch=method == "on_batch",
                retry=retry,
                timeout_seconds=timeout_seconds,
                payload=payload,
            )
            self.handler_table.add(type, handler, self.session_config, self.wrapper, transaction=transaction)
            return function

        return register

    def ignore(self, *types: str | EventType, order: Order = Order.ANY) -> None:
        """Acknowledge events of these types without processing them.

        Events that are neither handled nor ignored are parked for CONSUMER_NO_HANDLER_SECONDS, then dead-lettered.

        Args:
            types: As for `on`, each is an `outbox.EventType` or a string.
            order: With `Order.NEXT`, each event counts as a step in its key's sequence. Use it for types that take a
                version but need no work.

        Raises:
            SettingsError: A type has a handler or a topic that is not read, or the order is not supported.
        """
        check_ignored_order(self.name, order, has_queues=self.has_queues)
        for type in types:
            check_called(self.name, "ignore", type)
            check_handled(self.name, type, self.topics)
            self.handler_table.ignore(type, order)
            warn_of_pattern(self.name, type)

    @property
    def longest_timeout_seconds(self) -> float:
        """The longest timeout of a handler or the `on_dead` callback, or 0 if none is set."""
        return max((function.timeout_seconds or 0.0 for function in self._functions), default=0.0)

    @property
    def _functions(self) -> list[Registered | DeadCallback]:
        return [*self.handler_table.entries.values(), *([self.dead_callback] if self.dead_callback else [])]

    @property
    def transactional_functions(self) -> list[Registered | DeadCallback]:
        """The handlers that run in a transaction, and the `on_dead` callback."""
        return [each for each in self._functions if isinstance(each, DeadCallback) or each.transactional]

    @property
    def observes_dead_letters(self) -> bool:
        """Whether only a worker may store a dead letter, because the consumer writes something with it."""
        return self.dead_callback is not None

    @property
    def has_catch_all(self) -> bool:
        """Whether a handler is registered for ``"*"``."""
        return CATCH_ALL in self.handler_table.handlers

    @property
    def types(self) -> list[str]:
        """The types that have a handler or are ignored."""
        return self.handler_table.types()

    @property
    def asynchronous(self) -> bool:
        """Whether any handler, or the `on_dead` callback, is async."""
        return any(function.asynchronous for function in self._functions)

    @property
    def is_transactional(self) -> bool:
        """Whether every handler runs in a transaction."""
        return all(handler.transactional for handler in self.handler_table.entries.values())

    @property
    def has_key_order(self) -> bool:
        """Whether any handler has `Order.KEY`."""
        return any(handler.order is Order.KEY for handler in self.handler_table.entries.values())

    def handler(self, type: str) -> Registered | None:
        """The handler of a type, which may be the catch-all handler, or None. Topics may differ in their handlers."""
        table = self.handler_table
        topics = table.handlers.get(type, [None])
        if None in topics:
            return table.find(None, type)
        return table.find(next(iter(topics)), type)

    def ignores(self, type: str) -> bool:
        """Whether events of the type are acknowledged without doing anything, unless a kept copy receives them.

        An ignored `EventType` counts, although it applies only to its own topic.
        """
        return type in self.handler_table.ignored_types()
