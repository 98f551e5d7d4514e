"""Refuse a handler's write to the event's database on another connection, because a retry would repeat it.

Just before such a connection commits, its server is asked which database it is, and whether the transaction has
written. If it has written to the event's database, it is rolled back, and the attempt fails. In autocommit mode, each
statement gets a transaction of its own for this purpose.

A statement is the handler's if it runs in the handler's context. That follows it into tasks and ``asyncio.to_thread``,
and excludes the application's other threads. `adapters.other_engines` and `adapters.other_aliases` call this module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import psycopg
from psycopg.pq import TransactionStatus

from consumer.ledger.catalog import HAS_TRANSACTION_ID, WRITTEN_TABLES
from consumer.ledger.session import IDENTIFY_PRIMARY
from consumer.processing.failures import errors
from consumer.processing.lending import database
from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.loan import Loan
from consumer.processing.sql.lexer import split
from consumer.processing.sql.text import Effect, parse
from outbox.errors import DatabaseUnavailable
from outbox.postgres.connections import connect
from outbox.postgres.watchdog import Watch

_CONNECT_SECONDS = 10
_ABORTED = "25P02"
_CANNOT_RUN_IN_TRANSACTION = "25001"
_COMMITS_BY_ITSELF = "2D000"
_COMMITS = ("COMMIT", "END", "PREPARE TRANSACTION")
#: Statements that may wait for a lock, and that can always run in a transaction.
MAY_WAIT = ("select", "insert", "update", "delete", "merge", "with", "lock")
_REFUSAL = (
    "the handler wrote to the event's database through another connection ({write}). The write was not committed, "
    "because a retry would repeat it. To make it part of the event's transaction, pass its engine, sessionmaker or "
    "alias as Consumer(database=…), and connect inside the handler{thread}. To commit it whatever happens to the "
    "event, put it and its commit in `with separate_transaction():`"
)

#: Whether the current code is inside `separate_transaction`, even where that has no other effect.
is_intended: ContextVar[bool] = ContextVar("is_write_intended", default=False)
#: Whether a server's identity is that of the event's database, by the latter's address and that identity.
_by_identity: dict[tuple[str, str], bool] = {}
#: The same by driver connection and address, which saves a round trip per statement on other databases.
_by_connection: WeakKeyDictionary[Any, dict[str, bool]] = WeakKeyDictionary()


def guarded_loan(connection: Any) -> Loan | None:
    """Return the running handler's loan, unless this DB-API connection belongs to it."""
    if isinstance(connection, LentConnection):
        return None
    scope = database.active_scope()
    if scope is None:
        return None
    driver = scope.loan.driver
    if connection is driver.connection or not driver.is_postgresql:  # the first is a test's
        return None
    return scope.loan


