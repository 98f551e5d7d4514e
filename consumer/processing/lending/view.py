"""One checkout's transaction on the event's connection: its statements, savepoints, commit and rollback."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg

from consumer.processing.lending.loan import Loan, is_separate
from consumer.processing.lending.proxy import Proxy
from consumer.processing.lending.returned import Returned, can_wait
from consumer.processing.lending.savepoints import Work
from consumer.processing.sql.text import Effect, ParsedSql

#: These make the driver raise its own error for a statement that a connection of its own would refuse.
_RAISE_ABORTED = """DO $$ BEGIN RAISE in_failed_sql_transaction USING
    MESSAGE = 'current transaction is aborted, commands ignored until end of transaction block'; END $$"""
_RAISE_NO_TRANSACTION = """DO $$ BEGIN RAISE no_active_sql_transaction USING
    MESSAGE = 'savepoints can only be used in transaction blocks'; END $$"""
#: The result of `View.execute_alone` if it has not executed the statement.
NOT_ALONE = object()


class NeedsTurn(Exception):
    """A query has written while another task had the turn, and was undone."""


@dataclass(slots=True)
class _TransactionState:
    """What the server would know about a view's transaction if it had a connection of its own."""

    is_explicit: bool = False  # it has sent BEGIN, which suspends autocommit
    is_in_script: bool = False  # autocommit waits for the last statement of a string
    is_read_only: bool = False  # its BEGIN or SET TRANSACTION said so
    is_aborted: bool = False
    lost_write: str = ""  # a write that it had completed before it was aborted
    write_count: int = 0  # the completed statements that are known to write


