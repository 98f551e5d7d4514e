"""The public API for defining a `Consumer` and its handlers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import timedelta, tzinfo
from typing import Any, Literal, overload

from consumer.handlers.celery_names import explaining_options
from consumer.handlers.decorator_types import BatchDecorator, Callback, F, HandlerDecorator, L, PeriodicFunction, T, W
from consumer.handlers.definition import Definition
from consumer.handlers.job_registration import job_decorator, periodic_decorator, task_decorator
from consumer.handlers.options import Order, Retry
from consumer.handlers.registration import add_copy, dead_callback_decorator, handler_decorator
from consumer.handlers.subscriptions import check_ignored
from consumer.handlers.tasks import P, R, Task
from consumer.handlers.validation import (
    check_database_type,
    check_hook,
    check_ignored_order,
    check_name,
    check_retry,
    check_sources,
    check_start,
    warn_of_pattern,
)
from outbox.envelope import is_queue
from outbox.envelope.event_type import EventType
from outbox.errors import SettingsError


class Consumer(Definition):
    """A named set of handlers, for events on topics (`on`) or jobs on queues (`job`, `task`).

    Args:
        name: Identifies the Redis consumer group and the ledger rows, so renaming creates a new consumer. Up to 100
            letters, digits and ``._/-``.
        topics: The topics to read. By default, those of the declarations (`outbox.EventType`) that it handles or
            ignores, and of its kept copies. A handler that is registered with a string requires this argument.
        queues: The queues to read, instead of topics. A queue has one consumer.
        start: Where to begin in a topic that is new to this consumer. ``"earliest"`` backfills every event that the
            outbox retains, and ``"latest"`` skips those that were published before the consumer's first start.
            Without it, a topic is not read if the consumer would skip events that the outbox retains.
        retry: The default retry policy for its handlers.
        database: The application's SQLAlchemy engine, sessionmaker or scoped session, sync or async; Flask-SQLAlchemy's
            ``db``; or a Django alias. Everything that a handler does through it joins the event's transaction. It is
            read when a worker starts. By default, the consumer has an engine of its own, from ``DATABASE_URL``.

    Attributes:
        dead_callback: The callback registered with `on_dead`, if any.
        schedules: The schedules registered with `periodic`.

    Raises:
        SettingsError: An argument is invalid, or both topics and queues are given.
    """

    @explaining_options
    def __init__(
        self,
        name: str,
        *,
        topics: Iterable[str] | None = None,
        queues: Iterable[str] | None = None,
        start: Literal["earliest", "latest"] | None = None,
        retry: Retry | None = None,
        database: object = None,
    ) -> None:
        check_name(name)
        sources = check_sources(name, topics, queues)
        check_start(start, has_queues=any(map(is_queue, sources)))
        retry = check_retry(name, retry) or Retry()
        check_database_type(name, database)
        super().__init__(name, sources, start, retry, database)

    @overload
    def on(
        self,
        type: EventType[T],
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        external_versions: bool = False,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> HandlerDecorator[T]: ...

    @overload
    def on(
        self,
        type: str,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        external_versions: bool = False,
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
        external_versions: bool = False,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Any:
        """Register the handler of an event type: ``handler(event)`` or ``handler(event, session)``, which may be async.

        Each call has its own transaction, which also writes the ledger row, and commits when the handler returns. If
        the handler raises, nothing is applied and the event is retried (see `Retry`); `consumer.Reject` dead-letters
        it. The handler may return its last statement as an `Execute`.

        With ``database``, the session is an ordinary one from the application, or Django's connection. Otherwise it is
        a new Session or AsyncSession of the annotated class. Its commits become permanent with the event's.

        The payload is decoded as the class of the `outbox.EventType`, or else as that of the annotation, such as
        ``Envelope[Payment]``. Events that do not match are dead-lettered immediately.

        Args:
            type: An `outbox.EventType`, which matches its topic and type. A string matches exactly that type in any
                topic, and ``"*"`` matches every type that has no handler of its own and is not ignored.
            order: See `Order`. Without it, events arrive in any order, and those with a version are parked until the
                handler states one. A catch-all handler need not state it.
            across_types: For `Order.LATEST`. The handlers that set it to True share one version per key, so that a late
                update cannot undo a deletion. With False, each type has its own version, which suits independent
                fields. If several types have that order, a worker does not start unless each states this option.
            external_versions: For `Order.LATEST`, if another system numbers the versions, so that they can be recorded
                out of order, as with webhooks. A lower version is then skipped even if it was recorded later. An equal
                version with another type or payload is still dead-lettered.
            raw: Pass the psycopg connection, or the DB-API connection of ``database``, instead of a session.
            retry: Overrides the consumer's retry policy.
            timeout_seconds: Time limit per call. A handler that exceeds it is interrupted, and the failure is retried
                according to `retry`. Default: no limit.

        Raises:
            SettingsError: The type is already handled or ignored; the function takes other arguments, is a
                generator, or is async with `raw` or without greenlet; its annotations show that the session precedes
                the event; an annotation or argument is invalid; the type is a string, and the consumer has no
                ``topics``; or the `outbox.EventType` has a topic that ``topics`` omits, or another payload class than
                the annotation.
        """
        return handler_decorator(
            self, "on", type, retry, timeout_seconds, order=order, across_types=across_types,
            external_versions=external_versions, raw=raw,
        )  # fmt: skip

    @overload
    def on_batch(
        self,
        type: EventType[T],
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        external_versions: bool = False,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> BatchDecorator[T]: ...

    @overload
    def on_batch(
        self,
        type: str,
        *,
        order: Order | None = None,
        across_types: bool | None = None,
        external_versions: bool = False,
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
        external_versions: bool = False,
        raw: bool = False,
        retry: Retry | None = None,
        timeout_seconds: float | None = None,
    ) -> Any:
        """Register a batch handler for set-based statements: ``handler(events, session)``.

        The events, a ``list[Envelope[Payment]]``, share one transaction and its row locks. They are sorted by key, each
        key in stream order. A failed batch is rolled back and retried in halves, to isolate the failing events.
        After an error in `Retry.retry_on`, one event is tried alone first. If it fails too, the whole batch waits.
        A batch's events have the same context, apart from ``correlationid``, and the call runs with it bound.

        Raises:
            SettingsError: As for `on`, or the order is `Order.KEY` or `Order.NEXT`, where a failure blocks its key.
        """
        if order in (Order.KEY, Order.NEXT):
            raise SettingsError(f"consumer {self.name}: on_batch does not support {order}; use on")
        return handler_decorator(
            self, "on_batch", type, retry, timeout_seconds, order=order, across_types=across_types,
            external_versions=external_versions, raw=raw,
        )  # fmt: skip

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
            SettingsError: An argument is invalid, ``topics`` omits the topic, or the consumer has a handler that could
                only receive this table's events. A worker checks the table when it starts.
        """
        add_copy(self, self.keep_copy, table, topic, type, columns)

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
                at least once. By default it has one if it takes a session. A handler that takes only the job must state
                it if the consumer has ``database``, and otherwise has none.

        Raises:
            SettingsError: As for `on`, the consumer reads topics, the handler takes a session without a transaction, or
                `transaction` is required and missing.
        """
        return job_decorator(self, type, retry=retry, timeout_seconds=timeout_seconds, raw=raw, transaction=transaction)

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
        register: Callable[[Any], Any] = task_decorator(
            self,
            type=type,
            queue=queue,
            retry=retry,
            timeout_seconds=timeout_seconds,
            transaction=transaction,
            check_arguments=check_arguments,
        )
        return register if function is None else register(function)

    @overload
    def on_dead(self, function: Callback, /) -> Callback: ...

    @overload
    def on_dead(self, /, *, raw: bool = False, timeout_seconds: float = 10.0) -> Callable[[Callback], Callback]: ...

    def on_dead(self, function: Any = None, /, *, raw: bool = False, timeout_seconds: float = 10.0) -> Any:
        """Register a callback that commits with each dead letter: ``callback(event, failure, session)``.

        `failure` is a `FailureDetails`. The payload is never converted to a handler's type, which it may not match. The
        optional session, `raw` and `timeout_seconds` are as for `on`. If the callback fails, its writes are rolled back
        and the dead letter is kept. It is not called for undecodable entries.

        Raises:
            SettingsError: The consumer already has a callback, or the function or an argument is invalid.
        """
        register: Callable[[Any], Any] = dead_callback_decorator(self, raw=raw, timeout_seconds=timeout_seconds)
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
    ) -> Callable[[PeriodicFunction], PeriodicFunction]:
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
            type: The job type, which identifies the schedule. Default: the function's name. After you rename the
                function, a worker does not start until this states the old name or the new one.
            queue: Default: the consumer's first queue.
            transaction: As for `job`, but the default is True if the consumer has ``database``.

        Raises:
            SettingsError: As for `job`, or the schedule is invalid.
        """
        return periodic_decorator(
            self,
            cron=cron,
            timezone=timezone,
            every=every,
            catch_up=catch_up,
            type=type,
            queue=queue,
            retry=retry,
            timeout_seconds=timeout_seconds,
            raw=raw,
            transaction=transaction,
        )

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
        self.handler_table.wrap(function)
        if self.dead_callback:
            self.dead_callback.around = function
        return function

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

    def ignore(self, *types: str | EventType, order: Order = Order.ANY) -> None:
        """Acknowledge events of these types without processing them.

        Events that are neither handled nor ignored are parked for CONSUMER_NO_HANDLER_SECONDS, then dead-lettered.

        Args:
            types: As for `on`, each is an `outbox.EventType` or a string. ``"*"`` stands for every type of the
                consumer's topics that no running worker handles.
            order: With `Order.NEXT`, each event counts as a step in its key's sequence. Use it for types that take a
                version but need no work. ``"*"`` counts such events by itself in a topic that uses that order.

        Raises:
            SettingsError: A type has a handler, or a topic that ``topics`` omits; the order is not supported; or a
                consumer of queues ignores ``"*"``.
        """
        check_ignored_order(self.name, order, has_queues=self.has_queues)
        for type in types:
            check_ignored(self, type)
            self.handler_table.ignore(type, order)
            warn_of_pattern(self.name, type)
