"""The transactions of one fetch, on a connection that is lent to each handler.

One event's COMMIT shares a round trip with the next event's ledger insert and first savepoint.

The connection may be the application's, which could put it in autocommit mode. A ledger row would then commit without
its effect, so `begin` returns only if the server reports an open transaction. The insert that `begin` itself sends
shares a script with a SAVEPOINT, and outside a transaction PostgreSQL rolls back that whole script.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, cast

import psycopg
import sqlalchemy
from psycopg.pq.abc import PGresult

from consumer.handlers import Registered
from consumer.ledger import Connection, InsertResult, Ledger
from consumer.ledger.bound_values import has_bound_values
from consumer.ledger.catalog import Catalog, CatalogCache
from consumer.ledger.processed import Insert
from consumer.ledger.scripts import InsertScripts, forget_prepared
from consumer.ledger.session import Description, describe
from consumer.ledger.statements import PAYLOAD, ApplicationConnection, with_bound_payload
from consumer.processing.bookkeeping import LockWait
from consumer.processing.django_support import requests as django_requests
from consumer.processing.failures import errors
from consumer.processing.gateway import Gateway, in_autocommit
from consumer.processing.lending.adapters.sqlalchemy_listeners import guard_django
from consumer.processing.lending.database import Database
from consumer.processing.lending.drivers import Driver, Psycopg
from consumer.processing.lending.greenlets import outside_loop, repeat_on_loop
from consumer.processing.lending.invocation import HandlerInvocation
from consumer.processing.lending.loan import Loan
from consumer.processing.lending.returned import Returned
from consumer.processing.lending.savepoints import FIRST_SAVEPOINT, RELEASE_FIRST
from consumer.processing.lending.session_state import SessionChanges, watch_thread
from consumer.processing.outcomes import READY, Item
from consumer.processing.planning import Unit, has_handler
from consumer.processing.transactions import CopyInvocation, Invocation, Transactions, first_statement, statement_limit
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.postgres.isolation import READ_COMMITTED

_T = TypeVar("_T")

#: The transaction was ended or aborted before `RELEASE_FIRST`.
_RELEASE_ERRORS = ("3B001", "25P02")
_NOT_PREPARED = "26000"


@dataclass(slots=True)
class _Begun:
    """An open transaction that has inserted its unit's ledger row, and has set `FIRST_SAVEPOINT` after that."""

    unit: Unit
    inserted: InsertResult


