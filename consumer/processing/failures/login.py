"""Recognize that PostgreSQL rejects the login of the consumer's ``database``, as after a password rotation.

The application has usually read its password once, so only a restart helps. An error is only a suspicion, because it
may come from another database. The proof is the server's reply to a new connection.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import sqlalchemy

from consumer.processing.failures import errors
from outbox.errors import DatabaseUnavailable
from outbox.loggers import Logger
from outbox.postgres.connections import read_separately
from outbox.postgres.drivers import is_instance

_log = Logger("consumer.worker")

#: For the log and the health endpoints.
REASON: Final = (
    "PostgreSQL rejects the login of the consumer's database= but accepts that of DATABASE_URL; "
    "restart the worker with the current password"
)
_INVALID_PASSWORD: Final = "28P01"
#: libpq reports no SQLSTATE for a failed connection, and PgBouncer has only one for all its errors.
_REJECTION: Final = re.compile("authentication failed|is not permitted to log in")
_CONNECTION_ERRORS: Final = (
    ("psycopg", "OperationalError"),
    ("psycopg2", "OperationalError"),
    ("asyncpg", "PostgresError"),
)


class LoginRejected(DatabaseUnavailable):
    """PostgreSQL rejects the application's login, and accepts the consumer's own."""


class LoginCheck:
    """Shared by the threads of a worker.

    Args:
        log_in: Opens and closes a new connection as the application does.
        engine: The consumer's own.
    """

    def __init__(self, log_in: Callable[[], None], engine: sqlalchemy.Engine) -> None:
        self._log_in = log_in
        self._engine = engine
        self._is_suspected = False
        self._is_logged = False

    def suspect(self, error: BaseException) -> None:
        """Make `check` try the login, if a rejection may have caused the error."""
        if _may_be_rejection(error):
            self._is_suspected = True

    def explains(self, error: BaseException) -> bool:
        """Return whether a rejection may have caused a handler's error, and a new connection is rejected too."""
        if not (_may_be_rejection(error) and self._rejection()):
            return False
        self._is_suspected = True
        return True

    def check(self) -> None:
        """While the application's login is suspected, try both logins.

        Raises:
            LoginRejected: Only the consumer's own login works.
            DatabaseUnavailable: Neither does.
        """
        if not self._is_suspected:
            return
        rejection = self._rejection()
        if rejection is None:
            self._is_suspected = False
            self._is_logged = False
            return
        try:
            read_separately(self._engine, lambda _cursor: None)
        except errors.DATABASE_ERRORS as error:
            raise errors.unavailable(error) from error
        message = f"{REASON} ({errors.brief(rejection)})"
        if not self._is_logged:  # the retry loop logs only an outage's first error at once
            self._is_logged = True
            _log.error("%s", message, extra={"action": "consumer_waits"})
        raise LoginRejected(message)

    def _rejection(self) -> Exception | None:
        """Log in as the application, and return the error if the server rejects that."""
        try:
            self._log_in()
        except Exception as error:  # any driver's, or that of a listener
            if _is_rejection(error):
                return error
        return None


def _is_rejection(error: BaseException) -> bool:
    for link in errors.chain(error):
        if errors.sqlstate(link) == _INVALID_PASSWORD:
            return True
        if any(is_instance(link, *kind) for kind in _CONNECTION_ERRORS) and _REJECTION.search(str(link)):
            return True
    return False


def _may_be_rejection(error: BaseException) -> bool:
    if _is_rejection(error):
        return True
    # psycopg's pool connects in the background, so its callers never see the server's reply.
    return any(is_instance(link, "psycopg_pool", "PoolTimeout") for link in errors.chain(error))
