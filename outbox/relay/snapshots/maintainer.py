"""Adapt the recordings to the application's migrations, so that its writes need not.

The relay's loop only polls. A table whose condition has changed is maintained in another thread, because that can
wait for a lock or scan the outbox. A relay that starts maintains every table once, so it loses nothing in a restart.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final

import psycopg

from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.snapshots.background import Background
from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.store.recording_maintenance import Condition, RecordingMaintenance
from outbox.telemetry.repeats import Throttle
from outbox.text.exceptions import SafeError
from outbox.transport.readers import readers_by_topic

_log = Logger("outbox.relay")

#: Interval for repeating a renewal or a maintenance that has failed.
_RETRY_SECONDS: Final = 60.0
_REMIND_SECONDS: Final = 3600.0


class Maintainer:
    """Decides which recorded tables need maintenance."""

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._background = Background(context, "maintenance")
        self._statements = RecordingMaintenance(context.store.schema)
        # While the other thread runs, only that uses these two.
        self._maintained: dict[str, int] = {}  # each topic's `Condition.digest` before its last maintenance
        self._failed: set[str] = set()
        self._retry = Timer()
        self._failure_log = Throttle(_REMIND_SECONDS)

    def poll(self) -> None:
        """Begin the maintenance that is due, and end the reports of changes that kept copies have repaired."""
        conditions = self._statements.survey(self._context.connect())
        if not self._background.is_running:
            self._note_failures(self._failed & conditions.keys())
            if due := self._due(conditions):
                self._background.start(partial(self._maintain_all, due))
        self._clear_reports(conditions)

    def close(self) -> None:
        self._background.close()

    def _note_failures(self, topics: Iterable[str]) -> None:
        """Use the loop's connection, because the other thread may have been unable to open one."""
        connection = self._context.connect()
        for topic in topics:
            try:
                self._statements.note_failure(connection, topic)
            except psycopg.Error as error:
                if connection.closed:
                    raise
                self._log_failure(error)

    def _due(self, conditions: Mapping[str, Condition]) -> dict[str, int]:
        is_retrying = self._retry.is_due()
        if is_retrying:
            self._retry.reset(_RETRY_SECONDS)
        due = {}
        for topic, condition in conditions.items():
            has_failed = condition.is_slow or topic in self._failed
            if condition.digest != self._maintained.get(topic) or (has_failed and is_retrying):
                due[topic] = condition.digest
        return due

    def _maintain_all(self, digests: Mapping[str, int]) -> None:
        try:
            with self._background.connect() as connection:
                for topic, digest in digests.items():
                    if not self._background.is_closed:
                        self._maintain(connection, topic, digest)
        except psycopg.Error as error:  # the next poll tries again
            self._failed.update(topic for topic in digests if digests[topic] != self._maintained.get(topic))
            self._log_failure(error)

    def _maintain(self, connection: Connection, topic: str, digest: int) -> None:
        try:
            if not self._statements.maintain(connection, topic):
                return
            self._failed.discard(topic)
        except psycopg.Error as error:
            if connection.closed:
                raise
            self._failed.add(topic)
            self._log_failure(error)
        self._maintained[topic] = digest

    def _clear_reports(self, conditions: Mapping[str, Condition]) -> None:
        changes = {topic: each.reported_change for topic, each in conditions.items() if each.reported_change}
        if not changes:
            return
        try:
            consumers = self._context.transport.reports.read().values()
        except TransportError:  # in a cluster, the streams may be available without the reports
            return
        connection = self._context.connect()
        groups = [(group.stream, group.name) for group in self._context.store.groups.all(connection)]
        for topic, readers in readers_by_topic(groups, consumers).items():
            if topic in changes and readers.have_repaired(changes[topic]):
                self._statements.clear_report(connection, topic, changes[topic])

    def _log_failure(self, error: Exception) -> None:
        if not self._background.is_closed and self._failure_log.allows():
            _log.warning(
                "cannot check the recorded tables for migrations, which is tried again: %s",
                SafeError(error).summary(),
                extra={"action": "description_failed"},
            )
