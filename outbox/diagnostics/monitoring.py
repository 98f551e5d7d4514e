"""The status, and snapshots that are cheap enough to poll for metrics and live views."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace

import psycopg

from outbox.diagnostics.connections import (
    DATABASE_TIMEOUT_SECONDS,
    REDIS_TIMEOUT_SECONDS,
    Site,
    open_transport,
    opened,
    opened_site,
)
from outbox.diagnostics.facts import Facts, LedgerFacts, OutboxFacts, RedisFacts, ReportFacts
from outbox.diagnostics.judge.consumers import Failures, consumer_statuses, merge_consumers
from outbox.diagnostics.judge.queues import queue_status
from outbox.diagnostics.judge.states import ConsumerState, backlogs, consumer_states, state_without_outbox
from outbox.diagnostics.judge.status import judge_failure_counts, judge_status
from outbox.diagnostics.models import FailureCounts, Overview, QueueStatus, Status
from outbox.diagnostics.read.ledger import leftover_consumers, read_ledger
from outbox.diagnostics.read.outbox import read_outbox
from outbox.diagnostics.read.redis import count_checkpoint_workers, read_reports
from outbox.diagnostics.read.site import read_facts
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.errors import SchemaError, TransportError
from outbox.extension import consumer_extension
from outbox.postgres import connections
from outbox.settings import RelaySettings, Settings
from outbox.store import open_transactions, prepared_transactions
from outbox.transport import Marker, queue_of
from outbox.transport.reports import ConsumerStatus

#: Counting limits for unsealed and waiting events, on demand and in monitoring. Counting a million events takes 0.5 s.
STATUS_COUNT_LIMIT = 1_000_000
MONITORING_COUNT_LIMIT = 100_000


def status(settings: RelaySettings, consumer_schema: str = "public") -> Status:
    """Return the current status. Read-only. An unresponsive Redis adds less than a second.

    Args:
        consumer_schema: Schema of the consumer tables, if they share this database.

    Raises:
        SchemaError: The database has neither outbox nor consumer tables, or they have an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis failures are reported in `Status.redis_error` instead.
    """
    with opened_site(settings, consumer_schema, REDIS_TIMEOUT_SECONDS, DATABASE_TIMEOUT_SECONDS) as site:
        return judge_status(read_facts(site, STATUS_COUNT_LIMIT, with_replays=True))


def detailed_overview(
    settings: RelaySettings, consumer_schema: str = "public", redis_seconds: float = REDIS_TIMEOUT_SECONDS
) -> Overview:
    """Return `status` with the other inputs of `problems`. Omits table sizes, which need locks.

    Args:
        redis_seconds: Timeout after which Redis is reported as unavailable.
    """
    with opened_site(settings, consumer_schema, redis_seconds, DATABASE_TIMEOUT_SECONDS) as site:
        return _overview(site, read_facts(site, STATUS_COUNT_LIMIT, with_replays=True))


def overview(
    settings: RelaySettings, consumer_schema: str = "public", seconds: float = DATABASE_TIMEOUT_SECONDS
) -> Overview:
    """Return a monitoring snapshot of the outbox. It omits foreign streams, whose own relays export their metrics.

    Args:
        seconds: Timeout for each PostgreSQL request.

    Raises:
        SchemaError: The outbox's tables are missing or have an incompatible revision.
        psycopg.Error: See `status`.
    """
    with opened(settings, REDIS_TIMEOUT_SECONDS, seconds) as (store, connection, transport):
        site = Site(store, connection, transport, consumer_schema, seconds)
        return _monitoring_overview(site, {}, with_foreign=False)


def site_overview(settings: RelaySettings, consumer_schema: str, seconds: float, since: Mapping[str, int]) -> Overview:
    """Return `overview` with the foreign streams, for live views. The database need not have an outbox.

    Args:
        since: Batch number per stream after which `Overview.sealed` counts.
    """
    with opened_site(settings, consumer_schema, REDIS_TIMEOUT_SECONDS, seconds) as site:
        return _monitoring_overview(site, since, with_foreign=True)


def _overview(site: Site, facts: Facts) -> Overview:
    outbox_schema = site.store.schema if site.store else None
    with site.timeout():
        ages = [transaction.seconds for transaction in open_transactions(site.connection, outbox_schema)]
        ages += [age for _, _, age in prepared_transactions(site.connection)]
    return Overview(judge_status(facts), judge_failure_counts(facts), {}, max(ages, default=0.0), facts=facts)


def _monitoring_overview(site: Site, since: Mapping[str, int], *, with_foreign: bool) -> Overview:
    store = site.store
    facts = read_facts(site, MONITORING_COUNT_LIMIT, with_foreign=with_foreign)
    ranges = {(head.stream, since[head.stream], head.seq) for head in facts.outbox.heads if head.stream in since}
    with site.timeout():
        sizes = store.status.sizes(site.connection) if store else {}
        sizes |= consumer_extension().table_sizes(site.connection, site.consumer_schema) or {}
        totals = store.batches.range_totals(site.connection, ranges) if store else {}
    sealed = {stream: events for (stream, _, _), (events, _) in totals.items()}
    return replace(_overview(site, facts), table_bytes=sizes, sealed=sealed)


def queues(settings: RelaySettings, consumer_schema: str = "public") -> list[QueueStatus]:
    """Return this outbox's queues in Redis or PostgreSQL, ordered by name. Read-only.

    Raises:
        SchemaError, psycopg.Error: See `overview`.
        TransportError: Redis is unavailable or all queues are unusable. If only some are, they are logged and omitted.
    """
    with opened(settings, database_seconds=DATABASE_TIMEOUT_SECONDS) as (store, connection, transport):
        site = Site(store, connection, transport, consumer_schema, DATABASE_TIMEOUT_SECONDS)
        outbox = read_outbox(site, count_limit=0)
        recorded = [head.stream for head in outbox.heads if is_queue(head.stream)]
        ledger = read_ledger(site, MONITORING_COUNT_LIMIT)
        markers = transport.markers(recorded)
        reports = read_reports(site, ledger.consumers)
        states = transport.lists.queues(map(queue_of, recorded))
    facts = Facts(outbox, ledger, RedisFacts(reports=reports), with_foreign=False)
    failures = Failures.of(facts, consumer_statuses(facts))
    statuses = []
    for state in states:
        stream = QUEUE_PREFIX + state.queue
        consumer = state.group or min(outbox.groups.get(stream, ()), default=None)
        is_whole = stream not in markers or isinstance(markers[stream], Marker)
        statuses.append(queue_status(state, consumer, failures, is_whole=is_whole))
    return statuses


def redis_memory(settings: Settings) -> tuple[bool, float | None]:
    """Return whether Redis responds in time, and its memory usage from 0 to 1 (None without a limit)."""
    with open_transport(settings, REDIS_TIMEOUT_SECONDS) as transport:
        try:
            return True, transport.memory_share()
        except TransportError:
            return False, None


def failure_counts(
    settings: Settings, consumer_schema: str, seconds: float = DATABASE_TIMEOUT_SECONDS
) -> FailureCounts:
    """Count the dead letters and waiting events of the consumers that use this database. Read-only.

    Raises:
        psycopg.Error: PostgreSQL is unreachable or does not respond within `seconds`.
    """
    with _consumer_site(settings, consumer_schema, "consumer metrics", seconds) as site:
        ledger = read_ledger(site, MONITORING_COUNT_LIMIT)
        with site.timeout():
            leftovers = leftover_consumers(site.connection, consumer_schema, site.transport, ledger.consumers)
    return judge_failure_counts(Facts(ledger=ledger, redis=RedisFacts(reports=ReportFacts(leftovers=leftovers))))


def stored_consumer_states(
    settings: RelaySettings, consumer_schema: str, stored: Mapping[str, ConsumerStatus]
) -> tuple[list[ConsumerStatus], dict[str, ConsumerState]]:
    """Return the consumers whose tables are in this database and their states, whether or not their outbox is.

    Raises:
        TransportError, psycopg.Error: A server failed.
    """
    ledger = LedgerFacts(stored)
    with _consumer_site(settings, consumer_schema, "consumer status", DATABASE_TIMEOUT_SECONDS) as site:
        reports = read_reports(site, stored)
        workers = count_checkpoint_workers(site.transport, merge_consumers(OutboxFacts(), ledger, reports))
    consumers = consumer_statuses(Facts(ledger=ledger, redis=RedisFacts(reports=reports, checkpoint_workers=workers)))
    states = {each.name: state_without_outbox(each) for each in consumers}
    with suppress(SchemaError, psycopg.ProgrammingError):  # the outbox is outdated, or this role may not read it
        found = status(settings, consumer_schema)
        readers = {each.consumer for each in backlogs(found)}
        readers.update(each.name for each in found.consumers if each.is_local or not found.has_outbox)
        states |= {each.name: each for each in consumer_states(found) if each.name in readers}
    for name in reports.leftovers:
        detail = f"{states[name].detail} It last ran with another database, so its rows in this one are out of date."
        states[name] = replace(states[name], detail=detail)
    return consumers, {name: states[name] for name in stored}


@contextmanager
def _consumer_site(settings: Settings, consumer_schema: str, purpose: str, seconds: float) -> Iterator[Site]:
    """Yield a site that ignores the database's outbox, which a consumer's role may be unable to read."""
    url = settings.database_url.get_secret_value()
    with (
        open_transport(settings, REDIS_TIMEOUT_SECONDS) as transport,
        connections.connect(url, purpose, autocommit=True) as connection,
    ):
        yield Site(None, connection, transport, consumer_schema, seconds)
