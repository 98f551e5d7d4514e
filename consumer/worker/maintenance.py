"""Periodic maintenance of the ledger and the replay streams."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import psycopg
import sqlalchemy

from consumer.handlers.options import DAY_SECONDS, Order
from consumer.ledger import Connection
from consumer.ledger.operator.actions import OperatorActions
from consumer.processing.failures.errors import brief
from consumer.processing.gateway import driver_connection
from consumer.worker.context import WorkerContext
from consumer.worker.moved_handlers import check_moved_handlers, store_handlers
from consumer.worker.outboxes import OutboxTracker
from consumer.worker.restores.gaps import GapTracker, register_new_topics
from consumer.worker.schedule_names import check_schedule_names
from consumer.worker.start_times import StartTimes
from consumer.worker.subscription import Subscription, retention_days_needed
from outbox import clock
from outbox.errors import DatabaseUnavailable, SettingsError, TransportError
from outbox.loggers import Logger
from outbox.postgres import poolers, row_security, search_path
from outbox.text.formatting import one_line
from outbox.transport.shared_reads import find_empty

_log = Logger("consumer.worker")

#: Interval of each task.
INTERVAL_SECONDS = 60.0
#: Ledger rows deleted per cleanup. It runs once a minute, or every _PURGE_SECONDS while rows remain.
_PURGE_ROWS = 5000
_PURGE_SECONDS = 2.0
#: Dead letters deleted per cleanup; fewer, because each may be a megabyte.
_PURGE_DEAD_LETTERS = 500
_REPLAY_KEEP_SECONDS = 60.0
#: Extra ledger retention before the oldest redeliverable event, to allow for clock skew.
MARGIN_SECONDS = DAY_SECONDS


class Maintenance:
    """A worker's periodic checks and cleanup."""

    def __init__(
        self,
        context: WorkerContext,
        subscription: Subscription,
        outboxes: OutboxTracker,
        gaps: GapTracker,
        start_times: StartTimes,
    ) -> None:
        self._context = context
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        self._ledger = context.gateway.ledger
        self._subscription = subscription
        self._outboxes = outboxes
        self._gaps = gaps
        self._start_times = start_times
        self._pooling_checked = False
        self._is_registered = False

    def maintain_partitions(self) -> None:
        """Check the tables, and create the next ledger partitions."""
        with self._new_connection() as raw:
            self._create_partitions(raw)
        self._context.state.maintenance_due = clock.monotonic() + INTERVAL_SECONDS

    def refuse_moved_handlers(self) -> None:
        """Raise SettingsError if a worker that has yet to register has a handler that has moved to a clone."""
        if not self._is_registered:
            self._context.gateway.query(check_moved_handlers, self._consumer, self._ledger.schema)

    def trim_replay_streams(self) -> None:
        """Trim this consumer's replay streams, which no relay trims."""
        streams = set(self._subscription.replay_streams.values())
        with contextlib.suppress(TransportError):
            streams -= find_empty(self._transport, list(streams))
        for stream in streams:
            with contextlib.suppress(TransportError):
                self._transport.inspect(stream, keep_seconds=_REPLAY_KEEP_SECONDS)

    def release_unsequenced(self) -> None:
        """Release the events that wait for a missing version, if their type no longer uses `Order.NEXT`."""
        if self._consumer.has_queues:
            return
        query = self._context.gateway.query
        missing_versions = self._ledger.missing_versions
        order = self._consumer.handler_table.order
        for topic, stalled in query(missing_versions.types).items():
            if types := [type for type in stalled if order(topic, type) is not Order.NEXT]:
                keyed_types = [type for type in types if order(topic, type) is Order.KEY]
                query(missing_versions.release, topic, types, keyed_types)

    def release_ordered(self) -> None:
        """Release the events that wait for their handler to state an order, if it now does or no longer exists."""
        if self._consumer.has_queues:
            return
        query = self._context.gateway.query
        parked = self._ledger.unstated_order
        table = self._consumer.handler_table
        if types := [each for each in query(parked.types) if not table.needs_order(*each)]:
            keyed_types = [each for each in types if table.order(*each) is Order.KEY]
            query(parked.release, types, keyed_types)

    @contextlib.contextmanager
    def _new_connection(self) -> Iterator[Connection]:
        """Yield a connection, after checking the pooler and the tables."""
        try:
            with poolers.refusing_statement_pooling(), self._context.gateway.engine.connect() as connection:
                driver_connection(connection)
                connection.invalidate()  # reconnect to discard handlers' session settings
                connection = connection.execution_options(isolation_level="AUTOCOMMIT")
                raw = connection.connection.driver_connection
                assert isinstance(raw, psycopg.Connection)
                if not self._pooling_checked:
                    if not search_path.has_schema(self._settings):
                        search_path.refuse_ambiguous(search_path.current_schema(raw), "consumer")
                    self._check_prepared(raw)
                self._ledger.restores.check(raw)
                with self._ledger.restores.translating_errors(raw):
                    yield raw
        except (psycopg.OperationalError, sqlalchemy.exc.OperationalError, sqlalchemy.exc.TimeoutError) as error:
            raise DatabaseUnavailable(f"PostgreSQL: {brief(error)}") from error

    def _create_partitions(self, raw: Connection) -> None:
        settings = self._settings
        try:
            self._ledger.partitions.create(raw, settings.ledger_partition_days, settings.ledger_partitions_ahead)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.warning(
                "cannot create ledger partitions; rows go to the default partition: %s",
                one_line(error),
                extra={"action": "partitions_denied"},
            )

    def _check_prepared(self, raw: Connection) -> None:
        """Check that the engine's prepared statements are private to it.

        Raises:
            SettingsError: A pooler shares them between clients.
        """
        if raw.prepare_threshold is not None and poolers.shares_prepared(raw):
            raise SettingsError(
                "CONSUMER_PREPARE_THRESHOLD (or your engine's prepare_threshold): the connection pooler mixes up "
                "prepared statements, so one client could run another's. Unset it (None for an engine), "
                "or use PgBouncer 1.22 or later with max_prepared_statements"
            )
        self._pooling_checked = True

    def apply_retention(self) -> float | None:
        """Record this consumer's retention requirements and purge expired rows. Return a delay if more may remain.

        No ledger row is purged unless the oldest event that can be republished is known for at least one topic.

        Raises:
            SettingsError: Ledger retention is too short, or a schedule was renamed. Nothing is recorded or purged.
        """
        needs = {topic: self._outboxes.retention_needs(topic) for topic in self._consumer.topics}
        oldest = {topic: (info.oldest, info.margin_seconds) for topic, info in needs.items()}
        # A named outbox with a longer retention extends the ledger's: an error would stop every other outbox too.
        days = max(self._settings.ledger_retention_days, *map(retention_days_needed, needs.values()))
        with self._new_connection() as raw:
            if not self._is_registered:
                check_schedule_names(raw, self._consumer, self._ledger.schema)
            register_new_topics(self._context, raw)
            if self._consumer.has_queues:
                actions = OperatorActions(self._consumer.name, self._ledger.schema)
                actions.inherit_cancellations(raw, self._consumer.topics)
            has_on_dead = self._consumer.observes_dead_letters
            schedules = self._consumer.schedules
            start_times = self._start_times.propose(raw)
            copied_topics = [copy.topic for copy in self._consumer.copies]
            new = self._ledger.retention.register(
                raw, days * DAY_SECONDS, oldest, has_on_dead, schedules, start_times, copied_topics
            )
            self._start_times.load(raw)
            if new:
                self._gaps.poll_soon()
            if not self._is_registered:
                store_handlers(raw, self._consumer, self._ledger.schema)
                self._is_registered = True
            has_more = any(since is not None for since, _ in oldest.values()) and self._purge(raw)
            if self._consumer.has_queues:
                has_more |= self._ledger.admission.purge(raw, _PURGE_ROWS) == _PURGE_ROWS
        return _PURGE_SECONDS if has_more else None

    def _purge(self, raw: Connection) -> bool:
        """Purge a bounded amount of data that no consumer in the schema needs. Return whether more may remain."""
        letters = 0
        days = self._settings.dead_letter_retention_days
        try:
            before = self._ledger.retention.needed_since(raw, MARGIN_SECONDS)
            with row_security.as_denial():  # a partition that only retention reads must not stop delivery
                partition = self._ledger.partitions.drop_expired(raw, before)
                rows = self._ledger.cleanup.delete_expired(raw, before, _PURGE_ROWS)
            if days is not None:
                letters = self._ledger.cleanup.delete_dead_letters(raw, before, days, _PURGE_DEAD_LETTERS)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.warning(
                "cannot remove expired ledger rows; run `consumer doctor`: %s",
                one_line(error),
                extra={"action": "retention_denied"},
            )
            return False
        if partition or rows or letters:
            _log.info(
                "ledger retention removed %s, %d rows and %d dead letters",
                partition or "no partition",
                rows,
                letters,
                extra={"action": "dropped_old", "dead_letters": letters},
            )
        return rows >= _PURGE_ROWS or letters >= _PURGE_DEAD_LETTERS
