"""Keep a handler inside the consumer's transaction, at the level of the psycopg connection."""

from __future__ import annotations

import re
import traceback
from functools import lru_cache
from typing import Any, ClassVar

import psycopg
from psycopg import sql
from psycopg.abc import AdaptContext
from psycopg.pq import TransactionStatus

from consumer.ledger import Connection, advisory_locks
from consumer.ledger.session import transaction_tag
from consumer.processing.containment import timeouts
from consumer.processing.failures.errors import chain
from consumer.processing.own import driver_lock
from consumer.processing.sql.pipeline import Statement, bind
from consumer.processing.sql.text import names_unlock, parse, text_of
from outbox.errors import HandlerMisuse
from outbox.postgres import watchdog

ROLLED_BACK = (
    "the handler rolled back, or closed its session with uncommitted work, so the event is not applied. Commit "
    "before closing, and put work that may fail in a savepoint (session.begin_nested() or connection.transaction())"
)
ABORTED = "the handler caught a database error outside of session.begin_nested() and left the transaction aborted"
ENDED = "the handler ended the transaction it was given (or set application_name)"
_UNFINISHED = "the handler left a command in progress on its connection: a COPY, a partly read stream or a pipeline"

#: A single statement that starts like this cannot control the transaction, so it need not be parsed.
_ORDINARY = re.compile(r"\s*(select|insert|update|delete|with)\b", re.IGNORECASE)


