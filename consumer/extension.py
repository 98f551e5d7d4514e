"""Implements `outbox.extension.ConsumerExtension`. Loaded through an entry point."""

from __future__ import annotations

from collections.abc import Callable

from consumer.ledger.inspection import (
    count_dead_letters,
    count_waiting_events,
    dead_letters,
    failure_summaries,
    gap_summaries,
    ledger_rows,
    pauses,
    subscriptions,
    table_sizes,
    waiting_events,
)
from outbox.settings import DashboardSettings

__all__ = [
    "count_dead_letters",
    "count_waiting_events",
    "dead_letters",
    "failure_summaries",
    "gap_summaries",
    "ledger_rows",
    "load_dashboard",
    "pauses",
    "subscriptions",
    "table_sizes",
    "waiting_events",
]


def load_dashboard() -> Callable[[DashboardSettings, str], None]:
    """Return the function that serves the dashboard, given its settings and the consumer schema.

    Raises:
        SettingsError: The `dashboard` extra is not installed.
    """
    from consumer.dashboard.server import serve

    return serve
