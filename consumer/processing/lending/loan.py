"""The event's transaction while it is lent to a handler."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from functools import cached_property
from typing import NoReturn, TypeVar, cast

from consumer.ledger.catalog import COUNT_TRANSACTION_IDS, Catalog, write_evidence
from consumer.ledger.statements import with_literals
from consumer.processing.aio.event_loop import is_on_loop
from consumer.processing.containment import timeouts
from consumer.processing.failures import errors
from consumer.processing.lending.drivers import Driver, Row
from consumer.processing.lending.local_settings import LocalSettings, Values
from consumer.processing.lending.replies import REPLIES
from consumer.processing.lending.returned import Returned
from consumer.processing.lending.savepoints import FIRST_SAVEPOINT, RELEASE_FIRST, Savepoints, Work
from consumer.processing.lending.turns import Turns
from consumer.processing.sql.text import Effect, ParsedSql
from outbox.errors import DatabaseUnavailable, HandlerMisuse

timeouts.never_interrupt(os.path.dirname(__file__))

_T = TypeVar("_T")
_ISOLATION_LEVELS = ("serializable", "repeatable read")  # strictest first
_SERIALIZATION_FAILURE = "40001"
_SEPARATE = "To commit work whatever happens to the event, put it in `with separate_transaction():`"
_ROLLED_BACK = (
    "the handler rolled back or caught a database error, and then returned without writing, so its work would be lost. "
    "Let the exception propagate or, if the failure is expected, put that work in a savepoint (session.begin_nested() "
    "or connection.transaction())"
)

current_loan: ContextVar[Loan | None] = ContextVar("current_loan", default=None)
#: Whether the current code is inside `separate_transaction`.
is_separate: ContextVar[bool] = ContextVar("is_separate", default=False)


@dataclass(frozen=True, slots=True)
class Hook:
    """A function that waits for the event's commit, and where the application's commit would have called it.

    Attributes:
        is_robust: The application can do without its work, so its failure is only logged.
    """

    function: Callable[[], object]
    context: Context = field(default_factory=copy_context)
    needs_loop: bool = field(default_factory=is_on_loop)
    is_robust: bool = False


class Loan:
    """The state that the views of one handler call share. Callers hold ``driver.lock`` to change it.

    Most calls have one transaction with plain statements. `FIRST_SAVEPOINT` undoes exactly that, so `savepoints` and
    `settings` are built only when something else needs them: another transaction, a rollback, or a setting.

    Args:
        depth: The number of levels outside the last `FIRST_SAVEPOINT`: the transaction, and any earlier savepoints.
        schema: The ledger's.

    Attributes:
        is_own: The consumer has no ``database``, so the handler is written for one transaction that the worker ends.
            Its commits keep their local settings, and it must not end with a rollback.
        has_rolled_back: The handler has rolled back or lost a transaction, and has committed no write since.
        unfinished: The innermost work of each view that is in a transaction.
        is_alone: `savepoints` has not been built, so `View.execute_alone` has executed every statement.
        lone_work: Until then, the transaction that has executed statements since `FIRST_SAVEPOINT`.
        factories: The connection's row and cursor factories that the handler has replaced, by attribute.
        failure: Why the event cannot be committed, even if the handler returns.
        is_closing: The handler has returned, so discarding writes is no longer its decision.
        has_ended: The call is over, so the views refuse every statement.
        has_escaped: The server has reported the end of the event's transaction, which may have committed.
        open_copy: The block of a COPY that occupies the connection.
        has_unknown_sql: A statement that may write by itself has counted as a query.
        may_hold_session_locks: A statement has named a function that takes a session advisory lock.
        may_hold_back: The next statement is the handler's `Execute`, and may become `returned`.
        returned: The statement that waits for the event's commit.
        is_last_commit: The consumer is committing for a handler that has returned, and the event's commit follows.
        observe: Called with each statement of the application, before it is executed.
    """

    def __init__(self, driver: Driver, catalog: Catalog, *, depth: int, schema: str = "") -> None:
        self.driver = driver
        self.replies = REPLIES[type(driver)]
        self.catalog = catalog
        self._depth = depth
        self._schema = schema
        self.turns = Turns(driver)
        self.is_own = False
        self.has_rolled_back = False
        self.is_alone = True
        self.lone_work: Work | None = None
        self.unfinished: dict[object, Work] = {}
        self.hooks: list[Hook] = []
        self.factories: dict[str, object] = {}
        self.failure: Exception | None = None
        self.is_closing = False
        self.has_ended = False
        self.has_escaped = False
        self.open_copy: ExitStack | None = None
        self.has_unknown_sql = False
        self.may_hold_session_locks = False
        self.may_hold_back = False
        self.returned: Returned | None = None
        self.is_last_commit = False
        self.observe: Callable[[Loan, ParsedSql], None] | None = None
        self._isolation: str | None = None

    @cached_property
    def settings(self) -> LocalSettings:
        return LocalSettings(self._setting, self._send)

    @cached_property
    def savepoints(self) -> Savepoints:
        """The state that they would have if they had followed `lone_work` from its start."""
        self.is_alone = False
        savepoints = Savepoints(self._send, self._has_written, self._has_only_locked, self.settings)
        if work := self.lone_work:
            savepoints.record(work, work.effect, work.summary)
            if not work.is_open:
                work.savepoint = None
        return savepoints

    def check(self) -> None:
        """Raise unless the application may execute a statement."""
        if self.has_ended:
            raise HandlerMisuse("a connection from a handler was used after that handler had ended; open a new one")
        if (caller := current_loan.get()) not in (None, self) and not caller.has_ended:
            raise caller.fail("the handler used a session or connection of another running handler; open a new one")
        if self.failure:
            raise self.failure
        if self.open_copy:
            raise self.fail("the handler used another session during a COPY, but all share one connection")
        timeouts.raise_if_expired()

    def fail(self, message: str) -> HandlerMisuse:
        """Fail the event, and return an error for callers that raise it."""
        error = HandlerMisuse(message)
        self.failure = self.failure or error
        return error

    def note_abort(self, error: BaseException) -> None:
        """Fail the event if rolling back to a savepoint cannot resolve a statement's error."""
        if self.driver.is_closed and isinstance(error, Exception):
            self.failure = self.failure or error
        elif errors.sqlstate(error) == _SERIALIZATION_FAILURE:  # the snapshot stays, so a retry loop would never end
            message = "the handler caught a serialization failure, which only a new transaction can resolve"
            failure = DatabaseUnavailable(message)
            failure.__cause__ = error
            self.failure = self.failure or failure

    def record(self, work: Work, effect: Effect, summary: str) -> None:
        """Note a statement of `lone_work`."""
        if not self.is_alone:  # another task has taken the driver's connection meanwhile
            self.savepoints.record(work, effect, summary)
        elif effect > work.effect:
            work.add(effect, summary)

    def first_write(self, work: Work | None) -> str:
        """Return `Work.first_write`, after asking the server if necessary."""
        if work and not work.first_write:
            self.savepoints.verify()
        return work.first_write if work else ""

    def fail_uncommitted(self, write: str) -> None:
        self.fail(
            f"the handler returned while a session had uncommitted writes ({write}), which would be lost: commit or "
            "roll back that session, and check that its engine is the one in Consumer(database=…)"
        )

    def undo(self, work: Work, *, is_aborted: bool = False) -> None:
        """Roll back `work`. A conflict fails the event without raising, which would hide the handler's own error."""
        if self.failure is None and (other := self.savepoints.undo(work, is_aborted=is_aborted)):
            self.fail(
                f"rolling back one session's work ({work.summary or 'a failed statement'}) would also undo a later "
                f"session's ({other.summary}), because both are in the event's transaction and have written or locked "
                "rows. End the first before using the second or, if it has only locked rows, end it with commit(). "
                + _SEPARATE
            )

    def commit(self, transaction: Work) -> None:
        """Drop its temporary tables. Raise the error of a deferred constraint, after rolling back `transaction`."""
        if self.has_rolled_back and self.is_own and self.first_write(transaction):
            self.has_rolled_back = False
        if not self.is_alone:
            self.savepoints.commit(transaction)
        elif transaction is self.lone_work:
            transaction.add(Effect.POSSIBLE_WRITE, "a query")
        if transaction.dropped_at_commit:
            self.savepoints.switch_to(transaction)
            self._send(*(f"DROP TABLE IF EXISTS pg_temp.{name} CASCADE" for name in transaction.dropped_at_commit))
            self.savepoints.cover(transaction, Effect.WRITE)
        if transaction.effect < Effect.POSSIBLE_WRITE or not self.catalog.constraint_check:
            return
        if self.is_alone and self.is_last_commit:  # the event's commit makes the same check, under the same settings
            return
        if not self.is_alone:
            self.savepoints.switch_to(transaction)
            self.settings.switch(transaction.settings)  # for constraint triggers
        try:
            self._check_constraints(transaction)
        except Exception as error:
            self.failure = None  # set by `_send`; the rollback reports a broken connection again
            self.has_rolled_back = True
            others = (work.first_write for work in self.unfinished.values() if work.root is not transaction)
            if write := next(filter(None, others), None):
                raise self.fail(
                    f"a deferred constraint failed when one session committed ({transaction.summary}), but the cause "
                    f"may be another session's uncommitted writes ({write}): commit those first"
                ) from error
            self.undo(transaction, is_aborted=True)
            raise

    def _check_constraints(self, transaction: Work) -> None:
        if self.is_alone:
            self._send(*self.catalog.constraint_check, RELEASE_FIRST, FIRST_SAVEPOINT)
            self.lone_work = None
        else:
            self.savepoints.renew(*self.catalog.constraint_check, ending=transaction)

    def execute_returned(self) -> None:
        """Execute `returned` now, because another statement follows it."""
        with self.driver.lock:
            self.check()
            returned = self.returned
            if returned is None or returned.is_executing:
                return
            returned.is_executing = True
        is_committed = returned.view not in self.unfinished
        try:
            returned.view.execute(returned.query, returned.parameters)
            if is_committed:
                returned.view.commit()
        except Exception as error:
            self.failure = self.failure or error  # the caller may catch it as an error of its own statement
            raise
        self.returned = None

    def prepare_for_driver(self) -> None:
        """Create the savepoint for statements that bypass the views, and cannot wait for one."""
        if self.is_alone and self.lone_work is None:  # `FIRST_SAVEPOINT` is unused
            self.check()
            return
        with self.driver.lock:
            self.switch_to(None)
            self.savepoints.renew()

    def end_transaction(self, transaction: Work) -> None:
        transaction.is_open = False
        transaction.savepoint = None
        if self.failure or self.is_alone:
            return
        if self.is_own and transaction.settings and not transaction.was_rolled_back:
            self._keep(transaction.settings)
        else:
            self.settings.switch({})

    def isolate_settings(self, work: Work, names: tuple[str, ...]) -> None:
        """Before `work` changes session settings, give the other open transactions the old values as local ones."""
        for level in work.levels:
            level.settings = {name: value for name, value in level.settings.items() if name not in names}
        if others := [each for each in self.unfinished.values() if each.root is not work.root]:
            self.settings.switch(work.settings)
            before = {
                name: value for name, value in self.settings.read(names).items() if value is not None or "." in name
            }
            for level in (level for other in others for level in other.levels):
                level.settings = {**before, **level.settings}

    def keep_settings(self) -> None:
        """Let the locks and settings so far outlast the commit or rollback of their transactions."""
        self.savepoints.verify()
        if kept := {name: value for work in self.unfinished.values() for name, value in work.settings.items()}:
            self._keep(kept)
        for work in self.unfinished.values():
            for level in work.levels:
                level.settings = {}
            if not work.first_write:
                work.savepoint = None

    def _keep(self, settings: Values) -> None:
        self.settings.keep(settings)
        self.savepoints.cover(finished := Work(), Effect.NONE)  # so that later rollbacks use a later savepoint
        finished.is_open = False

    def require_isolation(self, level: str) -> None:
        """Fail the event if its transaction is below the isolation level that the application asks for."""
        level = " ".join(level.lower().replace("_", " ").split())
        if level not in _ISOLATION_LEVELS or not self.driver.is_postgresql:
            return
        self._isolation = self._isolation or self._setting("transaction_isolation")
        if self._isolation not in _ISOLATION_LEVELS[: _ISOLATION_LEVELS.index(level) + 1]:
            raise self.fail(
                f"the handler asked for {level.upper()}, but the event's transaction had begun at a lower isolation "
                "level: set that level on the engine or alias that is passed to Consumer(database=…)"
            )

    def refuse_ending(self, keyword: str) -> NoReturn:
        raise self.fail(
            f"a handler must not send {keyword} in SQL, which would end the event's transaction: call commit() or "
            f"rollback() instead. {_SEPARATE}"
        )

    def fail_unrecognized(self, statement: str, command: str) -> HandlerMisuse:
        """Fail the event, because the savepoints on the server are no longer those of `savepoints`."""
        self.has_escaped |= command in ("COMMIT", "PREPARE TRANSACTION") or self.replies.is_idle(self.driver)
        return self.fail(
            f"PostgreSQL executed {command} in the event's transaction, from SQL in which the consumer could not "
            f"intercept it ({statement}): use commit() and rollback(), and pass each savepoint command to execute() "
            "as a plain statement"
        )

    def end(self) -> None:
        """Refuse further statements, after waiting for one that another thread or task is executing."""
        with self.driver.lock:
            self.has_ended = True
            if self.returned and self.returned.is_executing:
                self.fail("the handler returned while one of its tasks or threads was using the event's transaction")
            for name, factory in self.factories.items():  # a later Session would misread its rows
                setattr(self.driver.connection, name, factory)
            if self.open_copy:  # it holds psycopg's lock, for which the event's rollback would wait forever
                error = self.fail("the handler returned while a COPY was in progress: use copy() in a `with` block")
                self.open_copy.__exit__(type(error), error, None)
            for work in self.unfinished.values():
                if write := self.first_write(work):
                    self.fail_uncommitted(write)
                for level in work.levels:
                    if level.effect in (Effect.ROW_LOCK, Effect.POSSIBLE_WRITE):
                        self.undo(level)
            if self.is_own and self.has_rolled_back and not self.returned:
                self.fail(_ROLLED_BACK)

    def release_session_locks(self) -> None:
        """After a failed call, release its session advisory locks, which would otherwise stay in the pool.

        The application's own unlock is refused after a timeout or a `failure`.
        """
        if not self.may_hold_session_locks or self.has_escaped or not self.driver.is_postgresql:
            return
        self.may_hold_session_locks = False
        failure = self.failure
        with suppress(Exception):  # a lost connection has released them
            self.driver.call(self.savepoints.release_session_locks)
        self.failure = failure  # this error must not replace the handler's

    def query(self, text: str) -> list[Row]:
        """Execute a query of the consumer between the application's statements."""
        with self.driver.lock:
            self.check()
            return self._call(self.driver.query, text)

    def switch_to(self, view: object) -> None:
        self.check()
        self.savepoints.switch_to(self.unfinished.get(view))

    def _has_written(self, savepoints: int) -> bool:
        if self.failure or not self.driver.is_postgresql:
            return False  # after a failure nothing is kept, and a query of SQLite cannot write
        [(count,)] = self._call(self.driver.query, COUNT_TRANSACTION_IDS)
        if has_written := bool(count >= self._depth + savepoints):
            self.turns.confirm()
        return has_written

    def _has_only_locked(self) -> bool:
        [(has_write_lock, has_function)] = self._call(self.driver.query, write_evidence(self._schema))
        return not (has_write_lock and (has_function or self.has_unknown_sql))

    def _setting(self, name: str) -> str | None:
        [(value,)] = self.driver.watched(self.driver.query, with_literals("SELECT current_setting(%s, true)", [name]))
        return cast("str | None", value)

    def _send(self, *statements: str) -> None:
        self._call(self.driver.send, *statements)

    def _call(self, execute: Callable[..., _T], *statements: str) -> _T:
        """Execute statements on which the bookkeeping relies. After an error, it no longer matches the server."""
        runs_triggers = statements[0] in self.catalog.constraint_check  # which are the application's
        watch = self.driver.handler_watch if runs_triggers else self.driver.watch
        try:
            with watch:
                return execute(*statements)
        except Exception as error:
            self.failure = self.failure or error
            raise
        except BaseException:
            self.fail("a task was cancelled while it was beginning or ending a transaction")
            raise
