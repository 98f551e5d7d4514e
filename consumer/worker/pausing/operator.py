"""Poll PostgreSQL for an operator's pause (`consumer pause`)."""

from __future__ import annotations

import logging

import psycopg

from consumer.ledger.pauses import Pauses
from consumer.worker.context import WorkerContext
from outbox.errors import DatabaseUnavailable
from outbox.scheduler import Timer
from outbox.telemetry.repeats import Throttle
from outbox.transport.reports import Pause

_log = logging.getLogger("consumer.worker")

#: Poll interval, and the interval while the worker's role may not read the table.
POLL_SECONDS, _DENIED_SECONDS = 0.5, 30.0


class PausePoller:
    """Tracks the consumer's pause, and reports changes to the log and the heartbeat.

    Attributes:
        pause: The result of the last poll.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._name, self._heartbeat, self._gateway = context.consumer.name, context.state.heartbeat, context.gateway
        self._pauses = Pauses(self._name, context.settings.schema_name)
        self._timer, self._denial_log = Timer(), Throttle()
        self.pause: Pause | None = None

    def poll(self) -> bool:
        """Update `pause` if a poll is due. Return whether the consumer was paused or resumed.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """
        if not self._timer.is_due():
            return False
        try:
            pause = self._gateway.query(self._pauses.current)
        except DatabaseUnavailable as error:
            if not isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):
                raise
            self._denied()
            return False
        self._timer.reset(POLL_SECONDS)
        changed, self.pause = (pause is None) != (self.pause is None), pause
        self._heartbeat.record_pause(pause.paused_at if pause else None)
        if changed:
            text = f"is paused by an operator since {pause.since}" if pause else "was resumed by an operator"
            extra = {"action": "paused", "reason": "operator" if pause else None}
            _log.warning("consumer %s %s", self._name, text, extra=extra)
        return changed

    def _denied(self) -> None:
        self._timer.reset(_DENIED_SECONDS)
        if self._denial_log.allows():
            _log.warning(
                "consumer %s may not read consumer_pauses, so `consumer pause` and `resume` have no effect on it. "
                "Apply the output of `consumer roles` again",
                self._name,
                extra={"action": "pause_denied"},
            )
