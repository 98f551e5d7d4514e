"""Poll PostgreSQL with one statement, so that the checks for pauses, retries, limits and gaps run only if needed.

A check that follows a change by this worker must not rely on an earlier poll. It calls `Poller.poll_soon`, or runs its
own statement regardless.
"""

from __future__ import annotations

from collections.abc import Callable

import psycopg

from consumer.ledger.polls import Findings, Polls
from consumer.worker.context import WorkerContext
from outbox.errors import DatabaseUnavailable
from outbox.scheduler import Timer

#: Age at which a poll's result is out of date, which bounds the delay of a pause.
POLL_SECONDS = 0.5
#: The fraction of that time after which a worker polls before a read, so that an arriving event seldom waits for it.
_EARLY_FRACTION = 0.7
#: Interval for trying ``consumer_pauses`` again while the worker's role may not read it.
DENIED_SECONDS = 30.0


class Poller:
    """Owns the poll of one worker.

    Attributes:
        found: The result of the last poll.
        on_poll: Called with each result.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._gateway = context.gateway
        self._polls = Polls(context.consumer.name, context.settings.schema_name)
        self._window_seconds = context.settings.dead_letter_window_seconds
        self._check_seconds = context.settings.check_seconds
        self._early = Timer()
        self._expiry = context.pace.timer()  # due at once when another worker has left
        self._deadline = Timer()
        self._denial_end = Timer()
        self.on_poll: Callable[[Findings], None] = lambda found: None
        self.found = Findings()

    @property
    def due_at(self) -> float:
        """The monotonic time by which an idle worker must poll again, to find the retries that others have made due."""
        return self._deadline.due_at

    def poll_soon(self) -> None:
        """Make the next `run_due` poll."""
        self._expiry.trigger()

    def run_before_read(self) -> None:
        """Like `run_due`, but also poll if the result will soon be out of date."""
        if self._early.is_due():
            self.poll_soon()
        self.run_due()

    def run_due(self) -> None:
        """Update `found` if it is out of date.

        Raises:
            DatabaseUnavailable: PostgreSQL failed.
        """
        if not self._expiry.is_due():
            return
        self.found = self._find()
        seconds = min(POLL_SECONDS, self._check_seconds)
        self._early.reset(seconds * _EARLY_FRACTION)
        self._expiry.reset(seconds)
        self._deadline.reset(self._check_seconds)
        self.on_poll(self.found)

    def _find(self) -> Findings:
        """Leave out the pause if the role may not read it. `PausePoller` then tries for itself, and logs the denial."""
        if self._denial_end.is_due():
            try:
                return self._gateway.query(self._polls.find, self._window_seconds)
            except DatabaseUnavailable as error:
                if not isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):
                    raise
            self._denial_end.reset(DENIED_SECONDS)
        return self._gateway.query(self._polls.find, self._window_seconds, check_pause=False)
