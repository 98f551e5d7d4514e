"""The queries behind the status pages."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial

from consumer.dashboard import summary
from consumer.dashboard.cache import CachedQuery, History
from outbox import doctor
from outbox.diagnostics import rates
from outbox.diagnostics.trace import EventHistory, Trace, trace, trace_history
from outbox.doctor.consumer_database import examine_consumer_database
from outbox.settings import DashboardSettings
from outbox.transport.redis.connect import connect
from outbox.transport.workers import WorkerRegistry, WorkerReport


@dataclass(frozen=True, slots=True)
class Sources:
    """The data sources of the pages."""

    snapshot: Callable[[rates.StatusSnapshot | None], rates.StatusSnapshot]
    workers: Callable[[], list[WorkerReport]]
    findings: Callable[[], list[doctor.Finding]]
    trace: Callable[..., Trace]
    trace_history: Callable[..., EventHistory]

    @classmethod
    def from_settings(cls, settings: DashboardSettings, consumer_schema: str) -> Sources:
        """Create sources that query the configured servers."""
        return cls(
            lambda previous: rates.take_snapshot(settings, consumer_schema, previous),
            partial(_read_workers, settings),
            partial(_examine, settings, consumer_schema),
            partial(trace, settings, consumer_schema=consumer_schema),
            partial(trace_history, settings, consumer_schema=consumer_schema),
        )


def _examine(settings: DashboardSettings, consumer_schema: str) -> list[doctor.Finding]:
    return examine_consumer_database(settings, consumer_schema) or doctor.examine(settings, None, consumer_schema)


def _read_workers(settings: DashboardSettings) -> list[WorkerReport]:
    url = settings.redis_url.get_secret_value()
    with closing(connect(url, timeout_seconds=settings.redis_timeout_seconds)) as servers:
        return WorkerRegistry(servers, settings.key_prefix).read()


def _with_readable_pauses(snapshot: rates.StatusSnapshot) -> rates.StatusSnapshot:
    """Give the time of each pause the format of the pages' tables, because states and problems quote it."""
    consumers = [
        replace(each, paused_at=each.paused_at.replace("T", " ").replace("Z", " UTC")) if each.paused_at else each
        for each in snapshot.found.status.consumers
    ]
    status = replace(snapshot.found.status, consumers=consumers)
    return replace(snapshot, found=replace(snapshot.found, status=status))


class StatusCache:
    """The cached queries that all requests share. Each new snapshot adds a sample to `history`."""

    def __init__(self, sources: Sources, history: History) -> None:
        self._sources = sources
        self.history = history
        self.snapshot = CachedQuery(self._take_snapshot, max_age_seconds=1)
        self.workers = CachedQuery(sources.workers, max_age_seconds=1)
        self.findings = CachedQuery(sources.findings, max_age_seconds=60)

    def _take_snapshot(self) -> rates.StatusSnapshot:
        snapshot = _with_readable_pauses(self._sources.snapshot(self.snapshot.cached))
        self.history.add({stage.name: stage.count for stage in summary.stages(snapshot) if stage.count is not None})
        return snapshot
