"""The extension point through which outbox commands read consumer tables, describe consumers and start the dashboard.

`outbox` never imports `consumer` by name. The entry point ``consumer`` in the group ``outbox.extensions`` provides it.
"""

from __future__ import annotations

import functools
import importlib.metadata
import threading
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from psycopg import Connection

from outbox.envelope.context import CONTEXT_HEADER
from outbox.envelope.event_filter import EventFilter
from outbox.envelope.event_type import EventType
from outbox.envelope.scope import names_scope
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.settings import DashboardSettings
from outbox.transport.reports import ConsumerStatus

_log = Logger("outbox")
_loading = threading.Lock()


@dataclass(frozen=True, slots=True)
class LedgerRow:
    """An event's outcome in a consumer's ledger: ``applied``, ``waiting``, ``dead``, …"""

    consumer: str
    outcome: str
    processed_at: datetime


@dataclass(frozen=True, slots=True)
class ReplacedCall:
    """A unique call that its consumer will skip, and has not yet recorded in the ledger.

    Attributes:
        has_scope: Whether the call was stored with a scope.
    """

    consumer: str
    has_scope: bool

    def applies_to(self, fields: Mapping[bytes, bytes]) -> bool:
        """Return whether the job with these fields is merged. It is not if the call was stored without its scope."""
        listed = fields.get(CONTEXT_HEADER.encode(), b"").decode(errors="replace")
        return self.has_scope == names_scope(listed)


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """A dead letter, or an event that is parked or scheduled for retry.

    Attributes:
        number: The row ID used by `consumer dead` and `consumer waiting`.
        stream: The source stream.
        last_failed_at: For a dead letter, the time it was dead-lettered.
        next_attempt_at: None for a dead letter.
        blocked_by: For a parked event, the unfinished event that blocks its key.
        awaited_version: For a parked event, the missing version, if known.
        topic, type, key, version, context: The event's.
    """

    consumer: str
    number: int
    stream: str
    reason: str
    attempts: int
    error_class: str | None
    error: str | None
    first_failed_at: datetime
    last_failed_at: datetime
    next_attempt_at: datetime | None
    blocked_by: uuid.UUID | None = None
    awaited_version: int | None = None
    topic: str | None = None
    type: str | None = None
    key: str | None = None
    version: int | None = None
    context: dict[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True)
class PastFailure:
    """A dead letter that an operator has removed.

    Attributes:
        error: None after a discard.
        failed_at: The time it was dead-lettered.
        action: ``requeued`` or ``discarded``.
    """

    consumer: str
    reason: str
    attempts: int
    error_class: str | None
    error: str | None
    failed_at: datetime
    action: str
    acted_at: datetime


@dataclass(frozen=True, slots=True)
class KeyVersion:
    """The highest version of a key that a consumer has applied.

    Attributes:
        type: The event type whose versions are compared, or None if they span types.
        event_id: The event that set it. None if the version was stored without one, as by an operator.
        recorded_at: When that event was recorded, by the producer's clock. Without an event, when the version was set.
        is_reused: Whether the consumer has seen a reused version, and has applied no later event.
        skipped: The first and last version of each range that an operator has skipped.
    """

    consumer: str
    topic: str
    type: str | None
    version: int
    event_id: uuid.UUID | None
    recorded_at: datetime
    is_reused: bool
    skipped: list[tuple[int, int]]


@dataclass(frozen=True, slots=True)
class EventRecords:
    """The rows that one database's consumer tables have for some events, by event ID.

    Attributes:
        consumers: The consumers that use this database.
        versions: The versions of the requested key.
    """

    consumers: list[str]
    ledger: dict[uuid.UUID, list[LedgerRow]]
    dead: dict[uuid.UUID, list[FailureRecord]]
    waiting: dict[uuid.UUID, list[FailureRecord]]
    history: dict[uuid.UUID, list[PastFailure]]
    replaced: dict[uuid.UUID, list[ReplacedCall]]
    versions: list[KeyVersion]


@dataclass(frozen=True, slots=True)
class HandlerDescription:
    """What one handler receives.

    Attributes:
        topics: The topics whose events of this type would reach it, sorted.
        type: None for the catch-all handler.
        payload: The payload type from its annotation, or `Any`.
    """

    topics: list[str]
    type: str | None
    payload: Any