class Guard:
    """A context in which the connection's ``commit()`` does nothing and its ``rollback()`` fails the event.

    SQLAlchemy ends transactions through these two methods, so this covers its Connection too.

    Attributes:
        capturing: Set this to pass the next statement to `returned` instead of executing it, provided that it is a
            write with parameters and without RETURNING.
        returned: The captured statement. The caller sends it with COMMIT.
        used: A statement was executed.
        escaped: The transaction was ended by SQL that the guard did not see, as on a directly constructed cursor.
    """

    _active: ClassVar[dict[object, Guard]] = {}

    def __init__(self, raw: Connection) -> None:
        self._raw = raw
        self._watch = watchdog.watch(raw)
        self._tag = transaction_tag(raw)
        # Restored on exit, so that the next event does not inherit the handler's.
        self._row_factory = raw.row_factory
        self._cursor_factory = raw.cursor_factory
        self._returned_query: tuple[Any, Any] = None, None  # the query and parameters of `returned`, before binding
        self._rolled_back = False  # the handler called rollback()
        self.capturing = False
        self.used = False
        self.escaped = False
        self.returned: Statement | None = None

    def __enter__(self) -> None:
        raw: Any = self._raw
        self._active[raw] = self
        self._watch.has_deadline = False
        cursor_factory = guarded_cursor(raw.cursor_factory)
        raw.commit = lambda: None
        raw.rollback = self._rollback
        raw.cursor_factory = cursor_factory

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        raw: Any = self._raw
        del self._active[raw], raw.commit, raw.rollback
        self._watch.has_deadline = True
        raw.row_factory = self._row_factory
        raw.cursor_factory = self._cursor_factory
        self.refuse_unfinished_command(error)
        status = raw.pgconn.transaction_status
        self._detect_escape()
        if error is not None:
            return
        if raw.broken:
            raise psycopg.OperationalError("the connection was lost and the handler caught the error; let it propagate")
        if raw.closed or self.escaped:
            raise HandlerMisuse(ENDED)
        if self._rolled_back:
            raise HandlerMisuse(ROLLED_BACK)
        if status == TransactionStatus.INERROR:
            raise HandlerMisuse(ABORTED)

    def _detect_escape(self) -> None:
        raw = self._raw
        status = raw.pgconn.transaction_status
        if not (raw.closed or self._rolled_back or status == TransactionStatus.INERROR):
            self.escaped = status == TransactionStatus.IDLE or transaction_tag(raw) != self._tag

    def _rollback(self) -> None:
        self._rolled_back = True
        if not self._is_busy() and self._raw.pgconn.transaction_status != TransactionStatus.IDLE:
            # Chained, because outside a transaction a later `with connection.transaction()` would really commit.
            psycopg.Cursor(self._raw).execute("ROLLBACK AND CHAIN", prepare=False)

    def refuse_unfinished_command(self, error: BaseException | None = None) -> None:
        """Close the connection and raise HandlerMisuse if the next statement would block forever."""
        if error is not None and self._is_busy():
            for link in chain(error):  # a traceback may be all that keeps an open stream alive
                traceback.clear_frames(link.__traceback__)
        if not self._is_busy():
            return
        self._raw.close()
        driver_lock.abandon(self._raw)
        raise HandlerMisuse(_UNFINISHED) from error

    def _is_busy(self) -> bool:
        raw = self._raw
        return not raw.closed and bool(
            driver_lock.is_held(raw)
            or raw.pgconn.transaction_status == TransactionStatus.ACTIVE
            or raw.pgconn.pipeline_status
        )

    def capture(self, context: AdaptContext, query: str, parameters: Any) -> bool:
        """Capture a statement in `returned`, if it is a write without a result. Return whether it was captured."""
        # Cursor subclasses may bind parameters differently, or trace statements.
        if parameters and self._cursor_factory is psycopg.Cursor and _is_write_without_result(query):
            self.returned = bind(context, query, parameters)
            self._returned_query = (query, parameters)
        return self.returned is not None

    def _check_control(self, text: str) -> None:
        backslash_escapes = "\\" in text and self._raw.info.parameter_status("standard_conforming_strings") == "off"
        parsed = parse(text, backslash_escapes=backslash_escapes)
        if not parsed.unwinds:  # leaving a savepoint must still work after a timeout
            timeouts.raise_if_expired()
        if keyword := parsed.ends_transaction:
            raise HandlerMisuse(
                f"a handler must not send {keyword}: the consumer commits when the handler returns. Put work "
                "that may fail in a savepoint (session.begin_nested() or connection.transaction())"
            )

    @classmethod
    def intercept(cls, cursor: psycopg.Cursor[Any], query: Any, parameters: Any) -> bool:
        """Check a statement before `cursor` executes it. Return True if it was captured."""
        guard = cls._active.get(cursor.connection.connection)  # unwraps the connection that Django is given
        if guard is None:
            return False
        if guard.used:  # if this statement fails, an earlier COMMIT can no longer be detected
            guard._detect_escape()
        statement = text_of(query, cursor)
        if ";" not in statement and _ORDINARY.match(statement):
            timeouts.raise_if_expired()
        else:
            guard._check_control(statement)
        if guard.returned:  # it was not the last statement after all
            guard.returned = None
            psycopg.Cursor(cursor.connection).execute(*guard._returned_query)
        elif guard.capturing and isinstance(query, str | sql.Composable):
            guard.capture(cursor, statement, parameters)
        if names_unlock(statement):  # the writes that the lock guards are not yet committed
            psycopg.Cursor(guard._raw).execute(advisory_locks.LOCK_FOR_TRANSACTION, prepare=False)
        guard.used = True
        guard.capturing = False
        return guard.returned is not None


@lru_cache(maxsize=1024)
def _is_write_without_result(query: str) -> bool:
    return bool(re.match(r"\s*(insert|update|delete|merge)\b(?!.*\breturning\b)", query, re.IGNORECASE | re.DOTALL))


@lru_cache(maxsize=256)  # bounded, because OpenTelemetry creates a cursor class for each connection
def guarded_cursor(base: type[psycopg.Cursor[Any]]) -> type[psycopg.Cursor[Any]]:

    class GuardedCursor(base):  # type: ignore[misc, valid-type]  # the base is only known at run time
        def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
            if Guard.intercept(self, query, params):
                return self
            return super().execute(query, params, **options)

        def executemany(self, query: Any, *arguments: Any, **options: Any) -> Any:
            Guard.intercept(self, query, None)
            return super().executemany(query, *arguments, **options)

    return GuardedCursor
