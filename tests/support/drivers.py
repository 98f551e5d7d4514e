"""Connections for every supported driver."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import psycopg
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

from outbox import Event, Writer

SYNC = ["session", "scoped_session", "connection", "psycopg"]
ASYNC = ["async_session", "async_scoped_session", "async_connection", "async_psycopg"]


def dialect(url: str) -> str:
    return url.replace("postgresql://", "postgresql+psycopg://")


@contextmanager
def opened(kind: str, url: str, **options: Any) -> Iterator[Any]:
    """Open a connection for `record`, in a transaction that rolls back unless committed."""
    if kind == "psycopg":
        with psycopg.connect(url, **options) as connection:
            yield connection
            connection.rollback()
        return
    engine = sa.create_engine(dialect(url), poolclass=NullPool, **options)
    if kind == "connection":
        with engine.connect() as connection:
            yield connection
    elif kind == "session":
        with Session(engine) as session:
            yield session
    else:
        scoped = scoped_session(sessionmaker(engine))
        yield scoped
        scoped.remove()


@asynccontextmanager
async def opened_async(kind: str, url: str, **options: Any) -> AsyncIterator[Any]:
    if kind == "async_psycopg":
        async with await psycopg.AsyncConnection.connect(url, **options) as connection:
            yield connection
            await connection.rollback()
        return
    engine = create_async_engine(dialect(url), poolclass=NullPool, **options)
    if kind == "async_connection":
        async with engine.connect() as connection:
            yield connection
    elif kind == "async_session":
        async with AsyncSession(engine) as session:
            yield session
    else:
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        yield scoped
        await scoped.remove()
    await engine.dispose()


class Doing:
    """A common interface for sync and async connections."""

    def __init__(self, kind: str, handle: Any) -> None:
        self.kind, self.handle, self.is_async = kind, handle, kind.startswith("async")

    async def execute(self, statement: str) -> Any:
        text: Any = statement if "psycopg" in self.kind else sa.text(statement)
        return await self._settled(self.handle.execute(text))

    async def record(self, *events: Event, writer: Writer | None = None) -> None:
        chosen = writer or Writer()
        if self.is_async:
            await chosen.record_async(self.handle, *events)
        else:
            chosen.record(self.handle, *events)

    async def commit(self) -> None:
        await self._settled(self.handle.commit())

    async def rollback(self) -> None:
        await self._settled(self.handle.rollback())

    @asynccontextmanager
    async def savepoint(self) -> AsyncIterator[None]:
        nested = self.handle.transaction() if "psycopg" in self.kind else self.handle.begin_nested()
        if self.is_async:
            async with nested:
                yield
        else:
            with nested:
                yield

    @staticmethod
    async def _settled(value: Any) -> Any:
        return await value if hasattr(value, "__await__") else value