class WorkerTransactions(Transactions):
    """Transactions on the connections of a `Database`. Session state lasts as it does between two requests.

    Args:
        database_of: See `Databases.of`, which must not be called before startup.
        url: The consumer's own, for `Watch`.
    """

    def __init__(
        self,
        database_of: Callable[[Item | None], Database],
        engine: sqlalchemy.Engine,
        ledger: Ledger,
        lock_wait: LockWait,
        catalog: CatalogCache,
        url: str = "",
        *,
        owns_connection: bool,
    ) -> None:
        self._url = url
        self._database_of = database_of
        self._selected: Database | None = None
        self.owns_connection = owns_connection
        self._ledger = ledger
        self._lock_wait = lock_wait
        self._gateway = Gateway(engine, ledger)
        self._scripts = InsertScripts()
        self._has_started = False  # `repeat` has asked whether statements may be prepared
        self._catalog = catalog
        # The connection.
        self._driver: Driver | None = None
        self._is_lost = False  # the last one was discarded
        self._changes = SessionChanges()  # stays empty without Django
        # Its transaction.
        self._is_open = False
        self._is_chained = False  # the last commit began it
        self._begun: _Begun | None = None  # the last commit also inserted a ledger row in it
        self._can_chain = False  # it has the application's isolation level, which the next one may inherit
        self._ends_with_savepoint = False  # nothing has followed FIRST_SAVEPOINT, and no handler has been given it
        self._first_savepoints = 0  # how often it has set that savepoint
        self._invocation: HandlerInvocation | None = None
        self.raw = cast(Connection, ApplicationConnection(self._query))

    @property
    def is_connected(self) -> bool:
        return not (self._is_lost or (self._driver and self._driver.is_closed))

    @property
    def is_chained(self) -> bool:
        return self._is_chained

    def select(self, database: Database) -> None:
        """Use this database for the following transactions."""
        if database is not self._selected:
            self._release(discard=False)
            self._selected = database

    def _database(self) -> Database:
        return self._selected or self._database_of(None)

    def begin(self, unit: Unit) -> InsertResult | None:
        self.select(self._database_of(unit[0]))
        self._can_chain = has_handler(unit)  # the others run at READ COMMITTED, which a chain would pass on
        if not self._can_chain or (self._begun and self._begun.unit is not unit):
            self.rollback()
        for item in unit:
            if item.event is None:  # it gets no ledger row that the barrier could look for
                self.check_same_server()
                break
        self.connect()
        begun = self._begun
        self._begun = None
        if not self._can_chain:
            self._query(READ_COMMITTED)
        elif begun is None:
            begun = self._begin_unchained(unit)
        self._require_transaction()
        self._ends_with_savepoint = begun is not None
        self._first_savepoints = int(begun is not None)
        return begun.inserted if begun else None

    def begin_without_unit(self) -> None:
        self._can_chain = False
        self.connect()
        self._query(READ_COMMITTED)
        self._require_transaction()

    def _begin_unchained(self, unit: Unit) -> _Begun | None:
        """Send in a round trip of its own what the previous commit would otherwise have carried."""
        driver = self._driver
        assert driver is not None
        insert = first_statement(self._ledger, unit, self._lock_wait.seconds)
        record = self._attempt_record(unit)
        if insert is None:
            self._send_first(driver, record or ["SELECT"])  # any statement makes the driver begin
            return None
        if not record:  # a record commits, so a script that contains one cannot be sent again
            try:
                script = self._scripts.first_script(insert, FIRST_SAVEPOINT, driver.native, self._is_pooled)
                return _Begun(unit, InsertResult(self._send_first(driver, script)))
            except psycopg.Error as error:
                if errors.sqlstate(error) != _NOT_PREPARED:
                    raise
            forget_prepared(driver.native, permanently=True)
            self._scripts.end_chain()
            self._call(driver.rollback)
        rows = self._send_first(driver, [*record, *self._scripts.script(insert, FIRST_SAVEPOINT)])
        return _Begun(unit, InsertResult(rows))

    def _require_transaction(self) -> None:
        assert self._driver is not None
        if not self._driver.is_in_transaction:
            raise psycopg.errors.NoActiveSqlTransaction("the application's connection is in autocommit mode")

    def _is_pooled(self) -> bool:
        """A pooler tells its clients another process ID than that of the backend."""
        assert self._driver is not None
        return self._query("SELECT pg_backend_pid()") != [(self._driver.watch.backend_pid(),)]

    def _send_first(self, driver: Driver, statements: Sequence[str]) -> int:
        self._call(driver.begin)
        return self._call(driver.send, *statements)

    def connect(self) -> None:
        """Take a connection unless one is checked out, and use it for a transaction."""
        if self._driver is None:
            self.is_reused = False
            guard_django()  # the application may have set it up late, as in its lifespan
            if django_requests.is_configured():
                self._changes = watch_thread()
            database = self._database()
            try:
                self._driver = database.check_out()
            except Exception as error:
                raise DatabaseUnavailable(f"the handlers' database: {errors.brief(error)}") from error
            self._driver.watch.url = self._url
            self._driver.handler_watch.url = self._url
        driver = self._driver
        self._refuse_if_aborted()
        if driver.is_in_test or not driver.is_postgresql:
            raise SettingsError(
                "database: a worker needs PostgreSQL connections of its own, outside a test's transaction; bind "
                "sessions to the engine, and in Django use TransactionTestCase"
            )
        self.is_reused = driver.is_reused
        self._is_lost = False
        self._is_open = True
        self._is_chained = False

    def invocation(self, handler: Registered) -> Invocation:
        driver = self._driver
        assert driver is not None
        if handler.copy:
            from consumer.copies.changes import apply_changes  # most consumers keep no copy

            driver.is_reused = True
            self._ends_with_savepoint = False
            return CopyInvocation(partial(apply_changes, handler.copy, self._ledger, self.raw))
        catalog = self._catalog.current(self.raw)
        limit = statement_limit(handler)
        if limit or not self._ends_with_savepoint:
            self._call(driver.send, *limit, FIRST_SAVEPOINT)
            self._first_savepoints += 1
        self._ends_with_savepoint = False
        driver.is_reused = True
        loan = Loan(driver, catalog, depth=self._first_savepoints, schema=self._ledger.schema)
        self._changes.use_catalog(catalog)
        if self._database().closes_after_request:
            loan.observe = self._changes.note_lent
        self._invocation = HandlerInvocation(handler, self._database(), loan, commits=True)
        return self._invocation

    def trial_invocation(self, handler: Registered) -> HandlerInvocation:
        """Like `invocation`, for a transaction that has no event and is never committed."""
        assert self._driver is not None
        self._call(self._driver.send, FIRST_SAVEPOINT)
        loan = Loan(self._driver, Catalog(), depth=1, schema=self._ledger.schema)
        return HandlerInvocation(handler, self._database(), loan)

    def repeat(self, first: Item, run_next: Callable[[], bool]) -> None:
        """With an async driver, run the units on the event loop, which saves the switches between threads."""
        if not self._has_started:
            with self._gateway.autocommit() as raw:  # it shows whether the settings, and any pooler, allow that
                self._scripts.may_prepare = raw.prepare_threshold is not None
            self._has_started = True
        if self._database_of(first).is_async:
            repeat_on_loop(run_next)
        else:
            super().repeat(first, run_next)

    def commit(self, journal: Sequence[Insert], *, durable: bool, following: Unit | None) -> None:
        """Commit. If the transaction of `following` can be chained to this one, a single script does both::

        RELEASE SAVEPOINT; the journal; COMMIT AND CHAIN        this unit
        INSERT INTO processed_messages; SAVEPOINT               the following one, which `begin` then finds begun
        """
        driver = self._driver
        assert driver is not None
        invocation = self._invocation
        self._invocation = None
        self._ends_with_savepoint = False
        if self._aborted:
            raise psycopg.OperationalError("this process is exiting and cannot commit")
        statements = [RELEASE_FIRST] if invocation else []
        try:
            if journal:
                statements = self._add_journal(driver, statements, journal)
        except psycopg.Error as error:
            self._note_failure(error, invocation)
            raise
        if not durable:
            statements.append("SET LOCAL synchronous_commit = off")
        returned = invocation.loan.returned if invocation else None
        resets = self._changes.resets
        must_reconnect = self._changes.to_close or (resets and returned)  # in `end_request`
        if must_reconnect or not (self._can_chain and following and has_handler(following)):
            following = None  # no chain
        elif self._database_of(following[0]) is not self._selected:
            following = None
        elif resets:  # after the deferred triggers, and in a transaction that no later rollback can undo
            statements += ["COMMIT AND CHAIN", *resets]
        opening: list[str] = []
        # If the opening fails, this unit runs again as a duplicate, which must not fail in the same way.
        if following and invocation:
            opening = self._opening(driver, following)
        inserted = None
        try:
            if returned:
                ending = "COMMIT AND CHAIN" if following else "COMMIT"
                inserted = self._commit_with(driver, statements, returned, ending, opening)
            elif following:
                inserted = self._commit_and_chain(driver, statements, opening)
            else:
                self._call(driver.commit, *statements)
        except psycopg.Error as error:
            self._note_failure(error, invocation)
            raise
        if following is None:
            self._forget_transaction()
            return
        resets.clear()
        self._is_open = True
        self._is_chained = True
        self._begun = None if inserted is None else _Begun(following, inserted)

    def _commit_and_chain(self, driver: Driver, closing: list[str], opening: list[str]) -> InsertResult | None:
        """Return the result of the ledger insert, if there is an `opening`."""
        script = [*closing, "COMMIT AND CHAIN", *opening]
        try:
            if opening and driver.uses_libpq:
                return _insert_result(self._call(driver.send_for_results, *script))
            rows = self._call(driver.send, *script)
        except psycopg.Error as error:
            may_follow_commit = bool(opening or self._changes.resets)
            if may_follow_commit and driver.is_in_transaction and errors.sqlstate(error) not in _RELEASE_ERRORS:
                self._release(discard=True)  # drivers do not say which statement failed, so the commit is in doubt
            raise
        return InsertResult(rows) if opening else None

    def _commit_with(
        self, driver: Driver, closing: list[str], returned: Returned, commit: str, opening: list[str]
    ) -> InsertResult | None:
        """Like `_commit_and_chain`, with the handler's statement before `commit`."""
        results, error = driver.call(driver.send_with, closing, returned.bound, [commit, *opening])
        if error is None:
            return _insert_result(results) if opening else None
        if len(results) > len(closing) + 1:  # the error follows the commit, and is not this unit's failure
            self._release(discard=True)
        raise error

    def _add_journal(self, driver: Driver, script: Sequence[str], journal: Sequence[Insert]) -> list[str]:
        """Append the journal to a script, and return the part that remains to be sent.

        A script has no parameters, so a statement with a payload is sent now, after those that precede it.
        """
        unsent = list(script)
        for statement, values in journal:
            if PAYLOAD not in values:
                unsent += self._scripts.statement((statement, values))
                continue
            if unsent:
                self._call(driver.send, *unsent)
                unsent = []
            self._call(driver.query_bound, with_bound_payload(statement, values))
        return unsent

    def _note_failure(self, error: psycopg.Error, invocation: HandlerInvocation | None) -> None:
        self._catalog.expire()  # the commit may have met a new deferred constraint, which the retry must know
        if errors.sqlstate(error) == _NOT_PREPARED:  # psycopg deallocates all after DROP, ALTER or ROLLBACK
            self._scripts.may_prepare = False
        if invocation:
            invocation.loan.failure = error

    def _opening(self, driver: Driver, unit: Unit) -> list[str]:
        """Return the statements that prepare a single event.

        With libpq, `_insert_result` reads their `InsertResult`. Otherwise it is the last one's row count.
        """
        insert = first_statement(self._ledger, unit, self._lock_wait.seconds)
        if insert is None:
            return []
        opening = self._attempt_record(unit)
        if driver.uses_libpq:
            opening += [*self._scripts.insert(insert), FIRST_SAVEPOINT]
        else:
            opening += self._scripts.script(insert, FIRST_SAVEPOINT)
        if "".join(opening).isascii():  # an encoding error would reject the whole script, with the commit
            return opening
        self._scripts.end_chain()
        return []

    @contextmanager
    def after_transaction(self) -> Iterator[None]:
        """Return the application's connection, so that its code finds one even if its pool has no other.

        The consumer's own is kept, because `Recovery` may yet discard it.
        """
        if self.owns_connection and self.is_connected:
            self.rollback()
        else:
            self._release(discard=False)
        yield

    def end_request(self) -> None:
        changes = self._changes
        if (changes.resets or changes.to_close) and not self._is_chained:
            self._release(discard=False)
            changes.close_connections()

    def rollback(self) -> None:
        was_open = self._is_open
        self._forget_transaction()
        self._invocation = None
        if was_open and self._driver:
            forget_prepared(self._driver.native)
            try:
                is_in_transaction = self._driver.is_in_transaction  # a failed COMMIT has already ended it
                self._call(self._driver.rollback)
                if is_in_transaction:
                    self._database().after_rollback(self._driver)
            except psycopg.Error:
                self._release(discard=True)

    def yield_to_barrier(self) -> None:
        if self.owns_connection:  # the barrier uses the same pool
            self._release(discard=False)
            self._is_lost = False  # the barrier checks what was committed before the loss
        super().yield_to_barrier()

    def check_same_server(self) -> None:
        if self.owns_connection:
            return
        self.connect()
        theirs = describe(self.raw)
        self.rollback()
        try:
            outside_loop(self._compare_server, theirs)
        except DatabaseUnavailable:
            self.disconnect()
            raise

    def _compare_server(self, theirs: Description) -> None:
        self._check_ledger()
        with self._gateway.connection() as connection:
            ours = describe(in_autocommit(connection))
            if theirs.identity != ours.identity:
                connection.invalidate()  # either connection may have outlived a change of address
                raise DatabaseUnavailable(
                    f"the application's database ({theirs.address}) is no longer the one that the consumer's own "
                    f"connection reaches ({ours.address}); check where both addresses lead"
                )

    def check_writable(self) -> None:
        self.yield_to_barrier()
        outside_loop(self._check_ledger)

    def _check_ledger(self) -> None:
        with self._gateway.autocommit() as raw:
            self._ledger.processed.insert(raw, ())

    def close(self) -> None:
        self._release(discard=False)
        self.end_request()
        self._changes = SessionChanges()  # the next fetch may run in another thread
        with suppress(SettingsError):  # `connect` has reported it
            self._database().end_fetch()

    def disconnect(self) -> None:
        self._release(discard=True)

    def abort(self) -> None:
        super().abort()
        if driver := self._driver:
            driver.abort()

    def _release(self, *, discard: bool) -> None:
        if not discard:
            self.rollback()
        driver = self._driver
        self._driver = None
        self._forget_transaction()
        if driver:
            self._is_lost = discard or driver.is_closed
            driver.release(self._is_lost)

    def _forget_transaction(self) -> None:
        self._is_open = False
        self._is_chained = False
        self._begun = None
        self._ends_with_savepoint = False
        self._scripts.end_chain()

    def _attempt_record(self, unit: Unit) -> list[str]:
        """Return the statements that commit the start of an attempt, if the consumer records it."""
        if (entry := unit[0].entry) is None or unit[0].stage is not READY:
            return []
        return [*(sql for each in entry.start() for sql in self._scripts.statement(each)), "COMMIT AND CHAIN"]

    def _query(self, text: str) -> list[tuple[Any, ...]]:
        assert self._driver is not None
        if has_bound_values(text):
            self._ends_with_savepoint = False
            return self._call(self._driver.query_bound, text)
        if self._ends_with_savepoint and isinstance(self._driver, Psycopg):  # only its `query` accepts a script
            text = f"{text}\n; {RELEASE_FIRST}; {FIRST_SAVEPOINT}"  # which saves `invocation` a round trip
        else:
            self._ends_with_savepoint = False
        return self._call(self._driver.query, text)

    def _call(self, work: Callable[..., _T], *arguments: Any) -> _T:
        driver = self._driver
        assert driver is not None
        try:
            if driver.is_async:  # the watch must be entered on the event loop
                return cast(_T, driver.call(driver.watched, work, *arguments))
            with driver.watch:
                return work(*arguments)
        except (psycopg.Error, UnicodeError):  # the second is the event's fault, and must not look like an outage
            raise
        except Exception as error:
            raise errors.as_psycopg(error, is_connected=not driver.is_closed) from error


def _insert_result(results: Sequence[PGresult]) -> InsertResult:
    """Read the results of statements that end with a ledger insert and `FIRST_SAVEPOINT`."""
    insert = results[-2]
    if not insert.ntuples:
        return InsertResult.DUPLICATE
    return InsertResult(int(insert.get_value(0, 0) or b""))
