"""The consumer loop: read, process, acknowledge, reclaim abandoned deliveries, and drain on SIGTERM.

A delivery is acknowledged only after its outcome is durable. If PostgreSQL is unavailable, fetched deliveries are kept
and retried. If Redis is unavailable, processed deliveries are acknowledged later, or redelivered and deduplicated.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

import sqlalchemy

from consumer.handlers import Consumer
from consumer.handlers.subscriptions import check_subscriptions
from consumer.handlers.validation import check_version_scopes
from consumer.ledger import Ledger
from consumer.processing.aio.event_loop import HandlerLoop, selected_loop
from consumer.processing.calls.lifespan import LifespanUser
from consumer.processing.failures import login
from consumer.processing.gateway import Gateway
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker.acknowledgement_delay import AcknowledgementDelay
from consumer.worker.connections import create_engine, create_transport
from consumer.worker.context import WorkerContext
from consumer.worker.deliveries import FETCHED, RUNNING, UNSTARTED, State
from consumer.worker.parts import Parts
from consumer.worker.periodic import PeriodicWork
from consumer.worker.shared_state import CrashRecord, WorkerState
from consumer.worker.suspects import SuspectLock
from outbox.errors import DatabaseUnavailable, SettingsError, StaleConsumer, TransportError, TransportUnavailable
from outbox.loggers import Logger
from outbox.retry import Stop, is_database_unavailable, retry_until_done
from outbox.telemetry import Observer, guarded
from outbox.telemetry.health import outage_reason
from outbox.transport import Router

_log = Logger("consumer.worker")


class Worker:
    """Runs one consumer in the calling thread. With ``settings.concurrency`` above 1, handlers run in other threads.

    Args:
        consumer: The handlers.
        settings: See `consumer.settings.ConsumerSettings`.
        transport: The source of deliveries. Default: streams and queues at ``settings.redis_url``.
        engine: A SQLAlchemy engine using psycopg, for the ledger and handlers. Default: ``settings.database_url``.
        observer: Receives the measurements of `outbox.telemetry`.
        on_overdue: Called instead of exiting the process when a handler cannot be interrupted. It must stop the worker.
        state: Shared memory for the worker's state. Applications omit this and the remaining arguments.
        crash_records: Crash records of previous workers, which are recovered first.
        suspects: Whether to lease events that may have crashed a process.
        suspect_lock: Shared by the workers of a process, so that they run one such event at a time.

    Attributes:
        heartbeats: The worker's heartbeat, for `outbox.telemetry.health`.
        started: Set once the worker has validated its settings and tables, or found a server unavailable.

    Raises:
        SettingsError: A connection URL is invalid, or a handler must state ``across_types``.
    """

    def __init__(
        self,
        consumer: Consumer,
        settings: ConsumerSettings,
        *,
        transport: Router | None = None,
        engine: sqlalchemy.Engine | None = None,
        observer: Observer | None = None,
        suspects: bool = True,
        suspect_lock: threading.Lock | None = None,
        on_overdue: Callable[[], None] | None = None,
        state: WorkerState | None = None,
        crash_records: Sequence[CrashRecord] = (),
    ) -> None:
        check_subscriptions(consumer)
        check_version_scopes(consumer.name, consumer.handler_table)
        consumer.has_started = True
        self._process_id = os.getpid()
        self._consumer = consumer
        self._settings = settings
        self._lifespan = LifespanUser(consumer)
        self._loop = HandlerLoop(selected_loop().application)
        self._transport = transport or create_transport(settings)
        self._own_engine = engine is None
        self._engine = engine or create_engine(consumer.name, settings)
        self._state = state or WorkerState.private()
        self.heartbeats = {"worker-0": self._state.heartbeat}
        self._name = settings.process_name or f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
        self.started = threading.Event()
        self._stopping = Stop()
        self._closing = threading.Lock()
        self._closed = False
        self._redis_unavailable = False  # Redis was unavailable in the last iteration
        self._suspect_lock = SuspectLock(suspect_lock)
        self._acknowledgement_delay = AcknowledgementDelay(consumer, settings)
        context = WorkerContext(
            consumer=consumer,
            settings=settings,
            transport=self._transport,
            gateway=Gateway(self._engine, Ledger(consumer.name, settings.schema_name)),
            name=self._name,
            state=self._state,
            observe=guarded(observer),
            observed=observer is not None,
            stopping=self._stopping,
            suspect_lock=self._suspect_lock,
            acknowledgement_delay=self._acknowledgement_delay,
        )
        self._pace = context.pace
        self._parts = parts = Parts(
            context,
            crash_records=crash_records,
            suspects=suspects,
            is_state_shared=state is not None,
            on_overdue=on_overdue,
            gap_opened=lambda: self._periodic.gap_opened(),
            streams_changed=lambda: self._periodic.streams_changed(),
        )
        self._periodic: PeriodicWork = PeriodicWork(context, parts, self.started.set)
        # An event's path:
        self._subscription = parts.subscription
        self._fetcher = parts.fetcher
        self._dispatcher = parts.dispatcher
        self._processor = parts.processor
        self._deliveries = parts.deliveries
        self._processor.reporter.advise_on_parameters()
        self._state.begin(self._name)

    def run(self) -> None:
        """Consume until `stop` is called, retrying with backoff while PostgreSQL or Redis is unavailable.

        Events that arrive singly share an acknowledgement, which waits for half a second and for a running handler.

        Raises:
            SchemaError: The tables are missing at startup, or are at another revision.
            SettingsError: A lane count differs from the relay's, the engine uses autocommit, or a pooler is in
                statement mode or shares prepared statements between clients; or the consumer's lifespan failed.
        """
        self._refuse_fork()
        self._state.heartbeat.start()
        self._parts.announce()
        self._acknowledgement_delay.activate()
        try:
            while not self._stopping.is_set():
                counts = retry_until_done(
                    self.run_once,
                    is_retryable=_is_retryable,
                    max_delay_seconds=self._settings.backoff_max_seconds,
                    stopping=self._stopping,
                    failed=self._failed,
                    log=_log,
                    component=f"consumer {self._consumer.name}",
                )
                if counts is None:
                    break
                if counts:
                    self._state.mark_progress()
                self._update_heartbeat()
            with self._loop.selected():
                self._dispatcher.drain()
        finally:
            self._suspect_lock.release()
            self.close()

    def _refuse_fork(self) -> None:
        if os.getpid() != self._process_id:
            raise SettingsError("a Worker created before a fork cannot be used after it: create one in each process")

    def stop(self) -> None:
        """Make `run` finish the current transaction, release unstarted deliveries and return. Signal-safe."""
        self._state.heartbeat.record_shutdown()
        self._stopping.set()

    def hand_back_unstarted(self) -> None:
        """Record the stop request, and release the deliveries that have not started.

        Call from another thread, after `stop`. Does nothing after `close`, which releases them itself.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        with self._closing:
            if not self._closed:
                self._dispatcher.stop_starting()
                with suppress(TransportError):  # the renewal repeats it
                    self._parts.stop.record()
                self._release(*UNSTARTED)

    def abandon(self) -> None:
        """Roll back the open transactions, cancel async handlers and release all deliveries.

        Call from another thread, before the process exits. The deliveries are not counted, and events already committed
        are deduplicated on redelivery.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        self._dispatcher.abort()  # first, so that a cancellation cannot be recorded as a failure
        self._loop.cancel_calls()
        self._parts.renewal.close()
        try:
            with self._closing:
                if not self._closed:
                    self._release(*State)
        finally:
            self._parts.withdraw(owns_deliveries=True)

    def close(self) -> None:
        """Release fetched deliveries and close the connections. Does nothing on a worker inherited through a fork."""
        if os.getpid() != self._process_id:
            return
        with self._loop.selected():
            self._dispatcher.close()
        self._parts.renewal.close()
        self._processor.reporter.summarize(immediately=True)
        owns_deliveries = True
        with self._closing:  # wait for a release in another thread
            self._closed = True
            try:
                if not self._redis_unavailable:  # avoids another timeout during shutdown
                    self._leave_groups()
                    owns_deliveries = False
            except (TransportError, DatabaseUnavailable) as error:
                _log.warning(
                    "could not release deliveries; other workers will reclaim them later: %s",
                    error,
                    extra={"action": "not_handed_back"},
                )
        self._parts.withdraw(owns_deliveries=owns_deliveries)
        self._lifespan.release()
        self._processor.close()
        self._transport.close()
        if self._own_engine:
            self._engine.dispose()

    def _leave_groups(self) -> None:
        """Acknowledge finished deliveries, release the rest, and leave the consumer groups."""
        with suppress(DatabaseUnavailable, StaleConsumer):  # without a checkpoint, they are released instead
            self._deliveries.acknowledge()
        self._release(*State)
        self._parts.mark_stopped()
        self._subscription.remove_workers([self._name])

    def _release(self, *states: State) -> None:
        self._fetcher.wait_for_prefetch()
        self._deliveries.release(*states)

    def _failed(self, error: BaseException) -> None:
        self.started.set()
        if isinstance(error, login.LoginRejected):
            self._state.heartbeat.record_stall(login.REASON)
        else:
            self._state.heartbeat.record_failure(outage_reason(error))
        # Query both servers in the next iteration, or an empty Redis read would appear to end a PostgreSQL outage.
        self._subscription.invalidate()
        self._parts.limits.check_within(0)

    def run_once(self) -> Counter[Outcome]:
        """Process one fetch and return the counts by outcome.

        The topics and the retries take turns. Blocks for at most ``block_seconds`` when idle. With concurrency,
        handlers continue after the call, and a later call counts them.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed; the deliveries are kept for the next call.
            StaleConsumer: The database was restored or is a copy, and may not take over yet.
            SchemaError, SettingsError: See `run`.
        """
        self._refuse_fork()
        with self._loop.selected():
            self._lifespan.acquire()
            try:
                return self._iterate()
            except (TransportError, DatabaseUnavailable, StaleConsumer) as error:
                self._suspend(error)
                raise
            finally:
                if not self._deliveries.has(FETCHED, RUNNING):
                    self._suspect_lock.release()

    def _iterate(self) -> Counter[Outcome]:
        self._redis_unavailable = False
        self._processor.reporter.summarize()
        if self._stopping.is_set():
            return Counter()
        self._periodic.run_due()
        counts = self._dispatcher.step()
        self._record_activity(counts)
        return counts

    def _record_activity(self, counts: Counter[Outcome]) -> None:
        if not self._deliveries.has(FETCHED, RUNNING):
            self._parts.progress.record_activity()
        if counts or self._deliveries.has(*State) or self._subscription.problem:
            self._pace.wake()

    def _suspend(self, error: Exception) -> None:
        """Start no handler until both servers are checked, because either may come back with an earlier state."""
        self._pace.wake()
        self._processor.login.suspect(error)
        self._dispatcher.suspend(error)
        self._redis_unavailable = isinstance(error, TransportUnavailable)
        if self._redis_unavailable:
            self._transport.workers.note_outage()
        self._periodic.check_servers_again()
        if isinstance(error, StaleConsumer):
            self._release(*State)
        elif isinstance(error, DatabaseUnavailable):
            self._deliveries.retract()

    def _update_heartbeat(self) -> None:
        if problem := self._subscription.problem:
            self._state.heartbeat.record_progress()
            self._state.heartbeat.record_failure(problem)
        else:
            self._state.heartbeat.record_success()


def _is_retryable(error: BaseException) -> bool:
    return isinstance(error, TransportError | DatabaseUnavailable | StaleConsumer) or is_database_unavailable(error)
