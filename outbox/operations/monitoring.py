"""Snapshots that are cheap enough to poll, for metrics and live views."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace

import psycopg

from outbox.errors import SchemaError, TransportError
from outbox.extension import consumer_extension
from outbox.operations.connections import (
    DATABASE_TIMEOUT_SECONDS,
    REDIS_TIMEOUT_SECONDS,
    Site,
    open_transport,
    opened,
    opened_site,
)
from outbox.operations.consumer_status import count_workers, listed_workers, merge_consumers, stored_consumers
from outbox.operations.leftovers import current_counts, leftover_consumers, read_leftover_consumers
from outbox.operations.models import FailureCounts, Overview
from outbox.operations.states import ConsumerState, backlogs, consumer_states, state_without_outbox
from outbox.operations.stream_status import (
    MONITORING_COUNT_LIMIT,
    STATUS_COUNT_LIMIT,
    collect_status,
    count_failures,
    status,
)
from outbox.postgres import connections
from outbox.settings import RelaySettings, Settings
from outbox.store import Connection, open_transactions, prepared_transactions
from outbox.transport.reports import ConsumerStatus


def failure_counts(
    settings: Settings, consumer_schema: str, seconds: float = DATABASE_TIMEOUT_SECONDS
) -> FailureCounts:
    """Count the dead letters and waiting events of the consumers that use this database. Read-only.

    Raises:
        psycopg.Error: PostgreSQL is unreachable or does not respond within `seconds`.
    """
    url = settings.database_url.get_secret_value()
    with (
        connections.connect(url, "consumer metrics", autocommit=True) as connection,
        connections.response_timeout(connection, seconds),
    ):
        dead, waiting = count_failures(connection, consumer_schema)
        readers = _subscriptions(connection, consumer_schema)
        stored = stored_consumers(connection, consumer_schema)
        names = {name for name, _ in readers} | {name for _, name in (*(dead or ()), *(waiting or ()))}
        leftovers = read_leftover_consumers(connection, consumer_schema, settings, names)
    readers = [(name, topic) for name, topic in readers if name not in leftovers]
    consumers = [each for name, each in stored.items() if name not in leftovers]
    return FailureCounts(readers, current_counts(dead, leftovers), current_counts(waiting, leftovers), consumers)


def _subscriptions(connection: Connection, schema: str, leftovers: Collection[str] = ()) -> list[tuple[str, str]]:
    rows = consumer_extension().subscriptions(connection, schema) or ()
    return [(consumer, topic) for consumer, topic, _ in rows if consumer not in leftovers]


def redis_memory(settings: Settings) -> tuple[bool, float | None]:
    """Return whether Redis responds in time, and its memory usage from 0 to 1 (None without a limit)."""
    with open_transport(settings, REDIS_TIMEOUT_SECONDS) as transport:
        try:
            return True, transport.memory_share()
        except TransportError:
            return False, None


def overview(
    settings: RelaySettings, consumer_schema: str = "public", seconds: float = DATABASE_TIMEOUT_SECONDS
) -> Overview:
    """Return a monitoring snapshot of the outbox. Read-only and cheap enough to poll.

    It omits foreign streams, because their own relays export their metrics.

    Args:
        consumer_schema: See `status`.
        seconds: Timeout for each PostgreSQL request.

    Raises:
        SchemaError: The outbox's tables are missing or have an incompatible revision.
        psycopg.Error: See `status`.
    """
    with opened(settings, REDIS_TIMEOUT_SECONDS, seconds) as (store, connection, transport):
        return _overview(Site(store, connection, transport, consumer_schema, seconds), {}, with_foreign=False)


def site_overview(settings: RelaySettings, consumer_schema: str, seconds: float, since: Mapping[str, int]) -> Overview:
    """Return `overview` with the foreign streams, for live views. The database need not have an outbox.

    Args:
        since: Batch number per stream after which `Overview.sealed` counts.
    """
    with opened_site(settings, consumer_schema, REDIS_TIMEOUT_SECONDS, seconds) as site:
        return _overview(site, since, with_foreign=True)


def _overview(site: Site, since: Mapping[str, int], *, with_foreign: bool) -> Overview:
    store = site.store
    connection = site.connection
    found, known = collect_status(site, MONITORING_COUNT_LIMIT, with_foreign=with_foreign)
    with site.timeout():
        sizes = store.status.sizes(connection) if store else {}
        sizes |= consumer_extension().table_sizes(connection, site.consumer_schema) or {}
        readers = _subscriptions(connection, site.consumer_schema, known.leftovers)
        failures = FailureCounts(readers, known.dead, known.waiting)
        oldest = _oldest_transaction_seconds(connection)
        own = [each for each in found.streams if each.stream in since and not each.is_foreign]
        parts = {(each.stream, since[each.stream], each.batch) for each in own}
        totals = store.batches.range_totals(connection, parts) if store else {}
    sealed = {stream: events for (stream, _, _), (events, _) in totals.items()}
    return Overview(found, failures, sizes, oldest, sealed, known.outbox.identity)


def detailed_overview(
    settings: RelaySettings, consumer_schema: str = "public", redis_seconds: float = REDIS_TIMEOUT_SECONDS
) -> Overview:
    """Return `status` with the other inputs of `outbox.operations.problems`. Omits table sizes, which need locks.

    Args:
        redis_seconds: Timeout after which Redis is reported as unavailable.

    Raises:
        SchemaError, psycopg.Error: See `status`.
    """
    with opened_site(settings, consumer_schema, redis_seconds, DATABASE_TIMEOUT_SECONDS) as site:
        found, known = collect_status(site, STATUS_COUNT_LIMIT, with_replays=True)
        with site.timeout():
            readers = _subscriptions(site.connection, consumer_schema, known.leftovers)
            oldest = _oldest_transaction_seconds(site.connection)
    return Overview(found, FailureCounts(readers, known.dead, known.waiting), {}, oldest)


def stored_consumer_states(
    settings: RelaySettings, consumer_schema: str, stored: Mapping[str, ConsumerStatus]
) -> dict[str, ConsumerState]:
    """Return the states of the consumers whose tables are in this database, whether or not their outbox is.

    Raises:
        TransportError, psycopg.Error: A server failed.
    """
    url = settings.database_url.get_secret_value()
    with open_transport(settings, REDIS_TIMEOUT_SECONDS) as transport:
        reports = transport.reports.read() if transport.reports else {}
        with (
            connections.connect(url, "consumer status", autocommit=True) as connection,
            connections.response_timeout(connection, DATABASE_TIMEOUT_SECONDS),
        ):
            leftovers = leftover_consumers(connection, consumer_schema, transport, stored.keys() & reports.keys())
        consumers = merge_consumers({name: stored[name] for name in stored.keys() - leftovers}, reports, ())
        workers = count_workers(transport, consumers, listed_workers(transport))
    states = {each.name: state_without_outbox(replace(each, workers=workers.get(each.name))) for each in consumers}
    with suppress(SchemaError, psycopg.ProgrammingError):  # the outbox is outdated, or this role may not read it
        found = status(settings, consumer_schema)
        readers = {each.consumer for each in backlogs(found)}
        readers.update(each.name for each in found.consumers if each.is_local or not found.has_outbox)
        states |= {each.name: each for each in consumer_states(found) if each.name in readers}
    for name in leftovers:
        detail = f"{states[name].detail} It last ran with another database, so its rows in this one are out of date."
        states[name] = replace(states[name], detail=detail)
    return {name: states[name] for name in stored}


def _oldest_transaction_seconds(connection: Connection) -> float:
    ages = [transaction.seconds for transaction in open_transactions(connection)]
    return max([*ages, *(age for _, _, age in prepared_transactions(connection))], default=0.0)