@dataclass(frozen=True, slots=True)
class ConsumerDescription:
    """What a `Consumer` object reads.

    Attributes:
        topics: Sorted.
        declarations: Those that it handles or ignores.
        handles: Returns whether an event of a topic and type would reach a handler.
    """

    name: str
    topics: list[str]
    declarations: list[EventType[Any]]
    handlers: list[HandlerDescription]
    handles: Callable[[str, str], bool]


class ConsumerExtension(Protocol):
    """Read-only access to the consumer tables. None means that a table is missing from `schema` or unreadable."""

    def event_records(
        self,
        connection: Connection[Any],
        schema: str,
        ids: Sequence[uuid.UUID],
        consumers: Iterable[str],
        key: str | None = None,
    ) -> EventRecords | None:
        """Return the events' rows for `consumers` and the schema's own consumers, from one snapshot. Uses indexes."""

    def failed_events(
        self, connection: Connection[Any], schema: str, wanted: EventFilter, limit: int
    ) -> list[uuid.UUID] | None:
        """Return up to `limit` wanted events that are waiting or were dead-lettered. Only a key has indexes."""

    def count_dead_letters(self, connection: Connection[Any], schema: str) -> dict[tuple[str, str], int] | None:
        """Count dead letters by stream and consumer. Scans the table."""

    def count_waiting_events(
        self, connection: Connection[Any], schema: str, limit: int
    ) -> dict[tuple[str, str], int] | None:
        """Count retrying and parked events by stream and consumer, up to `limit` per consumer."""

    def stored_consumers(self, connection: Connection[Any], schema: str) -> dict[str, ConsumerStatus] | None:
        """Return each consumer's status by name. Reads a bounded number of failures and reused versions for each."""

    def subscriptions(self, connection: Connection[Any], schema: str) -> list[tuple[str, str, int]] | None:
        """Return (consumer, topic, ledger retention in seconds) for every subscription."""

    def received_sources(self, connection: Connection[Any], schema: str) -> dict[str, list[str]] | None:
        """Return, by consumer, the `batch_source` each stream that it has finished a batch of, except retired ones."""

    def consumers_with_writers(
        self, connection: Connection[Any], schema: str, writers: Sequence[tuple[str, uuid.UUID]]
    ) -> set[str] | None:
        """Return the consumers of those (consumer, writer) pairs that have a checkpoint here. Uses the primary key."""

    def table_sizes(self, connection: Connection[Any], schema: str) -> dict[str, int] | None:
        """Return the size in bytes of each existing consumer table, including indexes and partitions."""

    def describe_consumer(self, value: object) -> ConsumerDescription | None:
        """Describe a `Consumer`, or return None for any other value. Needs no server."""

    def load_dashboard(self) -> Callable[[DashboardSettings, str], None]:
        """Return the function that serves the dashboard, given its settings and the consumer schema.

        Raises:
            SettingsError: The `dashboard` extra is not installed.
        """


class _MissingExtension:
    """Reports the consumer tables as unreadable. Publishing must not depend on the consumer package."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def _unreadable(self, *arguments: Any, **options: Any) -> None:
        return None

    consumers_with_writers = event_records = failed_events = received_sources = table_sizes = _unreadable
    count_dead_letters = count_waiting_events = stored_consumers = subscriptions = _unreadable

    def describe_consumer(self, value: object) -> ConsumerDescription | None:
        raise SettingsError(f"cannot describe consumers: {self._reason}")

    def load_dashboard(self) -> Callable[[DashboardSettings, str], None]:
        raise SettingsError(f"cannot start the dashboard: {self._reason}")


def consumer_extension() -> ConsumerExtension:
    """Return the extension, which one thread imports on first use. If that fails, log a warning and use a stand-in."""
    with _loading:
        return _load()


@functools.cache
def _load() -> ConsumerExtension:
    reason = "the entry point group outbox.extensions is empty; reinstall outbox-consumer in the same way as before"
    for entry_point in importlib.metadata.entry_points(group="outbox.extensions", name="consumer"):
        try:
            extension: ConsumerExtension = entry_point.load()
        except ImportError as error:
            reason = f"{error}; check that no other module named consumer is on the Python path"
        else:
            return extension
    _log.warning("dead letters and retries are not reported: %s", reason, extra={"action": "extension_missing"})
    return _MissingExtension(reason)
