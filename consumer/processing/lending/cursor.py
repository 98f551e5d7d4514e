"""The cursor of a view, which reads each statement before the server does."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Self

import psycopg

from consumer.processing.lending.proxy import Proxy
from consumer.processing.lending.view import NOT_ALONE, NeedsTurn, View
from consumer.processing.sql.text import Effect, ParsedSql, parse, parse_call, text_of, with_parameters

#: A view performs or refuses these commands itself, so the server must never report one for the handler's SQL.
_CONTROL_TAGS = frozenset(
    {"BEGIN", "START TRANSACTION", "SAVEPOINT", "RELEASE", "ROLLBACK", "COMMIT", "PREPARE TRANSACTION"}
)
#: After these commands, psycopg drops every prepared statement of the connection.
_DEALLOCATING_TAGS = ("DROP ", "ALTER ")
#: Methods with which a named cursor continues its query on the server, where it may write or lock rows.
_FETCHING_METHODS = ("fetchone", "fetchmany", "fetchall", "scroll")


class LentCursor(Proxy):
    """A cursor that reports its statements to its `View`."""

    connection: View
    _effect: Effect

    def __init__(self, connection: View, real: Any, *, is_named: bool) -> None:
        # A rollback would close a named cursor.
        effect = Effect.STATE if is_named else Effect.NONE
        self.__dict__.update(_real=real, connection=connection, _effect=effect)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._real, name)
        if name in _FETCHING_METHODS:
            self.connection.raise_postponed()
        if self._effect and name in _FETCHING_METHODS:
            return partial(self._fetch, value)
        if name == "callproc":
            return self._callproc
        if name == "copy_from":
            return partial(self._run, ParsedSql(name), value)
        return value

    # SQLAlchemy and Django use these for every statement, and `__getattr__` is slow.

    @property
    def description(self) -> Any:
        return self._real.description

    @property
    def rowcount(self) -> Any:
        return self._real.rowcount

    def close(self) -> Any:
        return self._real.close()

    def __iter__(self) -> Iterator[Any]:
        self.connection.raise_postponed()
        if not self._effect:
            yield from self._real
            return
        while rows := self.fetchmany(getattr(self._real, "itersize", 1)):
            yield from rows

    def __next__(self) -> Any:
        self.connection.raise_postponed()
        return self._fetch(next, self._real) if self._effect else next(self._real)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._real.close()

    def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        view = self.connection
        if view.loan.may_hold_back and len(arguments) == 1 and not options and view.hold_back(query, arguments[0]):
            return self
        statement = self._parse(query, *arguments[:1])
        if view.loan.is_alone and statement.is_plain and not self._effect:
            result = view.execute_alone(statement, self._execute_checked, statement, query, arguments, options)
            if result is not NOT_ALONE:
                return self if self._real == result else result  # see `_run`
        if statement.parts and self._accepts_scripts:
            return self._execute_script(statement, query, *arguments, **options)
        return self._run(statement, self._execute_checked, statement, query, arguments, options)

    def executemany(self, query: Any, *arguments: Any, **options: Any) -> Any:
        statement = self._parse(query)
        if statement.parts and self._accepts_scripts and not options:
            for parameters in arguments[0]:
                self.execute(query, parameters)
            return None
        if statement.effect is Effect.NONE:  # wait for a turn first, because an iterator cannot be repeated
            statement = replace(statement, effect=Effect.STATE)
        return self._run(statement, self._real.executemany, query, *arguments, **options)

    def copy_expert(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return self._run(self._parse(query), self._real.copy_expert, query, *arguments, **options)

    @contextmanager
    def copy(self, query: Any, *arguments: Any, **options: Any) -> Iterator[Any]:
        loan = self.connection.loan
        with ExitStack() as block:
            block.enter_context(self.connection.executing(self._parse(query)))
            copy = block.enter_context(self._real.copy(query, *arguments, **options))
            loan.open_copy = block
            block.callback(setattr, loan, "open_copy", None)
            yield copy

    def stream(self, query: Any, *arguments: Any, **options: Any) -> Iterator[Any]:
        # Read at once, because the caller's loop may need the connection.
        yield from self._repeatable(self._parse(query), lambda: self._read_stream(query, *arguments, **options))

    def _read_stream(self, query: Any, /, *arguments: Any, **options: Any) -> list[Any]:
        watch = self.connection.loan.driver.handler_watch
        may_prepare = watch.may_prepare
        watch.may_prepare = False  # psycopg does not prepare a stream, and calls the row factory while it reads one
        try:
            return list(self._real.stream(query, *arguments, **options))
        finally:
            watch.may_prepare = may_prepare

    def _callproc(self, procname: Any, *arguments: Any, **options: Any) -> Any:
        loan = self.connection.loan
        statement = parse_call(str(procname))
        if loan.observe:
            loan.observe(loan, statement)
        return self._run(statement, self._real.callproc, procname, *arguments, **options)

    def _parse(self, query: Any, parameters: Any = None) -> ParsedSql:
        loan = self.connection.loan
        text = query if type(query) is str else text_of(query, self._real)
        backslash_escapes = "\\" in text and loan.replies.has_backslash_escapes(loan.driver)
        statement = parse(text, parameters, backslash_escapes=backslash_escapes)
        if statement.ends_transaction:
            loan.refuse_ending(statement.ends_transaction)
        if loan.observe:
            loan.observe(loan, statement)
        return statement

    @property
    def _accepts_scripts(self) -> bool:
        return self.connection.loan.replies.accepts_scripts and not self._effect

    def _execute_script(self, script: ParsedSql, query: Any, params: Any = None, **options: Any) -> Any:
        """Execute the statements of a string one by one, so that the view can perform its transaction control."""
        loan = self.connection.loan
        parameters = options.pop("vars", params)  # psycopg2's keyword
        parts = with_parameters(script.parts, parameters)
        if parts is None:  # the driver reports the error
            return self._run(script, self._real.execute, query, parameters, **options)
        if loan.failure and script.unwinds and script.effect is Effect.NONE:
            return self  # an error would hide the one that is being handled
        results = []
        with self.connection.script():
            for text, values in parts:
                if self.connection.intercept(self._parse(text)):
                    results += loan.replies.results(loan.driver, None)
                    continue
                part = text.encode(errors="surrogateescape") if isinstance(query, bytes) else text
                self.execute(part, values, **options)
                results += loan.replies.results(loan.driver, self._real)
        loan.replies.set_results(self._real, results)
        return self

    def _execute_checked(self, statement: ParsedSql, query: Any, arguments: Any, options: Any) -> Any:
        """Execute SQL that was read as having no transaction control, and check that the server agrees."""
        loan = self.connection.loan
        result = self._real.execute(query, *arguments, **options)
        for tag in loan.replies.tags(loan.driver, self._real, query):
            if tag in _CONTROL_TAGS:
                raise loan.fail_unrecognized(statement.summary, str(tag))
            if tag and tag.startswith(_DEALLOCATING_TAGS):
                loan.driver.forget_prepared()
        return result

    def _run(self, statement: ParsedSql, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if self.connection.intercept(statement):
            return self
        result = self._repeatable(statement, partial(method, *arguments, **options))
        return self if self._real == result else result  # a proxy returns the cursor inside it, which it equals

    def _fetch(self, method: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        try:
            with self.connection.executing(ParsedSql("fetch", Effect.NONE)):
                return method(*arguments, **options)
        except NeedsTurn:  # a rollback does not move the cursor back
            raise self.connection.loan.fail(
                "a streamed query wrote or locked rows while another task's transaction was open: commit that first"
            ) from None

    def _repeatable(self, statement: ParsedSql, execute: Callable[[], Any]) -> Any:
        try:
            with self.connection.executing(statement, self._effect), self.connection.loan.driver.handler_watch:
                return execute()
        except psycopg.Error as error:
            if not self.connection.postpone(error):
                raise
            return self
        except NeedsTurn:
            pass
        return self._repeatable(replace(statement, effect=Effect.WRITE), execute)
