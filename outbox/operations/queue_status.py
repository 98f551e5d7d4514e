"""The status of job queues."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.operations.connections import DATABASE_TIMEOUT_SECONDS, opened
from outbox.operations.consumer_status import reported_counts, stored_consumers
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
            counts = count_failures(connection, consumer_schema)
            stored = stored_consumers(connection, consumer_schema)
            leftovers = leftover_consumers(connection, consumer_schema, transport, stored)
        local = stored.keys() - leftovers
        dead, waiting = (_by_queue(current_counts(each, leftovers)) for each in counts)
        markers = transport.markers(recorded)
        reports = transport.reports.read() if transport.reports else {}
        statuses = []
        for state in transport.lists.queues(map(queue_of, recorded)):
            stream, kept = QUEUE_PREFIX + state.queue, dict(state.counts)
            delayed, running, _ = (kept.pop(status, 0) for status in ("delayed", "running", "ready"))
            kept.pop("waiting", None)  # PostgreSQL is authoritative for this count
            consumer = state.group or min(groups.get(stream, ()), default=None)
            source = transport.namespace.qualify(stream)  # as consumers name it
            failures = None if dead is None else dead[source], None if waiting is None else waiting[source]
            if consumer in reports and consumer not in local:
                failures = reported_counts(reports[consumer], source)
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
                    failures[1],
                    failures[0],
                    kept,
                )
            )
        return statuses


def _by_queue(numbers: Mapping[tuple[str, str], int] | None) -> Counter[str] | None:
    """Sum the counts per stream across consumers."""
    if numbers is None:
        return None
    found = Counter[str]()
    for (stream, _), number in numbers.items():
        found[stream] += number
    return found
