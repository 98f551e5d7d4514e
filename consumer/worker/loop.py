"""The consumer loop: read, process, acknowledge, reclaim abandoned deliveries, and drain on SIGTERM.

A delivery is acknowledged only after its outcome is durable. If PostgreSQL is unavailable, fetched deliveries are kept
and retried. If Redis is unavailable, processed deliveries are acknowledged later, or redelivered and deduplicated.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

import sqlalchemy

from consumer.handlers import Consumer
from consumer.processing.event_loop import HandlerLoop, selected_loop
from consumer.processing.invocation import close_thread
from consumer.processing.lifespan import LifespanUser
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker.batch_size import BatchSizer
from consumer.worker.checkpoints import Checkpointer
from consumer.worker.concurrent.dispatcher import Dispatcher
from consumer.worker.connections import create_engine, create_processor, create_transport
from consumer.worker.context import WorkerContext
from consumer.worker.crash_recovery import CrashRecovery
from consumer.worker.fetcher import Fetcher
from consumer.worker.groups import GroupRunner
from consumer.worker.held import HeldDeliveries
from consumer.worker.isolation import SuspectLock
from consumer.worker.maintenance import Maintenance
from consumer.worker.progress import ProgressReporter
from consumer.worker.shared_state import CrashRecord, WorkerState
from consumer.worker.subscription import Subscription
from outbox.errors import DatabaseUnavailable, SettingsError, StaleConsumer, TransportError, TransportUnavailable
from outbox.retry import Stop, is_database_unavailable, retry_until_done
from outbox.telemetry import Observer, guarded
from outbox.telemetry.health import outage_reason
from outbox.transport import Transport

_log = logging.getLogger("consumer.worker")


class Worker:
    """Runs one consumer in the calling thread. With ``settings.concurrency`` above 1, handlers run in other threads.

    Args:
        consumer: The handlers.
        settings: See `consumer.settings.ConsumerSettings`.
        transport: The source of deliveries. Default: streams and queues at ``settings.redis_url``.
        engine: A SQLAlchemy engine using psycopg, for the ledger and handlers. Default: ``settings.database_url``.
        observer: Receives the measurements of `outbox.telemetry`.
        on_overdue: Called instead of exiting the process when a handler cannot be interrupted. It must stop the worker.
        note: Shared memory for the worker's state. Applications omit this and the remaining arguments.
        wills: Crash records of previous workers, which are recovered first.
        suspects: Whether to lease events that may have crashed a process.
        suspect_lock: Shared by the workers of a process, so that they run one such event at a time.

    Attributes:
        pulses: The worker's heartbeat, for `outbox.telemetry.health`.
        started: Set once the worker has validated its settings and tables, or found a server unavailable.

    Raises:
        SettingsError: A connection URL is invalid.
    """

    def __init__(
        self,
        consumer: Consumer,
        settings: ConsumerSettings,
        *,
        transport: Transport | None = None,
        engine: sqlalchemy.Engine | None = None,
        observer: Observer | None = None,
        note: WorkerState | None = None,
        wills: Sequence[CrashRecord] = (),
        suspects: bool = True,
        suspect_lock: threading.Lock | None = None,
        on_overdue: Callable[[], None] | None = None,
    ) -> None:
        self._process_id = os.getpid()
        self._consumer = consumer
        self._settings = settings
        self._lifespan = LifespanUser(consumer)
        self._loop = HandlerLoop(selected_loop().application)
        self._transport: Transport = transport or create_transport(settings)
        self._own_engine = engine is None
        self._engine = engine or create_engine(consumer.name, settings)
        self._state = note or WorkerState.private()
        self.pulses = {"worker-0": self._state.heartbeat}
        self._name = settings.process_name or f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
        self.started = threading.Event()
        self._stopping = Stop()
        self._closing, self._closed = threading.Lock(), False
        self._redis_unavailable = False  # Redis was unavailable in the last iteration
        self._suspect_lock = SuspectLock(suspect_lock)
        context = WorkerContext(
            consumer,
            settings,
            self._transport,
            self._name,
            self._state,
            guarded(observer),
            observer is not None,
            self._stopping,
            self._suspect_lock,
        )
        self._subscription = subscription = Subscription(context)
        streams = subscription.streams
        self._sizer = BatchSizer(settings.batch_size, len(streams), after_crash=bool(wills), jobs=consumer.has_queues)
        progress = ProgressReporter(context, self._sizer, shared=note is not None)
        self._processor = create_processor(context, self._engine, progress.handler_running, on_overdue)
        self._state.begin(self._name)
        self._checkpointer = Checkpointer(
            context, self._processor, streams, lambda: bool(self._held.running), subscription.gaps_timer.trigger
        )
        self._held: HeldDeliveries = HeldDeliveries(context, self._processor, self._checkpointer)
        held = self._held
        self._fetcher = Fetcher(context, self._processor, subscription, self._sizer, held, suspects=suspects)
        runner = Dispatcher if settings.concurrency > 1 else GroupRunner
        self._runner = runner(context, self._processor, self._sizer, held, self._fetcher, progress)
        self._maintenance = Maintenance(context, self._engine, subscription)
        self._crash_recovery = CrashRecovery(
            context, self._processor, subscription, held, wills, self._fetcher.free_lanes_of
        )

    def run(self) -> None:
        """Consume until `stop` is called, retrying with backoff while PostgreSQL or Redis is unavailable.

        Raises:
            SchemaError: The tables are missing or at another revision.
            SettingsError: A lane count differs from the relay's, the engine uses autocommit, or a pooler is in
                statement mode or shares prepared statements between clients; or the consumer's lifespan failed.
        """
        self._refuse_fork()
        self._state.heartbeat.start()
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
                _update_heartbeat(self._state, self._subscription)
            with self._loop.selected():
                self._runner.drain()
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
        """Release the deliveries that have not started. Call from another thread, after `stop`.

        Does nothing after `close`, which releases them itself.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        with self._closing:
            if not self._closed:
                working = set(map(id, self._runner.stop_starting()))
                self._held.release([d for d in self._held.all() if id(d) not in working])

    def abandon(self) -> None:
        """Roll back the open transactions, cancel async handlers and release all deliveries.

        Call from another thread, before the process exits. The deliveries are not counted, and events already committed
        are deduplicated on redelivery.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        self._runner.abort()  # first, so that a cancellation cannot be recorded as a failure
        self._loop.cancel_calls()
        self._held.stop_renewal()
        try:
            with self._closing:
                if not self._closed:
                    self._held.release(self._held.all())
        finally:
            self._fetcher.close()

    def close(self) -> None:
        """Release fetched deliveries and close the connections. Does nothing on a worker inherited through a fork."""
        if os.getpid() != self._process_id:
            return
        with self._loop.selected():
            self._runner.close()
        self._held.stop_renewal()
        self._checkpointer.keepalive.close()
        self._processor.reporter.summarize(immediately=True)
        with self._closing:  # wait for a release in another thread
            self._closed = True
            try:
                if not self._redis_unavailable:  # avoids another timeout during shutdown
                    self._leave_groups()
            except (TransportError, DatabaseUnavailable) as error:
                _log.warning("could not release deliveries; other workers will reclaim them later: %s", error)
        self._fetcher.close()
        self._lifespan.release()
        self._processor.close()
        self._transport.close()
        close_thread()
        if self._own_engine:
            self._engine.dispose()

    def _leave_groups(self) -> None:
        """Acknowledge finished deliveries, release the rest, and leave the consumer groups."""
        with suppress(DatabaseUnavailable, StaleConsumer):  # without a checkpoint, they are released instead
            self._held.acknowledge()
        self._held.release_all()
        self._checkpointer.leave()
        if self._subscription.opened:
            self._subscription.remove_workers([self._name])

    def _failed(self, error: BaseException) -> None:
        self.started.set()
        self._state.heartbeat.record_failure(outage_reason(error))
        # Query both servers in the next iteration, or an empty Redis read would appear to end a PostgreSQL outage.
        self._subscription.usable = None
        self._fetcher.limits.timer.trigger()

    def run_once(self) -> Counter[Outcome]:
        """Process one group of deliveries and return the counts by outcome.

        Previously fetched deliveries come first; otherwise new ones alternate with reclaimed ones and retries. Blocks
        for at most ``block_seconds`` when idle. With concurrency, handlers continue after the call, and a later call
        counts them.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed; the deliveries are kept for the next call.
            StaleConsumer: The database was restored or is a copy, and may not take over yet.
            SchemaError, SettingsError: See `run`.
        """
        self._refuse_fork()
        with self._loop.selected():
            self._lifespan.acquire()
            return self._iterate_or_suspend()

    def _iterate_or_suspend(self) -> Counter[Outcome]:
        try:
            self._redis_unavailable = False
            return self._iterate()
        except (TransportError, DatabaseUnavailable, StaleConsumer) as error:
            self._runner.suspend(error)
            self._redis_unavailable = isinstance(error, TransportUnavailable)
            self._checkpointer.timer.trigger()  # either server may come back with an earlier state
            if isinstance(error, StaleConsumer):
                self._held.release_all()
            raise
        finally:
            if not self._held.fetched:
                self._suspect_lock.release()

    def _iterate(self) -> Counter[Outcome]:
        self._processor.reporter.summarize()
        self._reclaim_jobs()
        if self._stopping.is_set():
            return Counter()
        self._maintenance.run_due()
        self._processor.check_database()
        self.started.set()
        # With concurrency, a running delivery may have committed on a server that has since been replaced.
        self._checkpointer.run_due(has_unacknowledged=bool(self._held.unacknowledged or self._held.running))
        self._crash_recovery.run_due()
        self._held.acknowledge()
        return self._runner.step()

    def _reclaim_jobs(self) -> None:
        """Reclaim abandoned jobs in every queue, even if this worker is paused or its own queues are unusable.

        A failure does not abort the iteration, because other servers may be available.
        """
        try:
            self._transport.reclaim_when_due()
        except TransportError as error:
            _log.debug("could not reclaim abandoned jobs: %s", error)
            self._redis_unavailable = self._stopping.is_set() and isinstance(error, TransportUnavailable)


def _update_heartbeat(state: WorkerState, subscription: Subscription) -> None:
    """Update the heartbeat after an iteration, reporting any unreadable streams."""
    unreadable = subscription.unreadable
    if unreadable or subscription.cannot_reclaim:
        reason = f"cannot read {', '.join(unreadable)}" if unreadable else "Redis refuses to reclaim deliveries"
        state.heartbeat.record_progress()
        state.heartbeat.record_failure(reason)
    else:
        state.heartbeat.record_success()


def _is_retryable(error: BaseException) -> bool:
    return isinstance(error, TransportError | DatabaseUnavailable | StaleConsumer) or is_database_unavailable(error)
