"""The status of job queues."""

from __future__ import annotations

from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.operations.connections import DATABASE_TIMEOUT_SECONDS, opened
from outbox.operations.consumer_status import Counts, reported_counts, stored_consumers
from outbox.operations.leftovers import current_counts, leftover_consumers
from outbox.operations.models import QueueStatus
from outbox.operations.stream_status import count_failures
from outbox.postgres import connections
from outbox.settings import RelaySettings
from outbox.store import groups_by_stream
from outbox.transport import Marker, queue_of


def queues(settings: RelaySettings, consumer_schema: str = "public") -> list[QueueStatus]:
    """Return this outbox's queues in Redis or PostgreSQL, ordered by name. Read-only.

    Args:
        consumer_schema: See `status`.

    Raises:
        SchemaError: The tables are missing or have an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable.
        TransportError: Redis is unavailable or all queues are unusable. If only some are, they are logged and omitted.
    """
    with opened(settings, database_seconds=DATABASE_TIMEOUT_SECONDS) as (store, connection, transport):
        with connections.response_timeout(connection, DATABASE_TIMEOUT_SECONDS):
            recorded = [head.stream for head in store.batches.heads(connection) if is_queue(head.stream)]
            groups = groups_by_stream(store.groups.all(connection))
            all_counts = count_failures(connection, consumer_schema)
            stored = stored_consumers(connection, consumer_schema)
            leftovers = leftover_consumers(connection, consumer_schema, transport, stored)
        local = stored.keys() - leftovers
        counts = [current_counts(each, leftovers) for each in all_counts]
        markers = transport.markers(recorded)
        reports = transport.reports.read() if transport.reports else {}
        statuses = []
        for state in transport.lists.queues(map(queue_of, recorded)):
            stream, kept = QUEUE_PREFIX + state.queue, dict(state.counts)
            delayed, running, _ = (kept.pop(status, 0) for status in ("delayed", "running", "ready"))
            kept.pop("waiting", None)  # PostgreSQL is authoritative for this count
            consumer = state.group or min(groups.get(stream, ()), default=None)
            source = transport.namespace.qualify(stream)  # as consumers name it
            dead, waiting = (_total(each, source) for each in counts)
            if consumer in reports and consumer not in local:
                dead, waiting = reported_counts(reports[consumer], source)
            statuses.append(
                QueueStatus(
                    state.queue,
                    consumer,
                    stream not in markers or isinstance(markers[stream], Marker),
                    state.ready,
                    state.oldest_ready_seconds,
                    delayed,
                    state.next_due,
                    running,
                    state.orphaned,
                    waiting,
                    dead,
                    kept,
                )
            )
        return statuses


def _total(counts: Counts | None, stream: str) -> int | None:
    """Sum a stream's counts across consumers."""
    if counts is None:
        return None
    return sum(count for (source, _), count in counts.items() if source == stream)
