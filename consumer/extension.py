"""Implements `outbox.extension.ConsumerExtension`. Loaded through an entry point."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from consumer.copies.state import list_copies
from consumer.ledger.feeds import refused_topics
from consumer.ledger.operator.event_records import event_records, failed_events
from consumer.ledger.operator.inspection import (
    consumers_with_writers,
    count_dead_letters,
    count_waiting_events,
    failure_summaries,
    gap_summaries,
    pauses,
    received_sources,
    reuse_summaries,
    schedules,
    subscriptions,
    table_sizes,
)
from outbox.extension import ConsumerDescription, HandlerDescription
from outbox.settings import DashboardSettings
from outbox.store import Connection, is_readable
from outbox.transport.copies import CopySummary
from outbox.transport.reports import ConsumerStatus

__all__ = [
    "consumers_with_writers",
    "count_dead_letters",
    "count_waiting_events",
    "describe_consumer",
    "event_records",
    "failed_events",
    "load_dashboard",
    "received_sources",
    "stored_consumers",
    "subscriptions",
    "table_sizes",
]


def stored_consumers(connection: Connection, schema: str) -> dict[str, ConsumerStatus]:
    """Return the consumers whose tables are readable in this database."""
    failures = failure_summaries(connection, schema)
    if failures is None:
        return {}
    gaps = gap_summaries(connection, schema) or {}
    paused = pauses(connection, schema) or {}
    scheduled = schedules(connection, schema) or {}
    reused_versions = reuse_summaries(connection, schema) or {}
    copies = _copy_summaries(connection, schema)
    refused = refused_topics(connection, schema)
    topics: dict[str, list[str]] = {name: [] for name in (*failures, *gaps, *paused)}
    for name, topic, _ in subscriptions(connection, schema) or ():
        topics.setdefault(name, []).append(topic)
    return {
        name: ConsumerStatus(
            name,
            topics[name],
            failures.get(name, []),
            gaps=gaps.get(name, []),
            reused_versions=reused_versions.get(name, []),
            copies=copies.get(name, []),
            refused_topics=refused.get(name, []),
            is_local=True,
            schedules=scheduled.get(name, []) if topics[name] else [],  # `consumer forget` leaves their rows
        ).with_pause(paused.get(name))
        for name in topics
    }


def _copy_summaries(connection: Connection, schema: str) -> dict[str, list[CopySummary]]:
    """Return the kept copies by consumer, with the error messages that reports omit."""
    if not is_readable(connection, schema, "consumer_copies"):
        return {}
    copies: dict[str, list[CopySummary]] = {}
    for state in list_copies(connection, schema):
        errors = (each.error for each in (state.resync, state.outcome) if each and each.error)
        error = next(errors, None)
        copies.setdefault(state.consumer, []).append(replace(state.summary(), error=error))
    return copies


def describe_consumer(value: object) -> ConsumerDescription | None:
    """Describe a `Consumer`, or return None for any other value."""
    from consumer.handlers import Consumer  # imported late, because the relay also loads this module
    from consumer.handlers.table import CATCH_ALL

    if not issubclass(type(value), Consumer):  # `isinstance` would evaluate a lazy object
        return None
    consumer = cast(Consumer, value)
    table = consumer.handler_table
    topics = sorted(consumer.topics)
    handlers = [
        HandlerDescription(
            topics=[topic for topic in topics if table.find(topic, event_type) is handler],
            type=None if event_type == CATCH_ALL else event_type,
            payload=handler.payload.kind if handler.payload else Any,
        )
        for (_, event_type), handler in table.entries.items()
    ]
    return ConsumerDescription(
        name=consumer.name,
        topics=topics,
        declarations=list(table.declarations.values()),
        handlers=handlers,
        handles=lambda topic, event_type: table.find(topic, event_type) is not None,
    )


def load_dashboard() -> Callable[[DashboardSettings, str], None]:
    """Return the function that serves the dashboard, given its settings and the consumer schema.

    Raises:
        SettingsError: The `dashboard` extra is not installed.
    """
    from consumer.dashboard.server import serve

    return serve
