"""Read the consumer tables, and whether a consumer's rows are left over because it now runs with another database.

A worker commits a random writer ID to ``consumer_checkpoints`` before it saves that ID in Redis, so the consumer's
database is the one that has its latest writer. Unlike an address or a system identifier, the row is independent of
poolers, survives a failover or an upgrade, and distinguishes a database from the one that it was cloned from.

Rows count as current unless both servers show otherwise. A backup that predates the latest writer counts as another
database until a worker starts on it.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Iterable

from outbox.diagnostics.connections import REDIS_TIMEOUT_SECONDS, Site, open_transport
from outbox.diagnostics.facts import LedgerFacts
from outbox.errors import TransportError
from outbox.extension import consumer_extension
from outbox.settings import Settings
from outbox.store import Connection
from outbox.transport import Router
from outbox.transport.naming import first_streams
from outbox.transport.reports import CURRENT_REPORT_SECONDS, ConsumerStatus


def read_ledger(site: Site, count_limit: int) -> LedgerFacts:
    """Return the facts of the consumer tables, with up to `count_limit` waiting events per consumer."""
    extension = consumer_extension()
    connection = site.connection
    schema = site.consumer_schema
    with site.timeout():
        consumers = stored_consumers(connection, schema)
        sources = extension.received_sources(connection, schema) if consumers else None
    with site.timeout():
        dead = extension.count_dead_letters(connection, schema)
        waiting = extension.count_waiting_events(connection, schema, count_limit)
    return LedgerFacts(consumers, dead, waiting, sources or {})


def stored_consumers(connection: Connection, schema: str) -> dict[str, ConsumerStatus]:
    """Return the consumers whose tables are readable in this database."""
    return consumer_extension().stored_consumers(connection, schema) or {}


def leftover_consumers(connection: Connection, schema: str, transport: Router, names: Collection[str]) -> set[str]:
    """Return those of `names` that report from another database or schema, or none if Redis fails."""
    if not names:
        return set()
    extension = consumer_extension()
    try:
        topics = {name: set(report.topics) for name, report in transport.reports.read().items() if name in names}
        if not topics:
            return set()
        for name, topic, _ in extension.subscriptions(connection, schema) or ():
            if name in topics:
                topics[name].add(topic)
        writers = [(name, writer) for name in topics for writer in _current_writers(transport, name, topics[name])]
    except TransportError:
        return set()
    present = extension.consumers_with_writers(connection, schema, writers)
    if present is None:
        return set()
    return {name for name, _ in writers} - present


def read_leftover_consumers(
    connection: Connection, schema: str, settings: Settings, names: Collection[str]
) -> set[str]:
    """Return `leftover_consumers` for a caller that has no connection to Redis."""
    with open_transport(settings, REDIS_TIMEOUT_SECONDS) as transport:
        return leftover_consumers(connection, schema, transport, names)


def _current_writers(transport: Router, name: str, topics: Iterable[str]) -> set[uuid.UUID]:
    """Return the newest writer and the active ones. Two services with one name can both run if their topics differ."""
    replies = transport.streams.checkpoints.read(name, first_streams(topics)).values()
    checkpoints = [each for reply in replies if not isinstance(reply, TransportError) for each in reply.checkpoints]
    newest = max((each.joined_ms for each in checkpoints), default=0)
    return {
        each.writer for each in checkpoints if each.joined_ms == newest or each.idle_seconds <= CURRENT_REPORT_SECONDS
    }
