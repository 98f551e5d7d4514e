"""Periodic maintenance of the ledger, consumer groups and replay streams."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from typing import Any

import psycopg
import sqlalchemy

from consumer.ledger import Ledger
from consumer.processing.errors import brief
from consumer.processing.transactions import driver_connection
from consumer.worker.context import WorkerContext
from consumer.worker.gaps import register_new_topics
from consumer.worker.subscription import DAY_SECONDS, Subscription
from outbox.errors import DatabaseUnavailable, SettingsError, TransportError
from outbox.postgres import poolers
from outbox.postgres import schema as schemas
from outbox.scheduler import Scheduler, Timer
from outbox.text.formatting import one_line
from outbox.transport import replay_stream, streams_of

_log = logging.getLogger("consumer.worker")


_PARTITION_SECONDS = 60.0
#: Ledger rows deleted per cleanup. It runs once a minute, or every _PURGE_SECONDS while rows remain.
_PURGE_ROWS = 5000
_PURGE_SECONDS = 2.0
#: Dead letters deleted per cleanup; fewer, because each may be a megabyte.
_PURGE_DEAD_LETTERS = 500
_REPLAY_KEEP_SECONDS = 60.0
#: Extra ledger retention before the oldest redeliverable event, to allow for clock skew.
MARGIN_SECONDS = DAY_SECONDS
#: Interval for removing abandoned worker names from the group.
_STREAM_CLEANUP_SECONDS = 60.0


class Maintenance:
    """Runs a worker's periodic checks and cleanup between groups of deliveries."""

    def __init__(self, context: WorkerContext, engine: sqlalchemy.Engine, subscription: Subscription) -> None:
        self._context = context
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        self._state = context.state
        self._engine = engine
        self._subscription = subscription
        self._ledger = Ledger(context.consumer.name, context.settings.schema_name)
        self._pooling_checked = False
        due_at = context.state.maintenance_due
        self._scheduler = scheduler = Scheduler()
        self._partitions_timer = scheduler.every(_PARTITION_SECONDS, self._maintain_partitions, Timer(due_at))
        scheduler.every(0, subscription.refresh)  # validates the settings before anything is purged
        # Due at every start, because it registers the topics, which a predecessor may not have reached.
        self._retention_timer = scheduler.every(_PARTITION_SECONDS, self._maintain_retention)
        self._stream_cleanup_timer = scheduler.every(_STREAM_CLEANUP_SECONDS, self._maintain_streams, Timer(due_at))

    def run_due(self) -> None:
        """Run the tasks that are due."""
        self._scheduler.run_due()

    def _maintain_partitions(self) -> None:
        self._with_connection(self._check_ledger)
        self._retention_timer.trigger()
        self._state.maintenance_due = time.monotonic() + _PARTITION_SECONDS

    def _maintain_retention(self) -> float:
        more = self._apply_retention()
        return _PURGE_SECONDS if more else self._partitions_timer.due_at - time.monotonic()

    def _maintain_streams(self) -> None:
        self._stream_cleanup_timer.reset(_STREAM_CLEANUP_SECONDS)  # a failed cleanup also waits for the next interval
        self._subscription.remove_workers()
        if not self._consumer.has_queues:
            self._trim_replay_streams()

    def _with_connection(self, work: Callable[[psycopg.Connection[Any]], None]) -> None:
        try:
            with poolers.refusing_statement_pooling(), self._engine.connect() as connection:
                driver_connection(connection)
                connection.invalidate()  # reconnect to discard handlers' session settings
                connection = connection.execution_options(isolation_level="AUTOCOMMIT")
                raw = connection.connection.driver_connection
                assert isinstance(raw, psycopg.Connection)
                work(raw)
        except (psycopg.OperationalError, sqlalchemy.exc.OperationalError, sqlalchemy.exc.TimeoutError) as error:
            raise DatabaseUnavailable(f"PostgreSQL: {brief(error)}") from error

    def _check_ledger(self, raw: psycopg.Connection[Any]) -> None:
        settings = self._settings
        if not self._pooling_checked:
            self._check_prepared(raw)
        schemas.check_revision(raw, "consumer", settings.schema_name)
        try:
            self._ledger.partitions.create(raw, settings.ledger_partition_days, settings.ledger_partitions_ahead)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.warning(
                "cannot create ledger partitions; rows go to the default partition: %s",
                one_line(error),
                extra={"action": "partitions_denied"},
            )

    def _check_prepared(self, raw: psycopg.Connection[Any]) -> None:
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

    def _apply_retention(self) -> bool:
        """Record this consumer's retention requirements and purge expired rows. Return whether more may remain.

        Nothing is purged unless a stream reports the oldest event that its outbox can republish.

        Raises:
            SettingsError: Ledger retention is too short. Nothing is recorded or purged.
        """
        lanes = {topic: self._subscription.oldest_lane(topic) for topic in self._consumer.topics}
        oldest = {topic: (info.oldest, info.margin_seconds) for topic, info in lanes.items()}
        more = False

        def work(raw: psycopg.Connection[Any]) -> None:
            nonlocal more
            register_new_topics(self._context, self._ledger, raw)
            new = self._ledger.retention.register(raw, self._settings.ledger_retention_days * DAY_SECONDS, oldest)
            if not self._consumer.has_queues and self._consumer.start is None:
                self._log_new_topics(new)
            if new:
                self._subscription.gaps_timer.trigger()
            if any(since is not None for since, _ in oldest.values()):
                more = self._purge(raw)

        self._with_connection(work)
        return more

    def _log_new_topics(self, topics: Iterable[str]) -> None:
        """Log the starting point for new topics, since events that all other groups finished may have been trimmed."""
        for topic in topics:
            with contextlib.suppress(TransportError):
                streams = streams_of(topic, self._settings.lanes.get(topic, 1))
                events = sum(self._transport.inspect(stream).length for stream in streams)
                _log.info(
                    "consumer %s reads topic %s for the first time (events in its stream: %d). "
                    "To receive older events from the outbox, run: outbox replay --topic %s --group %s",
                    self._consumer.name,
                    topic,
                    events,
                    topic,
                    self._consumer.name,
                    extra={"action": "topic_begun", "topic": topic, "events": events},
                )

    def _purge(self, raw: psycopg.Connection[Any]) -> bool:
        """Purge a bounded amount of data that no consumer in the schema needs. Return whether more may remain."""
        letters, days = 0, self._settings.dead_letter_retention_days
        try:
            before = self._ledger.retention.needed_since(raw, MARGIN_SECONDS)
            name, rows = (
                self._ledger.partitions.drop_expired(raw, before),
                self._ledger.cleanup.delete_expired(raw, before, _PURGE_ROWS),
            )
            if days is not None:
                letters = self._ledger.cleanup.delete_dead_letters(raw, before, days, _PURGE_DEAD_LETTERS)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.debug("cannot purge expired ledger rows: %s", error)
            return False
        if name or rows or letters:
            _log.info(
                "ledger retention removed %s, %d rows and %d dead letters",
                name or "no partition",
                rows,
                letters,
                extra={"action": "dropped_old", "dead_letters": letters},
            )
        return rows >= _PURGE_ROWS or letters >= _PURGE_DEAD_LETTERS

    def _trim_replay_streams(self) -> None:
        """Trim this consumer's replay streams, which are its own responsibility."""
        for topic in self._consumer.topics:
            with contextlib.suppress(TransportError):
                self._transport.inspect(replay_stream(topic, self._consumer.name), keep_seconds=_REPLAY_KEEP_SECONDS)
