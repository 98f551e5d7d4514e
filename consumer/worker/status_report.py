"""Report the consumer's topics, failures, gaps and pause state to Redis, for `outbox status` and the dashboard."""

from __future__ import annotations

import logging
from collections.abc import Callable

from consumer.worker.context import WorkerContext
from outbox.errors import StreamUnusable, TransportError
from outbox.scheduler import Timer
from outbox.transport import Router
from outbox.transport.reports import FailureSummary, GapSummary

_log = logging.getLogger("consumer.worker")

#: Interval between reports, and after a failed one. A report also shows that the worker's loop is running.
_REPORT_SECONDS, _RETRY_SECONDS = 4.0, 30.0


class StatusReporter:
    """Writes the consumer's report. A Redis failure never interrupts processing."""

    def __init__(
        self,
        context: WorkerContext,
        summarize: Callable[[], list[FailureSummary]],
        summarize_gaps: Callable[[], list[GapSummary]],
    ) -> None:
        self._consumer = context.consumer
        self._reports = context.transport.reports if isinstance(context.transport, Router) else None
        self._summarize, self._summarize_gaps = summarize, summarize_gaps
        self._timer = Timer()
        self._state: tuple[str | None, bool, str | None] = (None, False, None)
        self._denial_logged = False

    def refresh(self) -> None:
        """Write a report with the last pause state, if one is due. Raises like `report`."""
        self.report(*self._state)

    def report(self, paused: str | None, failing: bool, paused_at: str | None = None) -> None:
        """Write a report if one is due, or if the consumer has paused, resumed, started failing or recovered.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """
        if self._reports is None or not (self._timer.is_due() or (paused, failing, paused_at) != self._state):
            return
        failures, gaps = self._summarize(), self._summarize_gaps()
        self._state = paused, failing, paused_at
        self._timer.reset(_REPORT_SECONDS)
        try:
            consumer = self._consumer
            self._reports.write(
                consumer.name, consumer.topics, failures, paused, gaps, paused_at, consumer.is_transactional
            )
        except TransportError as error:
            self._timer.reset(_RETRY_SECONDS)
            if isinstance(error, StreamUnusable) and not self._denial_logged:
                self._denial_logged = True
                _log.warning(
                    "cannot write the status report of consumer %s, so `outbox status` may miss its failures and "
                    "pauses: %s. Apply the output of `outbox acl` again",
                    self._consumer.name,
                    error,
                    extra={"action": "status_report_denied"},
                )
