"""Classify errors by SQLSTATE, and describe them without row values or credentials."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from traceback import walk_tb
from typing import Final

import psycopg
import sqlalchemy

from consumer.handlers.retry_later import leaves, requested_delay
from outbox.errors import DatabaseUnavailable, Reject
from outbox.retry import UNAVAILABLE_SQLSTATES
from outbox.text.exceptions import SafeError, storable
from outbox.text.row_values import unwrap

DATABASE_ERRORS: Final = (psycopg.Error, sqlalchemy.exc.SQLAlchemyError)
LOCK_TIMEOUT: Final = "55P03"
_QUERY_CANCELED: Final = "57014"
#: Deadlock or serialization failure; a prepared statement that psycopg has deallocated.
_RERUNNABLE: Final = ("40", "26000")
_CONFLICTS: Final = ("40001", "40P01")
#: SQLSTATE classes that concern the values in a statement.
_VALUE_ERRORS: Final = ("22", "23", "54")
#: In the resource class (53), but caused by one query: it exceeded temp_file_limit.
_QUERY_LIMIT: Final = "53400"
#: idle_in_transaction_session_timeout and transaction_timeout.
_TRANSACTION_LIMITS: Final = ("25P03", "25P04")
_OUR_PACKAGES: Final = ("consumer", "outbox")


def as_sqlalchemy(error: psycopg.Error) -> Exception:
    """Wrap a driver error as SQLAlchemy would have."""
    names = (kind.__name__ for kind in type(error).__mro__)
    wrapper = next(filter(None, (getattr(sqlalchemy.exc, name, None) for name in names)), sqlalchemy.exc.DBAPIError)
    return wrapper(None, None, error)


def as_psycopg(error: Exception, *, is_connected: bool) -> psycopg.Error:
    """Return psycopg's equivalent of another driver's error."""
    kind = psycopg.ProgrammingError if is_connected else psycopg.OperationalError
    with suppress(KeyError):
        kind = psycopg.errors.lookup(sqlstate(error))  # type: ignore[assignment]  # another subclass
    return kind(brief(error))


def unavailable(error: BaseException) -> DatabaseUnavailable:
    if isinstance(error, DatabaseUnavailable):
        return DatabaseUnavailable(str(error))
    return DatabaseUnavailable(f"PostgreSQL: {brief(error)}")


def sqlstate(error: BaseException) -> str:
    """Return the error's SQLSTATE, or an empty string."""
    try:
        original = unwrap(error)
        state = getattr(original, "sqlstate", None) or getattr(original, "pgcode", None)  # the second is psycopg2's
    except Exception:  # a property of the handler's own class
        return ""
    return state if isinstance(state, str) else ""


def can_rerun(error: BaseException) -> bool:
    """Whether an immediate retry of the transaction is likely to succeed."""
    return sqlstate(error).startswith(_RERUNNABLE) or follows_conflict(error)


def follows_conflict(error: BaseException) -> bool:
    """Whether the error wraps a serialization failure or deadlock, unless the handler has rejected the event."""
    return not is_rejection(error) and any(sqlstate(link) in _CONFLICTS for link in chain(error))


def is_rejection(error: BaseException) -> bool:
    """Whether the error is a `Reject`, or a group that has nothing else."""
    return all(isinstance(leaf, Reject) for leaf in leaves(error))


def timed_out(error: BaseException) -> bool:
    return sqlstate(error) in (LOCK_TIMEOUT, _QUERY_CANCELED)


def is_ledger_outage(error: BaseException) -> bool:
    """Whether a ledger statement failed for a reason other than the event's values, such as a missing table."""
    return isinstance(unwrap(error), psycopg.Error) and not sqlstate(error).startswith(_VALUE_ERRORS)


def ends_session(error: BaseException) -> bool:
    """Whether the server is closing the connection."""
    return sqlstate(error).startswith("57P")


def exceeded_transaction_limit(error: BaseException) -> bool:
    """Whether the server ended the session because its transaction took too long. Later errors may have followed."""
    return any(sqlstate(link) in _TRANSACTION_LIMITS for link in chain(error))


def is_transient(error: BaseException) -> bool:
    """Whether a handler's error is unrelated to its event, and so does not count as an attempt."""
    original = unwrap(error)
    state = sqlstate(error)
    if can_rerun(error) or state == LOCK_TIMEOUT or isinstance(error, DatabaseUnavailable):
        return True
    if isinstance(original, psycopg.errors.FeatureNotSupported):
        # A migration changed a prepared statement's columns. The SQLSTATE is too broad, and the message is localized.
        return original.diag.source_function == "RevalidateCachedQuery"
    # Without a SQLSTATE, the handler misused the driver or failed to reach some other database.
    return state != _QUERY_LIMIT and state.startswith(UNAVAILABLE_SQLSTATES)


def may_be_caused_by_settings(error: BaseException) -> bool:
    """Whether a session setting, such as a role, timeout or search path, could explain a handler's error."""
    state = sqlstate(error)
    return bool(state) and not state.startswith((*_VALUE_ERRORS, "P0"))  # P0: raised deliberately in PL/pgSQL


def clear_tracebacks(error: BaseException) -> None:
    """Drop the tracebacks of an error and its chain. Their reference cycles would keep a whole batch in memory."""
    for link in chain(error):
        with suppress(Exception):  # frozen dataclasses reject assignment
            link.__traceback__ = None


def chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and its causes, contexts and members."""
    pending = [error]
    seen: set[int] = set()
    while pending:
        link = pending.pop()
        if id(link) not in seen:
            seen.add(id(link))
            yield link
            pending += [earlier for earlier in (link.__cause__, link.__context__) if earlier is not None]
            if isinstance(link, BaseExceptionGroup):
                pending += link.exceptions


def class_name(error: BaseException) -> str:
    """Return the name of the error's class, or of the driver error that it wraps."""
    return storable(type(unwrap(error)).__qualname__)


def brief(error: BaseException) -> str:
    """Describe the error in one line, without passwords, row values or statement parameters."""
    return SafeError(error).summary()


def for_span(error: BaseException) -> str | None:
    """Describe the error for a tracing span. Return None for `RetryLater`, which is not a failure."""
    return brief(error) if requested_delay(error) is None else None


def location(error: BaseException, module: str) -> str:
    """Return the innermost place in the user's code, such as ``till.py:14 in sell``, or an empty string.

    Args:
        module: The handler's module. Its whole package counts as user code, even in site-packages.
    """
    found = ""
    with suppress(Exception):  # the handler's own class may raise anything
        for frame, line in walk_tb(error.__traceback__):
            code = frame.f_code
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            if package in _OUR_PACKAGES or code.co_filename.startswith("<"):  # a Django task's handler is ours
                continue
            installed = package in sys.stdlib_module_names or "-packages" in code.co_filename
            if package == module.partition(".")[0] or not installed:
                found = storable(f"{PurePath(code.co_filename).name}:{line} in {code.co_name}")
    return found
