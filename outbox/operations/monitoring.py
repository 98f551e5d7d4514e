"""Snapshots that are cheap enough to poll, for metrics and live views."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.extension import consumer_extension
from outbox.operations.connections import DATABASE_TIMEOUT_SECONDS, REDIS_TIMEOUT_SECONDS, opened
from outbox.operations.models import FailureCounts, Overview, Status
from outbox.operations.stream_status import (
    MONITORING_COUNT_LIMIT,
    STATUS_COUNT_LIMIT,
    collect_status,
    count_failures,
    with_replay_streams,
)
from outbox.postgres import connections
from outbox.settings import RelaySettings, Settings
from outbox.store import Connection, open_transactions, prepared_transactions
from outbox.transport import QueueState, Router, queue_of


def failure_counts(
    settings: Settings, consumer_schema: str, seconds: float = DATABASE_TIMEOUT_SECONDS
) -> FailureCounts:
    """Count dead letters and waiting events. Read-only.

    Raises:
        psycopg.Error: PostgreSQL is unreachable or does not respond within `seconds`.
    """
    url = settings.database_url.get_secret_value()
    with (
        connections.connect(url, "consumer metrics", autocommit=True) as connection,
        connections.response_timeout(connection, seconds),
    ):
        dead, waiting = count_failures(connection, consumer_schema)
        return FailureCounts(_subscriptions(connection, consumer_schema), dead, waiting)


def _subscriptions(connection: Connection, schema: str) -> list[tuple[str, str]]:
    return [(consumer, topic) for consumer, topic, _ in consumer_extension().subscriptions(connection, schema) or ()]


def redis_memory(settings: Settings) -> tuple[bool, float | None]:
    """Return whether Redis responds in time, and its memory usage from 0 to 1 (None without a limit)."""
    transport = Router.from_url(settings.redis_url.get_secret_value(), timeout_seconds=REDIS_TIMEOUT_SECONDS)
    try:
        return True, transport.memory_share()
    except TransportError:
        return False, None
    finally:
        transport.close()


def overview(
    settings: RelaySettings,
    consumer_schema: str = "public",
    seconds: float = DATABASE_TIMEOUT_SECONDS,
    since: Mapping[str, int] = MappingProxyType({}),
) -> Overview:
    """Return a monitoring snapshot. Read-only and cheap enough to poll.

    Args:
        consumer_schema: See `status`.
        seconds: Timeout for each PostgreSQL request.
        since: Batch number per stream after which `Overview.sealed` counts.

    Raises:
        SchemaError, psycopg.Error: See `status`.
    """
    with opened(settings, REDIS_TIMEOUT_SECONDS, seconds) as (store, connection, transport):
        found, known = collect_status(store, connection, transport, consumer_schema, seconds, MONITORING_COUNT_LIMIT)
        with connections.response_timeout(connection, seconds):
            sizes = store.status.sizes(connection)
            sizes |= consumer_extension().table_sizes(connection, consumer_schema)
            failures = FailureCounts(_subscriptions(connection, consumer_schema), known.dead, known.waiting)
            oldest = _oldest_transaction_seconds(connection)
            parts = {(each.stream, since[each.stream], each.batch) for each in found.streams if each.stream in since}
            sealed = {
                stream: events for (stream, _, _), (events, _) in store.batches.range_totals(connection, parts).items()
            }
        return Overview(found, _queues(transport, found), failures, sizes, oldest, sealed)


def detailed_overview(
    settings: RelaySettings, consumer_schema: str = "public", redis_seconds: float = REDIS_TIMEOUT_SECONDS
) -> Overview:
    """Return `status` with the other inputs of `outbox.operations.problems`. Omits table sizes, which need locks.

    Args:
        redis_seconds: Timeout after which Redis is reported as unavailable.

    Raises:
        SchemaError, psycopg.Error: See `status`.
    """
    seconds = DATABASE_TIMEOUT_SECONDS
    with opened(settings, redis_seconds, seconds) as (store, connection, transport):
        found, known = collect_status(store, connection, transport, consumer_schema, seconds, STATUS_COUNT_LIMIT)
        with connections.response_timeout(connection, seconds):
            failures = FailureCounts(_subscriptions(connection, consumer_schema), known.dead, known.waiting)
            oldest = _oldest_transaction_seconds(connection)
        return Overview(with_replay_streams(found, transport, known), _queues(transport, found), failures, {}, oldest)


def _oldest_transaction_seconds(connection: Connection) -> float:
    ages = [transaction.seconds for transaction in open_transactions(connection)]
    return max([*ages, *(age for _, _, age in prepared_transactions(connection))], default=0.0)


def _queues(transport: Router, found: Status) -> list[QueueState] | None:
    if not found.redis_error:
        recorded = [queue_of(stream.stream) for stream in found.streams if is_queue(stream.stream)]
        with suppress(TransportError):
            return transport.lists.queues(recorded, ended=False)
    return None
