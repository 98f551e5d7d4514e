"""Report the consumer's topics, failures, gaps, outcomes and pause state to Redis, for the monitoring commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.ledger.operator.inspection import summarize_failures, summarize_reuse
from consumer.ledger.operator.outcome_reports import OutcomeSnapshot, read_outcomes
from consumer.worker.context import WorkerContext
from consumer.worker.outboxes import OutboxTracker
from outbox.errors import AccessDenied, TransportError, WrongKeyType
from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle
from outbox.transport.reports import Pause

if TYPE_CHECKING:
    from consumer.worker.copies import CopyKeeper

_log = Logger("consumer.worker")

#: Interval between reports. A report also shows that the worker's loop is running.
_REPORT_SECONDS = 4.0
_RESTING_REPORT_SECONDS = 20.0
#: Delay after a failed report.
_RETRY_SECONDS = 30.0
_RESTING_RETRY_SECONDS = 60.0


class StatusReporter:
    """Writes the consumer's report. A Redis failure never interrupts processing."""

    def __init__(self, context: WorkerContext, outboxes: OutboxTracker, copies: CopyKeeper | None) -> None:
        self._copies = copies
        self._outboxes = outboxes
        self._consumer = context.consumer
        self._reports = context.transport.reports
        self._gateway = context.gateway
        self._timer = context.pace.timer()
        self._denial_log = Throttle()
        self._state: tuple[str | None, dict[str, str], bool, str | None] = (None, {}, False, None)

    def expire(self) -> None:
        """Make the next report due."""
        self._timer.trigger()

    def report(self, paused: str | None, paused_topics: dict[str, str], failing: bool, pause: Pause | None) -> None:
        """Write a report if one is due, or if the consumer has paused, resumed, started failing or recovered.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """
        paused_at = pause.since if pause else None
        state = paused, paused_topics, failing, paused_at
        if state == self._state and not self._timer.is_due():
            return
        consumer = self._consumer
        ledger = self._gateway.ledger
        snapshot = OutcomeSnapshot(None)
        if not consumer.has_queues:  # Redis has each job's own state
            snapshot = self._gateway.query(read_outcomes, ledger.schema, consumer.name, consumer.topics)
        failures = []
        if snapshot.may_have_failures:
            failures = self._gateway.query(summarize_failures, ledger.schema, consumer.name)
        gaps = []
        if snapshot.may_have_gaps:
            gaps = [summary for gap in self._gateway.query(ledger.gaps.all) if (summary := summarize_gap(gap))]
        reused_versions = []
        if consumer.handler_table.has_versions():
            reused_versions = self._gateway.query(summarize_reuse, ledger.schema, consumer.name)
        self._state = state
        self._timer.reset(_REPORT_SECONDS, _RESTING_REPORT_SECONDS)
        try:
            self._reports.write(
                consumer.name,
                consumer.topics,
                failures,
                paused,
                gaps=gaps,
                paused_at=paused_at,
                transactional=consumer.is_transactional,
                absent_outboxes=self._outboxes.absent(),
                paused_by=pause.by if pause else None,
                pause_reason=pause.reason if pause else None,
                reused_versions=reused_versions,
                handled_types=consumer.handler_table.handlers,
                ignored_types=consumer.handler_table.ignored_types(),
                outcomes=snapshot.outcomes,
                copies=self._copies.summaries if self._copies else [],
                paused_topics=paused_topics,
            )
        except TransportError as error:
            self._timer.reset(_RETRY_SECONDS, _RESTING_RETRY_SECONDS)
            if isinstance(error, AccessDenied | WrongKeyType) and self._denial_log.allows():
                _log.warning(
                    "cannot write the status report of consumer %s, so `outbox status` may miss its failures and "
                    "pauses: %s. Apply the output of `outbox acl` again",
                    self._consumer.name,
                    error,
                    extra={"action": "status_report_denied"},
                )
