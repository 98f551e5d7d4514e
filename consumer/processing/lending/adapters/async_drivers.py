"""An async driver's own connection, which applications use for COPY.

Its statements cannot be observed, so taking it counts as a write.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import sqlalchemy

from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.pipelines import ImmediatePipeline
from consumer.processing.lending.proxy import Proxy
from consumer.processing.lending.savepoints import Work
from consumer.processing.sql.text import Effect


def driver_connection(view: LentConnection, *, is_used: bool = False) -> Any:
    loan = view.loan
    native = loan.driver.native
    loan.check()
    is_psycopg = isinstance(native, psycopg.AsyncConnection)
    work = view.work or Work()
    is_idle = not is_used and (view.work is None or work.is_idle)
    loan.savepoints.is_bypassed = True
    loan.savepoints.record(work, Effect.WRITE, "the driver connection was used")
    work.is_idle = is_idle
    if view.work or (is_psycopg and not view.autocommit):
        loan.unfinished[view] = work
    else:  # asyncpg commits each statement outside a transaction
        work.is_open = False
        work.savepoint = None
    return _AsyncPsycopg(view) if is_psycopg else native


class _AsyncPsycopg(Proxy):
    """Ends the view's transaction instead of the event's."""

    _view: LentConnection

    def __init__(self, view: LentConnection) -> None:
        vars(self).update(_real=view.loan.driver.native, _view=view)

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        driver_connection(self._view, is_used=True)  # begins a transaction after a commit
        return self._real.cursor(*arguments, **options)

    async def execute(self, *arguments: Any, **options: Any) -> Any:
        return await self.cursor().execute(*arguments, **options)

    @asynccontextmanager
    async def transaction(self, *arguments: Any, **options: Any) -> AsyncIterator[object]:
        """psycopg uses a savepoint, since the event's transaction is open. An outermost block must also commit."""
        is_outermost = self._view.work is None or self._view.work.is_idle
        driver_connection(self._view, is_used=True)
        try:
            async with self._real.transaction(*arguments, **options) as block:
                yield block
        finally:
            if is_outermost:
                await self.commit()

    @asynccontextmanager
    async def pipeline(self) -> AsyncIterator[ImmediatePipeline]:
        async def sync() -> None:
            """Nothing is pending."""

        yield ImmediatePipeline(sync)

    async def commit(self) -> None:
        await sqlalchemy.util.greenlet_spawn(self._end, self._view.commit)

    async def rollback(self) -> None:
        await sqlalchemy.util.greenlet_spawn(self._end, self._view.rollback)

    def _end(self, end: Callable[[], None]) -> None:
        end()
        self._view.loan.prepare_for_driver()
