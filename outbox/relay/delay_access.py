"""Whether the relay can use ``outbox_delayed``. If it cannot, it still publishes everything else."""

from __future__ import annotations

import psycopg

from outbox.loggers import Logger
from outbox.postgres import row_security
from outbox.postgres.roles import DELAYING, missing_privileges
from outbox.scheduler import Timer
from outbox.store import Connection, moves
from outbox.text.formatting import one_line
from outbox.transport import is_queue

_log = Logger("outbox.relay")

_CHECK_SECONDS = 60.0
#: The SQLSTATE class of an invalid transaction state, such as a server that has become read-only.
_TRANSACTION_STATE = "25"


def is_refusal(error: psycopg.DatabaseError) -> bool:
    """Return whether an error concerns only the rows that were to be moved, so that the relay can go on.

    The cause is a lost privilege, a missing partition, or a site's own constraint, default or trigger on the outbox.
    A trigger can raise any SQLSTATE, so this excludes the errors that the relay's loop must handle instead.
    """
    if isinstance(error, psycopg.OperationalError):
        return False
    if error.sqlstate is None or error.sqlstate.startswith(_TRANSACTION_STATE):
        return False
    return not moves.is_fence_error(error) and row_security.refusal_in(error) is None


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
        """Report an error for which `is_refusal` holds."""
        self.check_again()
        if isinstance(error, psycopg.DataError):  # its message quotes the rejected value
            self.warn(topic, f"{type(error).__name__}; see the server's log")
        else:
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
