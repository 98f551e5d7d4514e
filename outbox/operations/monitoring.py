"""Snapshots that are cheap enough to poll, for metrics and live views."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import replace
from types import MappingProxyType

import psycopg

from outbox.errors import SchemaError, TransportError
from outbox.extension import consumer_extension
from outbox.operations.connections import DATABASE_TIMEOUT_SECONDS, REDIS_TIMEOUT_SECONDS, opened
from outbox.operations.consumer_status import count_workers, merge_consumers
from outbox.operations.models import FailureCounts, Overview
from outbox.operations.states import ConsumerState, backlogs, consumer_states, state_without_outbox
from outbox.operations.stream_status import (
    MONITORING_COUNT_LIMIT,
    STATUS_COUNT_LIMIT,
    collect_status,
    count_failures,
    status,
    with_replay_streams,
)
from outbox.postgres import connections
from outbox.settings import RelaySettings, Settings
from outbox.store import Connection, open_transactions, prepared_transactions
from outbox.transport import Router
from outbox.transport.reports import ConsumerStatus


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
        return Overview(found, failures, sizes, oldest, sealed)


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
        return Overview(with_replay_streams(found, transport, known), failures, {}, oldest)


def stored_consumer_states(
    settings: RelaySettings, consumer_schema: str, stored: Mapping[str, ConsumerStatus]
) -> dict[str, ConsumerState]:
    """Return the states of the consumers whose tables are in this database, whether or not their outbox is.

    Raises:
        TransportError, psycopg.Error: A server failed.
    """
    url, prefix = settings.redis_url.get_secret_value(), settings.key_prefix
    with closing(Router.from_url(url, prefix=prefix, timeout_seconds=REDIS_TIMEOUT_SECONDS)) as transport:
        consumers = merge_consumers(stored, transport.reports.read() if transport.reports else {}, ())
        workers = count_workers(transport, consumers)
    states = {each.name: state_without_outbox(replace(each, workers=workers.get(each.name))) for each in consumers}
    with suppress(SchemaError, psycopg.ProgrammingError):  # the outbox is elsewhere, or this role may not read it
        found = status(settings, consumer_schema)
        readers = {each.consumer for each in backlogs(found)}
        states |= {each.name: each for each in consumer_states(found) if each.name in readers}
    return {name: states[name] for name in stored}


def _oldest_transaction_seconds(connection: Connection) -> float:
    ages = [transaction.seconds for transaction in open_transactions(connection)]
    return max([*ages, *(age for _, _, age in prepared_transactions(connection))], default=0.0)