class OtherConnection:
    """A DB-API connection to PostgreSQL that a handler uses, and that is not the event's.

    Args:
        exempt_tables: The names of tables whose writes are safe to repeat.
        thread_advice: The end of the first remedy, if the library binds connections to threads.
    """

    def __init__(
        self, loan: Loan, connection: Any, exempt_tables: Collection[str] = (), thread_advice: str = ""
    ) -> None:
        self._loan = loan
        self._connection = connection
        self.native = getattr(connection, "driver_connection", connection)
        self._exempt_tables = exempt_tables
        self._thread_advice = thread_advice

    def before_commit(self) -> None:
        """Roll back and raise `HandlerMisuse` if the open transaction has written to the event's database."""
        if write := self.pending_write():
            self._roll_back()
            self.refuse(write)

    def pending_write(self) -> str:
        """Describe what a commit would write to the event's database, or return an empty string."""
        if is_intended.get() or not self.is_in_transaction():
            return ""
        try:
            # A reader needs no identity, for which `_is_identity_of` might wait for a pooler's last connection.
            if self._known_databases.get(self._address) is False or self._values(HAS_TRANSACTION_ID) != [True]:
                return ""
            if not self.is_events_database():
                return ""
            tables = [name for name in self._values(WRITTEN_TABLES) if name not in self._exempt_tables]
        except Exception as error:
            if errors.sqlstate(error) == _ABORTED:  # its COMMIT will roll back
                return ""
            self._roll_back()  # the caller believes that a failed commit has ended the transaction
            raise
        return ", ".join(tables)

    def refuse(self, write: str) -> NoReturn:
        """Fail the attempt, even if the caller catches the error."""
        error = self._loan.fail(_REFUSAL.format(write=write, thread=self._thread_advice))
        raise self._loan.failure or error  # an earlier failure stays the cause

    def statement(self, text: str) -> AbstractContextManager[None] | None:
        """Check a statement that is about to run. If it would commit by itself, return the context to execute it in.

        If the context raises an error for which `needs_autocommit` is true, execute the statement again without it.
        """
        if is_intended.get():
            return self._limit_lock_wait(text)
        parsed = parse(text)
        if parsed.ends_transaction:
            self._check_ending(text, parsed.ends_transaction)
            return None
        if not self._is_autocommit() or self.is_in_transaction():
            return None
        if any(parse(part).control == "begin" for part in parsed.parts or [text]):
            return None
        if not self.is_events_database():
            return None
        return self._own_transaction(parsed.summary)

    def _limit_lock_wait(self, text: str) -> AbstractContextManager[None] | None:
        """In `separate_transaction`, a wait for one of the event's locks would never end."""
        parsed = parse(text)
        if parsed.ends_transaction or parsed.parts or not parsed.summary.startswith(MAY_WAIT):
            return None
        try:
            if not self.is_events_database():
                return None
            if self._is_autocommit() and not self.is_in_transaction():
                return self._own_transaction("", lock_timeout())
            self._values(lock_timeout())
        except Exception as error:
            if errors.sqlstate(error) != _ABORTED:  # which the statement itself reports
                raise
        return None

    def _check_ending(self, text: str, keyword: str) -> None:
        """Check SQL that ends a transaction. The server cannot be asked between its statements, so the text decides."""
        if keyword in _COMMITS:
            self.before_commit()
        write = _committed_write(text)
        if write and self.is_events_database():
            self._roll_back()
            self.refuse(write)

    @contextmanager
    def _own_transaction(self, summary: str, *settings: str) -> Iterator[None]:
        try:
            for statement in ("BEGIN", *settings):
                self._values(statement)
            yield
            self.before_commit()
            self._values("COMMIT")
        except BaseException as error:
            self._roll_back()
            # A procedure that commits, whose later work cannot be known.
            if errors.sqlstate(error) == _COMMITS_BY_ITSELF and not is_intended.get():
                self.refuse(summary)
            raise

    def _is_autocommit(self) -> bool:
        # A pool's proxy may keep an attribute of its own, and asyncpg has the mode only in SQLAlchemy's adapter.
        owner = self.native if hasattr(self.native, "autocommit") else self._connection
        return getattr(owner, "autocommit", False) is True

    def is_in_transaction(self) -> bool:
        native = self.native
        if hasattr(native, "is_in_transaction"):  # asyncpg
            return not native.is_closed() and bool(native.is_in_transaction())
        if hasattr(native, "info"):
            return not native.closed and native.info.transaction_status != TransactionStatus.IDLE
        return not self._is_autocommit()

    def _roll_back(self) -> None:
        """End the transaction by any means, so that no later commit can include it."""
        try:
            if self._is_autocommit():
                self._values("ROLLBACK")  # some drivers ignore rollback() in this mode
            else:
                self._connection.rollback()
        except Exception:
            with suppress(Exception):
                self._connection.close()

    def is_events_database(self) -> bool:
        """Compare the servers' identities, since host names and poolers may differ."""
        address = self._address
        known = self._known_databases
        if address not in known:
            identities = self._values(IDENTIFY_PRIMARY)
            watch = self._loan.driver.watch
            known[address] = any(_is_identity_of(watch, address, identity) for identity in identities)
        return known[address]

    @property
    def _address(self) -> str:
        return _address_of(self._loan.driver.watch)

    @property
    def _known_databases(self) -> dict[str, bool]:
        return _by_connection.setdefault(self.native, {})

    def _values(self, text: str) -> list[Any]:
        """Execute a statement, and return its only column, whatever the connection's row factory."""
        with closing(self._connection.cursor()) as cursor:
            cursor.execute(text)
            rows = cursor.fetchall() if cursor.description else []
        return [next(iter(row.values() if isinstance(row, Mapping) else row)) for row in rows]


def needs_autocommit(error: Exception) -> bool:
    """Whether a statement, such as VACUUM, cannot run in a transaction. No such statement changes rows."""
    return errors.sqlstate(error) == _CANNOT_RUN_IN_TRANSACTION


def lock_timeout() -> str:
    return f"SET LOCAL lock_timeout = '{database.SEPARATE_LOCK_SECONDS}s'"


def _committed_write(text: str) -> str:
    """Return the first words of a write in a script, unless the script rolls that write back."""
    write = ""
    for statement in split(text, backslash_escapes=False):
        parsed = parse(statement.spelling)
        if parsed.ends_transaction in _COMMITS:
            if write:
                break
        elif parsed.ends_transaction:
            write = ""
        elif parsed.effect is Effect.WRITE:
            write = write or parsed.summary
    return write


def _address_of(watch: Watch) -> str:
    """Return a key for the event's database. A `Rehearsal` has no URL."""
    if watch.url:
        return watch.url
    parameters = watch.parameters()
    return repr([parameters.get(name) for name in ("host", "port", "dbname")])


def _is_identity_of(watch: Watch, address: str, identity: str) -> bool:
    """Ask on a new connection, because the event's may be busy, aborted or another event loop's."""
    if (address, identity) not in _by_identity:
        try:
            with _connect(watch) as connection:
                _by_identity[address, identity] = connection.execute(IDENTIFY_PRIMARY).fetchall() == [(identity,)]
        except psycopg.Error as error:
            raise DatabaseUnavailable(f"cannot identify the event's database: {errors.brief(error)}") from error
    return _by_identity[address, identity]


def _connect(watch: Watch) -> psycopg.Connection[Any]:
    if watch.url:
        return connect(watch.url, "outbox database check")
    return watch.connect_again(_CONNECT_SECONDS)
