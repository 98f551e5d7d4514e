"""Implements `outbox.extension.ConsumerExtension`. Loaded through an entry point."""

from __future__ import annotations

from collections.abc import Callable

from consumer.ledger.operator.event_records import event_records, failed_events
from consumer.ledger.operator.inspection import (
    consumers_with_writers,
    count_dead_letters,
    count_waiting_events,
    failure_summaries,
    gap_summaries,
    pauses,
    reuse_summaries,
    schedules,
    subscriptions,
    table_sizes,
)
from outbox.settings import DashboardSettings

__all__ = [
    "consumers_with_writers",
    "count_dead_letters",
    "count_waiting_events",
    "event_records",
    "failed_events",
    "failure_summaries",
    "gap_summaries",
    "load_dashboard",
    "pauses",
    "reuse_summaries",
    "schedules",
    "subscriptions",
    "table_sizes",
]


def load_dashboard() -> Callable[[DashboardSettings, str], None]:
    """Return the function that serves the dashboard, given its settings and the consumer schema.

    Raises:
        SettingsError: The `dashboard` extra is not installed.
    """
    from consumer.dashboard.server import serve

    return serve
