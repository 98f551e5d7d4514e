"""Poll PostgreSQL for an operator's pause (`consumer pause`)."""

from __future__ import annotations

import psycopg

from consumer.ledger.pauses import Pauses
from consumer.worker import polling
from consumer.worker.context import WorkerContext
from outbox.errors import DatabaseUnavailable
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry.repeats import Throttle
from outbox.transport.reports import Pause

_log = Logger("consumer.worker")


class PausePoller:
    """Tracks the consumer's pause, and reports changes to the log and the heartbeat.

    Attributes:
        pause: The result of the last poll.
    """

    def __init__(self, context: WorkerContext, poller: polling.Poller) -> None:
        self._poller = poller
        self._name = context.consumer.name
        self._heartbeat = context.state.heartbeat
        self._gateway = context.gateway
        self._pauses = Pauses(self._name, context.settings.schema_name)
        self._timer = Timer()
        self._denial_log = Throttle()
        self.pause: Pause | None = None
        self._heartbeat.record_pause(None)  # the process that this one replaces may have been paused

    def poll(self) -> bool:
        """Run the worker's poll if it is due, and call `read` if there may be a pause."""
        self._poller.run_due()
        if not (self.pause or self._poller.found.may_be_paused):
            return False
        return self.read()

    def read(self) -> bool:
        """Update `pause` if it is out of date. Return whether the consumer was paused or resumed.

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
            self._handle_denial()
            return False
        self._timer.reset(polling.POLL_SECONDS)
        changed = (pause is None) != (self.pause is None)
        self.pause = pause
        self._heartbeat.record_pause(pause.paused_at if pause else None)
        if changed and pause:
            text = f"is paused by an operator since {pause.since}"
            _log.warning("consumer %s %s", self._name, text, extra={"action": "paused", "reason": "operator"})
        elif changed:
            text = "was resumed by an operator"
            _log.warning("consumer %s %s", self._name, text, extra={"action": "paused", "reason": None})
        return changed

    def _handle_denial(self) -> None:
        self._timer.reset(polling.DENIED_SECONDS)
        if self._denial_log.allows():
            _log.warning(
                "consumer %s may not read consumer_pauses, so `consumer pause` and `resume` have no effect on it. "
                "Apply the output of `consumer roles` again",
                self._name,
                extra={"action": "pause_denied"},
            )
