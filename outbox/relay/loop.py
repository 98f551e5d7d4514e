"""The relay's main loop: the order of its steps, retries and standby."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait

import psycopg

from outbox import clock
from outbox.errors import (
    AlreadySealed,
    NotYetSafe,
    OutboxError,
    RelayRefused,
    StaleRelay,
    TransportError,
    TransportUnavailable,
)
from outbox.loggers import Logger
from outbox.relay.backpressure import Backpressure
from outbox.relay.context import Counts, RelayContext
from outbox.relay.delay_access import DelayAccess
from outbox.relay.delayed_events import DelayedEvents
from outbox.relay.delayed_jobs import DelayedJobs
from outbox.relay.epochs import EpochTracker
from outbox.relay.failures import StreamFailures
from outbox.relay.inspection import StreamInspector
from outbox.relay.maintenance import OutboxMaintenance, PartitionCreator
from outbox.relay.publisher import Publisher
from outbox.relay.recovery.backfill import BackfillServer
from outbox.relay.recovery.lease import PublisherLease
from outbox.relay.registration import Registrar
from outbox.relay.sealer import EncodedBatch, Sealer
from outbox.relay.sleep import Activity, Pause, Sleeper
from outbox.relay.snapshots.claims import TopicClaims
from outbox.relay.snapshots.describer import Describer
from outbox.relay.snapshots.server import SnapshotServer
from outbox.relay.streams import Streams
from outbox.retry import is_database_unavailable, retry_until_done
from outbox.scheduler import Scheduler
from outbox.settings import RelaySettings
from outbox.store import moves
from outbox.telemetry import Observer, ReplicaWaitTimedOut, RoundFailed, StandBy
from outbox.telemetry.health import outage_reason
from outbox.transport import Router

_log = Logger("outbox.relay")

#: Batches sealed while the previous ones are being published. They are then sent together.
_SEAL_AHEAD = 2


class Relay:
    """Publishes the outbox of one database schema.

    Args:
        settings: See `outbox.settings.RelaySettings`.
        transport: The destination. Defaults to the streams and queues at ``settings.redis_url``.
        observer: Receives the measurements of `outbox.telemetry`.

    Attributes:
        heartbeats: The heartbeat by loop name, for `outbox.telemetry.health`.
    """

    def __init__(
        self, settings: RelaySettings, *, transport: Router | None = None, observer: Observer | None = None
    ) -> None:
        context = RelayContext(settings, transport, observer)
        self.heartbeats = {"relay": context.heartbeat}
        streams = Streams(context)
        failures = StreamFailures(context)
        epochs = EpochTracker(context, streams)
        backpressure = Backpressure(context, streams)
        self._context = context
        self._streams = streams
        self._failures = failures
        self._epochs = epochs
        self._backpressure = backpressure
        self._registrar = Registrar(context, streams)
        self._sleeper = Sleeper(context)
        self._sealer = Sealer(context, epochs, self._sleeper)
        self._publisher = Publisher(context, streams, epochs, backpressure, failures)
        delay_access = DelayAccess(context.store.schema)
        delayed = DelayedJobs(context, streams, epochs, self._sealer, delay_access)
        self._delayed_events = DelayedEvents(context, delay_access)
        self._snapshots = SnapshotServer(context, epochs, TopicClaims(context, streams, epochs, failures))
        self._describer = Describer(context, streams, epochs, self._snapshots)
        self._backfills = BackfillServer(context, streams, epochs, delayed, self._snapshots)
        self._inspector = StreamInspector(
            context=context,
            streams=streams,
            epochs=epochs,
            backpressure=backpressure,
            failures=failures,
            delayed=delayed,
            backfills=self._backfills,
        )
        self._lease = PublisherLease(context, on_lost=self._describer.repeat)
        self._partitions = PartitionCreator(context)
        self._maintenance = OutboxMaintenance(context, streams, self._sealer)
        # The lease precedes every other write. Jobs and events are released before sealing, because this session's
        # own inserts send it no notification.
        self._before_publishing = Scheduler()
        self._before_publishing.add(self._snapshots.scanner)  # also on a standby, which may have begun a scan
        self._before_publishing.add(self._lease, self._partitions, self._inspector, self._delayed_events)
        self._after_publishing = Scheduler()
        self._after_publishing.add(self._describer, self._registrar, self._backfills, self._maintenance)
        self._sleep_error: Exception | None = None
        self._seal_thread = ThreadPoolExecutor(1, thread_name_prefix="outbox-seal")
        self._loaded = False
        self._was_standing_by = False

    def run(self) -> None:
        """Publish until `stop` is called, retrying with backoff while PostgreSQL or Redis is unavailable.

        Raises:
            SchemaError: The tables are missing at startup, or are at an incompatible revision.
            SettingsError: A topic's lane count or the outbox's name has changed, another database has the name, the
                database was recreated, a pooler is in statement mode, or Redis does not support WAITAOF.
        """
        activity = Activity(self._context.settings, clock.monotonic())
        self._context.heartbeat.start()
        try:
            while not self._context.stopping.is_set():
                counts = retry_until_done(
                    self.run_once,
                    is_retryable=is_retryable,
                    max_delay_seconds=self._context.settings.backoff_max_seconds,
                    stopping=self._context.stopping,
                    failed=self._on_failure,
                    log=_log,
                    component="relay",
                )
                if counts is None:
                    break
                self._update_heartbeat()
                pause = activity.pause_after(
                    counts,
                    clock.monotonic(),
                    has_lock=self._sleeper.has_lock,
                    seal_seconds=self._sealer.seal_seconds,
                    due_at=self._due_at,
                )
                self._sleep(pause)
            self._release_or_disconnect()
            self._lease.end_rest()
        finally:
            self.close()

    @property
    def _due_at(self) -> float:
        return min(self._before_publishing.due_at, self._after_publishing.due_at)

    def _sleep(self, pause: Pause) -> None:
        """Sleep until the next poll or commit. An error fails the next iteration, so that the relay reloads."""
        try:
            if pause.notified_seconds is None:
                self._sleeper.release()
                self._context.stopping.wait(pause.seconds)
            else:
                self._sleeper.sleep(self._context.connect(), pause.seconds, pause.notified_seconds)
        except (psycopg.Error, OutboxError) as error:
            self._sleep_error = error

    def _release_or_disconnect(self) -> None:
        """Give up the wake-up lock, even if PostgreSQL fails."""
        try:
            self._sleeper.release()
        except psycopg.Error:
            self._context.disconnect()

    def stop(self) -> None:
        """Make `run` return after the batches in flight. Safe to call from a signal handler or another thread."""
        self._context.heartbeat.record_shutdown()
        self._context.stopping.set()
        self._sleeper.interrupt()

    def close(self) -> None:
        """Close the connections."""
        self._seal_thread.shutdown(wait=True)
        self._snapshots.scanner.close()
        self._describer.close()
        self._sleeper.close()
        self._context.disconnect()
        self._context.transport.close()

    def _on_failure(self, error: BaseException) -> None:
        if isinstance(error, RelayRefused):
            self._context.heartbeat.record_failure("refused: another database holds the publisher lease")
        else:
            self._context.heartbeat.record_failure(outage_reason(error))
        # Status counts relays by their sessions, so stay connected while only Redis is unavailable.
        if isinstance(error, TransportUnavailable):
            self._release_or_disconnect()
        else:
            self._context.disconnect()

    def _update_heartbeat(self) -> None:
        """Record a completed iteration, and any failing streams, in the heartbeat."""
        if self._failures.codes:
            self._context.heartbeat.record_progress()
            failing = ", ".join(f"{name}: {code}" for name, code in self._failures.codes.items())
            self._context.heartbeat.record_failure(f"cannot publish to {failing}")
        else:
            self._context.heartbeat.record_success()

    def run_once(self) -> Counts:
        """Run one iteration: seal and publish new events, and do the periodic work that is due.

        Raises:
            psycopg.OperationalError: PostgreSQL is unavailable, or the tables are being restored.
            TransportUnavailable: Redis is unavailable. For the subclass NotYetSafe, see OUTBOX_WAIT_REPLICAS.
            StaleRelay: This database is not the active publisher.
            SchemaError, SettingsError: See `run`.
        """
        counts = Counts()
        self._context.counts = counts
        sleep_error = self._sleep_error
        self._sleep_error = None
        try:
            if sleep_error is not None:
                raise sleep_error
            with self._context.restores.translating_errors(self._context.connect()), moves.fenced():
                self._iterate()
        except AlreadySealed:
            # Another relay is active, or the database has changed: reload in the next iteration.
            self._context.observe(StandBy(self._sealer.seq + 1))
            self._loaded = False
            counts.standing_by = True
        except BaseException as error:
            self._loaded = False
            if isinstance(error, psycopg.OperationalError):
                # A prepared plan can go on hiding rows after the role has been exempted from row-level security.
                self._context.disconnect()
            if isinstance(error, NotYetSafe):
                self._context.observe(ReplicaWaitTimedOut(error.code))
            elif code := _error_code(error):
                self._context.observe(RoundFailed(code))
            raise
        else:
            if self._was_standing_by:
                self._context.observe(StandBy(None))
        self._was_standing_by = counts.standing_by
        counts.behind = sum(not stream.current for stream in self._streams.values())
        return counts

    def _iterate(self) -> None:
        if not self._loaded:
            self._load()
        self._before_publishing.run_due()
        self._drain()
        self._backpressure.write_pauses(self._context.connect())
        self._after_publishing.run_due()
        self._inspector.limit_rest()

    def _drain(self) -> None:
        """Seal and publish until the outbox is drained or the time slice has ended and the inspector is due."""
        deadline = self._context.slice_deadline()
        sealed = self._sealer.seal(1)
        if sealed:
            self._context.pace.wake()
        until = max(self._inspector.due_at, deadline)
        while sealed:
            self._context.counts.sealed += sum(encoded.batch.events for encoded in sealed)
            self._context.heartbeat.record_progress()
            # At the end of a window, publish immediately and leave newer events to the next poll.
            drained = sealed[-1].batch.done and not self._delayed_events.timer.is_due()
            last = drained or self._context.stopping.is_set() or clock.monotonic() >= until
            if last:
                self._publisher.publish(sealed)
                following = []
            else:
                following = self._publish_and_seal_ahead(sealed)
            grown = {part.stream for encoded in sealed for part, _ in encoded.parts}
            self._backpressure.check_published(self._context.connect(), grown)
            self._backpressure.write_pauses(self._context.connect())
            sealed = following

    def _publish_and_seal_ahead(self, sealed: list[EncodedBatch]) -> list[EncodedBatch]:
        """Publish `sealed` while another thread reads and seals the next batches, and return those."""
        sealing = self._seal_thread.submit(self._seal_ahead)
        try:
            self._publisher.publish(sealed)
        finally:
            # The two threads share the connection, so always wait for the sealing thread before continuing.
            wait([sealing])
        return sealing.result()

    def _seal_ahead(self) -> list[EncodedBatch]:
        """Release due events, so that PostgreSQL moves a burst while Redis receives it, and seal the next batches."""
        self._delayed_events.run_due()
        return self._sealer.seal(_SEAL_AHEAD)

    def _load(self) -> None:
        """Load the outbox state at startup, and whenever another relay or a server change may have invalidated it."""
        connection = self._context.connect()
        self._context.pace.wake()
        self._registrar.load(connection)
        self._lease.hold(connection)
        self._context.restores.require_complete(connection)  # these steps have no fence
        if self._partitions.timer.is_due():
            self._partitions.create(connection)
        self._epochs.load(connection)
        self._registrar.claim(connection)
        self._sealer.load(connection)
        self._streams.load(connection)
        self._context.transport.confirm(list(self._streams))  # must precede trusting the markers and publishing
        self._context.marker_check.trigger()
        self._describer.repeat()
        self._loaded = True


def _error_code(error: BaseException) -> str | None:
    """Return the server's error code. PostgreSQL connection failures have no SQLSTATE and give ``unreachable``."""
    if isinstance(error, psycopg.Error):
        return error.sqlstate or "unreachable"
    if isinstance(error, StaleRelay):
        return type(error).__name__
    if isinstance(error, TransportError):
        return error.code
    return None


def is_retryable(error: BaseException) -> bool:
    """Return whether `Relay.run` retries after this error."""
    if isinstance(error, psycopg.errors.IdleInTransactionSessionTimeout):  # process was frozen; rolled back
        return True
    if isinstance(error, psycopg.errors.DeadlockDetected):  # with a restore in a single transaction
        return True
    return is_database_unavailable(error) or (isinstance(error, OutboxError) and error.retryable)
