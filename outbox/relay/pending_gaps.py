"""Track the consumers' pending gaps, for which retention waits.

Consumers report the streams with pending gaps to Redis, and the relay stores them in ``outbox_group``. Only a later
report or dropping the group removes that record, so it outlasts stopped workers, relay restarts and Redis data loss.
"""

from __future__ import annotations

from outbox.relay.context import RelayContext
from outbox.transport.reports import CURRENT_REPORT_SECONDS

#: A report's age is in whole seconds, and is not measured at the same instant as that of the record.
_TOLERANCE_SECONDS = 2.0


class PendingGaps:
    """Copies the consumers' reports of pending gaps to PostgreSQL."""

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._reports = context.transport.reports
        self.timer = context.pace.timer()

    def refresh(self) -> set[str]:
        """Store what the consumers have reported, and return the streams that have a pending gap.

        Raises:
            TransportError: The reports cannot be read.
        """
        self.timer.reset(self._context.settings.trim_seconds, self._context.resting_trim_seconds)
        connection = self._context.connect()
        groups = self._context.store.groups
        namespace = self._context.namespace
        stored = groups.backfill_ages(connection)
        reports = self._reports.read_pending_gaps()
        streams = set()
        for (stream, name), age in stored.items():
            pending = age is not None
            report = reports.get(name)
            # An earlier report means that Redis has reverted to older data.
            if report and (age is None or report.seconds <= age + _TOLERANCE_SECONDS):
                pending = namespace.qualify(stream) in report.streams
            if pending != (age is not None):
                groups.set_backfill(connection, stream, name, pending)
            if pending:
                streams.add(stream)
        # A new consumer's group is not stored until its stream has been inspected.
        current: list[str] = []
        for report in reports.values():
            if report.seconds <= CURRENT_REPORT_SECONDS:
                current += report.streams
        return streams.union(filter(None, map(namespace.localize, current)))
