"""The reason that a consumer runs nothing, for the pages and actions that promise it work."""

from __future__ import annotations

from dataclasses import dataclass

from flask import flash

from consumer.dashboard import summary
from consumer.dashboard.cache import CachedQuery
from consumer.ledger import Connection
from consumer.ledger.pauses import list_pauses
from outbox.diagnostics.rates import StatusSnapshot
from outbox.transport.reports import Pause


@dataclass(frozen=True, slots=True)
class Idle:
    """A consumer that is paused, has no worker, or both."""

    name: str
    pause: Pause | None
    lacks_worker: bool

    @property
    def reason(self) -> str:
        """One sentence, without the details of the pause."""
        if self.pause and self.lacks_worker:
            return f"{self.name} is paused and has no worker, and runs nothing until you resume it and start one."
        if self.pause:
            return f"{self.name} is paused, and runs nothing until you resume it."
        return f"{self.name} has no worker, and runs nothing until you start one."


class IdleConsumers:
    """Reads a pause from the consumer's own database, so that a page shows it as soon as it has begun."""

    def __init__(self, snapshot: CachedQuery[StatusSnapshot]) -> None:
        self._snapshot = snapshot

    def find(self, connection: Connection, schema: str, name: str) -> Idle | None:
        """Return None if the consumer can run. While the status is unavailable, only a pause is known."""
        pause = list_pauses(connection, schema, name).get(name)
        status = self._snapshot.get()
        state = None if status.error else summary.states(status.value).get(name)
        lacks_worker = state is not None and state.workers == 0
        return Idle(name, pause, lacks_worker) if pause or lacks_worker else None


def report_idle(idle: Idle | None) -> None:
    """Add to an action's message that the work it has scheduled does not start."""
    if idle:
        flash(idle.reason, "warning")