class View(Proxy):
    """One checkout's view, whose transactions are savepoints.

    Attributes:
        work: The open transaction, or its innermost savepoint.
    """

    loan: Loan
    autocommit: bool
    _state: _TransactionState
    _is_set_read_only = False  # by the attribute of either driver
    _is_in_pipeline = False  # autocommit waits for the next `_sync`
    _postponed: psycopg.Error | None = None  # the first error in a pipeline, until the application waits for a result

    def __init__(self, loan: Loan, *, autocommit: bool = False) -> None:
        self.__dict__.update(_real=loan.driver.connection, loan=loan, autocommit=autocommit, _state=_TransactionState())

    @property
    def work(self) -> Work | None:
        return self.loan.unfinished.get(self)

    @property
    def write_count(self) -> int:
        return self._state.write_count

    def has_written(self) -> bool:
        """Whether the open transaction has written or locked rows."""
        with self.loan.driver.lock:
            return self._has_written_or_locked()

    def begin_work(self) -> Work:
        """Return the work that the next statement belongs to."""
        work = self.work or Work()
        if self._commits_each_statement:
            work.is_open = False
        else:
            self.loan.unfinished[self] = work
        return work

    @property
    def _commits_each_statement(self) -> bool:
        return self._is_implicit and not self._is_in_pipeline

    @property
    def _is_implicit(self) -> bool:
        """Whether the server would end the transaction by itself, after a statement or at a pipeline's sync."""
        return self.autocommit and not (self._state.is_explicit or self._state.is_in_script)

    def commit(self) -> None:
        if self._postponed:
            self.raise_postponed()
        if self in self.loan.unfinished:
            with self.loan.driver.lock:
                self.loan.check()
                self._commit()

    def rollback(self) -> None:
        if (self._is_in_pipeline or self._postponed) and not self._state.is_aborted:
            self._sync()
        if self in self.loan.unfinished and not self.loan.has_ended:
            with self.loan.driver.lock:
                if not self.loan.has_ended:  # it may have ended during the wait
                    self._rollback()

    close = rollback

    def _sync(self) -> None:
        """In autocommit mode, a pipeline's statements since the last sync are one transaction."""
        self.raise_postponed()
        if self._is_in_pipeline and self._is_implicit:
            self.commit()

    def postpone(self, error: psycopg.Error) -> bool:
        """In a pipeline, keep the server's error for the next sync or fetch. Return whether it is kept."""
        if not (self._is_in_pipeline and self._state.is_aborted):
            return False
        self.__dict__["_postponed"] = self._postponed or error
        return True

    def raise_postponed(self) -> None:
        error = self._postponed
        if error is None:
            return
        self.__dict__["_postponed"] = None
        if self._is_implicit:
            self.rollback()
        raise error

    # --- statements ---

    def hold_back(self, query: object, parameters: object) -> bool:
        """Keep the handler's `Execute` for the event's commit, if that is possible. Return whether it is kept."""
        loan = self.loan
        loan.may_hold_back = False
        if not (parameters and isinstance(query, str) and can_wait(query)):
            return False
        with loan.driver.lock:
            loan.check()
            if loan.unfinished or not loan.is_alone or self._must_not_write():
                return False
            bound = loan.driver.bind(query, parameters)
            if bound is None:
                return False
            self.begin_work()
            loan.returned = Returned(self, query, parameters, bound)
        return True

    def intercept(self, statement: ParsedSql) -> bool:
        """Perform a statement that controls the transaction, which the server must not see. Return whether it did."""
        if not statement.control:
            return False
        loan = self.loan
        name = statement.argument
        if loan.returned and not (loan.failure or loan.has_ended):
            loan.execute_returned()
        with loan.driver.lock:
            # Nothing can be committed any more. An error would hide the one that is being handled, or leave a block
            # of the application half entered.
            if loan.failure or (statement.unwinds and loan.has_ended):
                return True
            if self._refusal(statement):
                return False
            loan.check()
            if statement.control in ("begin", "isolation"):
                loan.require_isolation(statement.argument)
                self._state.is_explicit |= statement.control == "begin"
                self._state.is_read_only |= statement.is_read_only
                loan.unfinished[self] = self.work or Work()
            elif statement.control == "savepoint":
                loan.unfinished[self] = Work(self.work or Work(), name)
            else:
                return self._leave_savepoint(name, rollback=statement.control == "rollback")
        return True

    @contextmanager
    def script(self) -> Iterator[None]:
        """The context of the statements of one string, which are one transaction even in autocommit mode."""
        self._state.is_in_script = True
        end = self.rollback
        try:
            yield
            end = self.commit
        finally:
            self._state.is_in_script = False
            if self._commits_each_statement:
                end()

    def execute_alone(self, statement: ParsedSql, execute: Callable[..., object], *arguments: Any) -> object:
        """Call `execute` for a plain statement, if no other work has executed any. Otherwise return `NOT_ALONE`.

        This is `executing` without the steps that have nothing to do in that case.
        """
        loan = self.loan
        driver = loan.driver
        with driver.lock:
            work = loan.unfinished.get(self) or Work()
            if not loan.is_alone or loan.lone_work not in (None, work) or work.parent:
                return NOT_ALONE
            if loan.returned or self._is_in_pipeline or self._must_not_write():
                return NOT_ALONE
            loan.check()
            effect = statement.effect
            if not statement.calls.isdisjoint(loan.catalog.writing_functions):
                effect = Effect.WRITE
            loan.unfinished[self] = work
            loan.lone_work = work
            if work.effect is Effect.NONE:  # otherwise it has its turn
                loan.turns.reserve(self)
                if effect:
                    loan.turns.confirm()
            try:
                with driver.handler_watch:
                    result = execute(*arguments)
                if loan.replies.is_idle(driver):
                    raise loan.fail_unrecognized(statement.summary, "COMMIT or ROLLBACK")
            except BaseException as error:
                self._note_error(work, effect, statement, error)
                raise
            loan.record(work, effect, statement.summary)
            self._state.write_count += effect is Effect.WRITE
            if self.autocommit and self._commits_each_statement:
                self._commit()
            return result

    @contextmanager
    def executing(self, statement: ParsedSql, effect: Effect = Effect.NONE) -> Iterator[None]:
        """The context of a statement that has at least `effect`."""
        loan = self.loan
        if loan.returned:
            loan.execute_returned()
        effect = max(effect, statement.effect)
        if statement.calls and not statement.calls.isdisjoint(loan.catalog.writing_functions):
            effect = Effect.WRITE
        may_lock = effect is Effect.WRITE or (statement.effect is Effect.STATE and not statement.session_settings)
        if may_lock and not loan.turns.take(self, loan.switch_to):
            raise loan.fail(
                f"a task's statement ({statement.summary}) timed out waiting for another task's transaction to end. "
                "A handler's tasks write one transaction at a time: commit before waiting for another task"
            )
        if effect is Effect.WRITE and self._must_not_write():
            effect = Effect.STATE  # only the server can tell whether COPY or CALL wrote
            loan.has_unknown_sql = True
        with loan.driver.lock:
            loan.check()
            work = loan.unfinished[self] = self.work or Work()
            loan.savepoints.switch_to(work)
            if statement.takes_session_lock:
                loan.may_hold_session_locks = True
            if statement.unlocks and loan.driver.is_postgresql:
                loan.savepoints.keep_advisory_locks()
            if statement.session_settings:
                loan.isolate_settings(work, statement.session_settings)
            loan.settings.switch(work.settings)
            loan.savepoints.prepare(work, effect)
            if is_contested := not loan.turns.reserve(self):
                loan.savepoints.renew()
            try:
                if refusal := self._refusal(statement):
                    loan.driver.send(refusal)
                settings = statement.local_settings and loan.settings.read(statement.local_settings)
                yield
                if loan.replies.is_idle(loan.driver):
                    raise loan.fail_unrecognized(statement.summary, "COMMIT or ROLLBACK")
                if statement.parts:  # COPY and named cursors cannot execute them one by one
                    raise loan.fail_unrecognized(statement.summary, "transaction control")
                work.root.dropped_at_commit += statement.dropped_at_commit
                if settings:
                    work.settings = loan.settings.adopt(settings)
            except BaseException as error:
                self._note_error(work, effect, statement, error)
                raise
            if is_contested and loan.savepoints.undo_if_written():
                raise NeedsTurn
            loan.savepoints.record(work, effect, statement.summary)
            self._state.write_count += effect is Effect.WRITE
            if self._commits_each_statement:
                self._commit()

    def _note_error(self, work: Work, effect: Effect, statement: ParsedSql, error: BaseException) -> None:
        if self.loan.driver.is_aborted_by(error):
            self._abort(work, error)
        else:  # executemany may have stopped halfway
            self.loan.savepoints.record(work, effect, statement.summary)
        if self._commits_each_statement:
            self._rollback()

    def _refusal(self, statement: ParsedSql) -> str:
        """Return SQL that raises the error with which PostgreSQL would refuse the statement, if it would."""
        if self._state.is_aborted and statement.control != "rollback":
            return _RAISE_ABORTED
        needs_block = statement.control in ("savepoint", "release", "rollback") and self.loan.driver.is_postgresql
        return _RAISE_NO_TRANSACTION if needs_block and self.autocommit and not self._state.is_explicit else ""

    def _abort(self, work: Work, error: BaseException) -> None:
        """Undo the work at once, because other views need the connection before this one rolls back."""
        loan = self.loan
        loan.note_abort(error)
        self._state.is_aborted = True
        self._state.lost_write = self._state.lost_write or work.first_write
        loan.undo(work, is_aborted=True)
        if work.parent is None:
            loan.turns.end(self)
            loan.end_transaction(work)
        loan.unfinished[self] = Work(work.parent, work.name)

    def _leave_savepoint(self, name: str, *, rollback: bool) -> bool:
        named = self.work
        while named and named.name != name:
            named = named.parent
        if named is None:
            return False  # the server reports the error
        self._release_down_to(named)
        if rollback:
            self.loan.undo(named)
            self._state.is_aborted = False
            self._state.lost_write = ""
            self.loan.unfinished[self] = Work(named.parent, name)
        else:
            self.loan.unfinished[self] = self.loan.savepoints.release(named)
        return True

    def _release_down_to(self, outer: Work) -> None:
        while (work := self.loan.unfinished[self]) is not outer:
            self.loan.unfinished[self] = self.loan.savepoints.release(work)

    def _commit(self) -> None:
        if self._state.is_aborted:  # PostgreSQL turns this commit into a rollback
            if write := self._state.lost_write:
                self.loan.fail(
                    f"the handler caught a database error without rolling back, so its commit would discard earlier "
                    f"writes ({write}): put the statement that may fail in a savepoint"
                )
            self._rollback()
        elif self._must_not_write() and self._has_written_or_locked():
            raise self.loan.fail("a read-only transaction has written or locked rows: use another transaction")
        elif is_separate.get() and self.loan.first_write(self.work):
            raise self.loan.fail(
                "a session from outside separate_transaction() was committed inside it, but belongs to the event's "
                "transaction: open a new session in the block"
            )
        else:
            self._end(self.loan.commit)

    def _must_not_write(self) -> bool:
        return self._state.is_read_only or self._is_set_read_only

    def _has_written_or_locked(self) -> bool:
        self.loan.savepoints.verify()
        return self.work is not None and any(level.effect >= Effect.ROW_LOCK for level in self.work.levels)

    def _rollback(self) -> None:
        returned = self.loan.returned
        if returned and returned.view is self and not returned.is_executing:
            self.loan.fail("the transaction of the handler's Execute was rolled back before its commit")
        if self.loan.is_closing and (write := self.loan.first_write(self.work)):
            self.loan.fail_uncommitted(write)
        if self.loan.is_own and (self._state.is_aborted or self.loan.first_write(self.work)):
            self.loan.has_rolled_back = True
        self._end(self.loan.undo)

    def _end(self, finish: Callable[[Work], None]) -> None:
        if (work := self.loan.unfinished.get(self)) is None:
            return
        if work.parent:
            self._release_down_to(work.root)
        try:
            finish(work.root)
        finally:
            del self.loan.unfinished[self]
            self.loan.turns.end(self)
            self.__dict__["_state"] = _TransactionState()
            self.loan.end_transaction(work.root)
