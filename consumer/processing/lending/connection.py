"""A view of the event's connection that behaves like a DB-API connection of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any, Self

import psycopg
from psycopg.pq import TransactionStatus

from consumer.processing.lending.cursor import LentCursor
from consumer.processing.lending.pipelines import ImmediatePipeline
from consumer.processing.lending.proxy import Proxy
from consumer.processing.lending.view import View
from consumer.processing.sql.text import Effect, ParsedSql

#: Driver attributes that describe the next transaction. Those of the real connection must not change.
_CHARACTERISTICS = ("autocommit", "isolation_level", "readonly", "read_only", "deferrable")
_PSYCOPG2_LEVELS = {0: "autocommit", 2: "repeatable read", 3: "serializable"}


class _AbortedInfo(Proxy):
    """The driver's ``ConnectionInfo`` for a view whose transaction is aborted."""

    transaction_status = TransactionStatus.INERROR

    def __init__(self, real: Any) -> None:
        self.__dict__["_real"] = real


class LentConnection(View):
    """The interface of the drivers' connections, on top of the view's transaction."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "isolation_level":
            self.set_isolation_level(value)
        elif name in _CHARACTERISTICS:
            given = self.__dict__  # any other attribute is the real connection's
            given[name] = value
            given["_is_set_read_only"] = bool(given.get("read_only") or given.get("readonly"))
        else:
            if name in ("row_factory", "cursor_factory"):
                self.loan.factories.setdefault(name, getattr(self._real, name))
            super().__setattr__(name, value)

    def cursor(self, *arguments: Any, **options: Any) -> LentCursor:
        is_named = bool(arguments or options.get("name") or options.get("server_side"))
        return LentCursor(self, self._real.cursor(*arguments, **options), is_named=is_named)

    def lend_cursor(self, create: Callable[[Any], psycopg.Cursor[Any]]) -> LentCursor:
        """Return a cursor of another class than the connection's; see `outbox.postgres.binding`."""
        return LentCursor(self, create(self._real), is_named=False)

    @property
    def connection(self) -> Self:
        return self

    @property
    def info(self) -> Any:
        """Reports an aborted transaction, in which libraries must add nothing to ROLLBACK TO SAVEPOINT."""
        return _AbortedInfo(self._real.info) if self._state.is_aborted else self._real.info

    @property
    def get_transaction_status(self) -> Callable[[], int]:
        """psycopg2's method. It is a property, so that it is missing with the other drivers."""
        real = self._real.get_transaction_status
        return lambda: TransactionStatus.INERROR if self._state.is_aborted else real()

    def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return self.cursor().execute(query, *arguments, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.rollback()

    @contextmanager
    def transaction(self, savepoint_name: str | None = None, force_rollback: bool = False) -> Iterator[object]:
        """psycopg's transaction block."""
        self._sync()
        name = self.work and (savepoint_name or "block")
        block = SimpleNamespace(connection=self, savepoint_name=name, force_rollback=force_rollback)
        self.execute(f"SAVEPOINT {name}" if name else "BEGIN")
        try:
            yield block
            self.raise_postponed()
        except BaseException as error:
            block.force_rollback = True
            if not (isinstance(error, psycopg.Rollback) and (error.transaction or block) is block):
                raise
        finally:
            self.__dict__["_postponed"] = None
            if not name and block.force_rollback:
                self._roll_back_block()
            elif not name:
                self.commit()
            elif self.loan.failure is None:
                if block.force_rollback:
                    self.execute(f"ROLLBACK TO {name}")
                self.execute(f"RELEASE {name}")

    def _roll_back_block(self) -> None:
        """Like a savepoint, a block states that its work may fail."""
        has_rolled_back = self.loan.has_rolled_back
        self.rollback()
        self.loan.has_rolled_back = has_rolled_back

    @property
    def pipeline(self) -> Callable[[], AbstractContextManager[ImmediatePipeline]]:
        """psycopg's method. It is a property, so that it is missing with the other drivers."""
        if not hasattr(self._real, "pipeline"):
            raise AttributeError("pipeline")
        return self._pipeline_block

    @contextmanager
    def _pipeline_block(self) -> Iterator[ImmediatePipeline]:
        self._sync()
        is_nested = self._is_in_pipeline
        self.__dict__["_is_in_pipeline"] = True
        try:
            yield ImmediatePipeline(self._sync)
        except BaseException:
            self.__dict__["_postponed"] = None
            if self._is_implicit:
                self.rollback()  # which keeps the statements unless one has failed, as the block's last sync would
            raise
        else:
            self._sync()
        finally:
            self.__dict__["_is_in_pipeline"] = is_nested

    #: A psycopg cursor holds this during `wait`. The real connection's lock would block the view's own statements.
    lock = nullcontext()

    def wait(self, *arguments: Any, **options: Any) -> Any:
        """All I/O of a psycopg cursor that was built directly on this view. Its SQL is unknown."""
        self.loan.has_unknown_sql = True
        with self.executing(ParsedSql("a cursor's statement", Effect.STATE)), self.loan.driver.handler_watch:
            return self._real.wait(*arguments, **options)

    def set_autocommit(self, value: bool) -> None:
        self.autocommit = value

    def set_isolation_level(self, level: Any) -> None:
        name = _PSYCOPG2_LEVELS.get(level, "") if type(level) is int else str(getattr(level, "name", level))
        if level is not None and self.loan.driver.is_postgresql:
            self.autocommit = name == "autocommit"
            with self.loan.driver.lock:
                self.loan.require_isolation(name)

    def set_session(
        self, isolation_level: Any = None, readonly: Any = None, deferrable: Any = None, autocommit: Any = None
    ) -> None:
        """psycopg2's method. None keeps a value."""
        autocommit = self.autocommit if autocommit is None else autocommit
        self.set_isolation_level(isolation_level)
        self.autocommit = autocommit
        if readonly is not None:
            self.readonly = readonly and str(readonly).lower() != "default"

    def set_read_only(self, value: bool) -> None:
        self.read_only = value

    def set_deferrable(self, value: bool) -> None:
        self.deferrable = value


class HandlerConnection(LentConnection):
    """The argument of a raw handler. Unlike a pool's, its rollbacks are the handler's decision."""

    def rollback(self) -> None:
        self.loan.has_rolled_back = True
        super().rollback()
