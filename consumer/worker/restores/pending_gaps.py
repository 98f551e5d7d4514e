"""Report the consumer's pending gaps to the relay, so that retention waits for their backfill."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from consumer.ledger.gaps import Gap, pending_streams
from consumer.worker.context import WorkerContext
from outbox.errors import TransportError

#: Interval for repeating an unchanged report, which Redis may have lost or another worker overwritten.
_REPEAT_SECONDS = 4.0
_RESTING_REPEAT_SECONDS = 40.0
#: The same for a report without gaps. Its loss can only make the outbox keep events for longer.
_REPEAT_EMPTY_SECONDS = 60.0


class PendingGapReporter:
    """Writes the report that `outbox.relay.pending_gaps` reads. A Redis failure never interrupts processing."""

    def __init__(self, context: WorkerContext) -> None:
        self._name = context.consumer.name
        self._reports = context.transport.reports
        self._timer = context.pace.timer()
        self._reported: list[str] | None = None

    def report(self, gaps: Iterable[Gap]) -> None:
        """Write a report if one is due or the pending gaps have changed.

        Args:
            gaps: All gaps of the consumer. During a deployment, other workers may read other topics.
        """
        streams = pending_streams(gaps)
        if streams == self._reported and not self._timer.is_due():
            return
        self._reported = streams
        self._timer.reset(_REPEAT_SECONDS if streams else _REPEAT_EMPTY_SECONDS, _RESTING_REPEAT_SECONDS)
        with suppress(TransportError):  # `StatusReporter` writes the same key, and logs a denial
            self._reports.write_pending_gaps(self._name, streams)
