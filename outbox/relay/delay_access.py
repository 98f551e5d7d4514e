"""Whether the relay can use ``outbox_delayed``. If it cannot, it still publishes everything else."""

from __future__ import annotations

import psycopg

from outbox.loggers import Logger
from outbox.postgres.roles import DELAYING, missing_privileges
from outbox.scheduler import Timer
from outbox.store import Connection
from outbox.text.formatting import one_line
from outbox.transport import is_queue

_log = Logger("outbox.relay")

#: A lost privilege, a missing partition, or a site's own constraint or trigger on the outbox.
REFUSALS = (psycopg.errors.InsufficientPrivilege, psycopg.IntegrityError, psycopg.errors.RaiseException)
_CHECK_SECONDS = 60.0


class DelayAccess:
    """Checks the role's privileges periodically, so that no statement fails on every pass, and reports failures."""

    def __init__(self, schema: str) -> None:
        self._schema = schema
        self._missing: list[str] = []
        self._check = Timer()
        self._warned: set[tuple[bool, str]] = set()

    def missing(self, connection: Connection) -> list[str]:
        """Return the privileges that the role lacked at the last check."""
        if self._check.is_due():
            self._missing = missing_privileges(connection, self._schema, DELAYING)
            self._check.reset(_CHECK_SECONDS)
        return self._missing

    def check_again(self) -> None:
        """Make the next call of `missing` ask the server."""
        self._check.trigger()

    def record_failure(self, topic: str, error: psycopg.Error) -> None:
        """Report one of `REFUSALS`."""
        self.check_again()
        self.warn(topic, one_line(error.diag.message_primary))  # the detail has the row's payload

    def warn(self, topic: str, reason: str) -> None:
        """Log each reason once for jobs, and once for events."""
        if (is_queue(topic), reason) in self._warned:
            return
        self._warned.add((is_queue(topic), reason))
        if is_queue(topic):
            _log.warning(
                "cannot move long-delayed jobs of %s to or from outbox_delayed, so they can block outbox cleanup: %s. "
                "If you use the generated roles, reapply the output of: outbox roles",
                topic,
                reason,
                extra={"action": "delayed_jobs_denied", "stream": topic},
            )
        else:
            _log.error(
                "cannot move due events of %s from outbox_delayed to the outbox, so they go on waiting: %s",
                topic,
                reason,
                extra={"action": "delayed_events_refused", "topic": topic},
            )
