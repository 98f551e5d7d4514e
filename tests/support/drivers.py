"""Connections for every supported driver."""

from __future__ import annotations

import asyncio
import json
import sqlite3
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from typing import Any

import asyncpg
import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy as sa
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

from outbox import Event, Writer
from tests.support.recording import Account, Base

#: The kinds on psycopg 3. A suffix such as ``+asyncpg`` selects another driver under SQLAlchemy.
SYNC = ["session", "scoped_session", "connection", "psycopg"]
ASYNC = ["async_session", "async_scoped_session", "async_connection", "async_psycopg"]
EVERY_KIND = [
    *SYNC, "binds", "django", "psycopg2", *(f"{kind}+psycopg2" for kind in SYNC[:3]),
    *ASYNC, "async_asyncpg", "async_asyncpg_pool", *(f"{kind}+asyncpg" for kind in [*ASYNC[:3], "async_binds"]),
]  # fmt: skip
#: The kinds that open the URL ``sqlite://``.
SQLITE = [*SYNC[:3], "binds", "django", "sqlite3", "async_session", "async_connection"]


def dialect(url: str, driver: str = "psycopg") -> str:
    return url.replace("postgresql://", f"postgresql+{driver or 'psycopg'}://")


def on_every_kind(scenario: Callable[..., Any]) -> Any:
    """Turn an async scenario(doing, url) into a test of every kind of connection."""

    @pytest.mark.parametrize("kind", EVERY_KIND)
    def test(kind: str, url: str) -> None:
        run_on(kind, url, lambda doing: scenario(doing, url))

    test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
    return test


def run_on(kind: str, url: str, scenario: Callable[[Doing], Awaitable[None]], *, autocommit: bool = False) -> None:
    options: dict[str, Any] = {}
    if autocommit:
        options = {"autocommit": True} if _is_bare(kind) else {"isolation_level": "AUTOCOMMIT"}

    async def run() -> None:
        async with opened_async(kind, url, **options) as handle:
            await scenario(Doing(kind, handle))

    if kind.startswith("async"):
        asyncio.run(run())
        return
    with opened(kind, url, **options) as handle, suppress(StopIteration):
        scenario(Doing(kind, handle)).__await__().send(None)  # without an event loop, in which Django refuses to run
        raise AssertionError("a scenario on a sync connection must not suspend")


def _is_bare(kind: str) -> bool:
    return kind.removeprefix("async_").startswith(("psycopg", "asyncpg", "django", "sqlite3"))


@contextmanager
def opened(kind: str, url: str, **options: Any) -> Iterator[Any]:
    """Open a connection for `record`, in a transaction that rolls back unless committed."""
    kind, _, driver = kind.partition("+")
    if kind == "psycopg":
        with psycopg.connect(url, **options) as connection:
            yield connection
            connection.rollback()
        return
    if kind == "psycopg2":
        with closing(psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor)) as connection:
            connection.autocommit = bool(options)
            yield connection
        return
    if kind == "sqlite3":
        with closing(sqlite3.connect(":memory:", isolation_level=None if options else "DEFERRED")) as connection:
            yield connection
        return
    if kind == "django":
        backend, given = ("sqlite3", {}) if url == "sqlite://" else ("postgresql", conninfo_to_dict(url))
        with django_connection(backend, given.pop("dbname", ":memory:"), given) as connection:
            if not options:
                _atomic().__enter__()
            yield connection
        return
    engine = sa.create_engine(dialect(url, driver), poolclass=NullPool, **options)
    if kind == "connection":
        with engine.connect() as connection:
            yield connection
    elif kind == "scoped_session":
        scoped = scoped_session(sessionmaker(engine))
        yield scoped
        scoped.remove()
    else:
        with Session(binds={Base: engine}) if kind == "binds" else Session(engine) as session:
            yield session


@contextmanager
def django_connection(backend: str, name: object, options: dict[str, Any]) -> Iterator[Any]:
    """Provide Django's alias ``own``. The settings are unloaded afterwards, or later consumers would use them."""
    from django.conf import settings
    from django.db import connections
    from django.db.utils import ConnectionHandler
    from django.utils.functional import empty

    settings.configure()
    database = {"ENGINE": f"django.db.backends.{backend}", "NAME": name, "OPTIONS": options}
    connections["own"] = connection = ConnectionHandler({"default": {}, "own": database})["own"]
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Accessing the database during app initialization")
            yield connection
    finally:
        connection.close()
        del connections["own"]
        settings._wrapped = empty


def _atomic() -> Any:
    from django.db import transaction

    return transaction.atomic(using="own")


@asynccontextmanager
async def opened_async(kind: str, url: str, **options: Any) -> AsyncIterator[Any]:
    kind, _, driver = kind.partition("+")
    if kind == "async_psycopg":
        async with await psycopg.AsyncConnection.connect(url, **options) as connection:
            yield connection
            await connection.rollback()
        return
    if kind.startswith("async_asyncpg"):
        async with _asyncpg_connection(url, pooled=kind.endswith("pool")) as connection:
            if not options:
                await connection.execute("BEGIN")
            yield connection
            await connection.execute("ROLLBACK")
        return
    url = dialect(url, driver).replace("sqlite://", "sqlite+aiosqlite://")
    engine = create_async_engine(url, poolclass=NullPool, **options)
    if kind == "async_connection":
        async with engine.connect() as connection:
            yield connection
    elif kind == "async_scoped_session":
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        yield scoped
        await scoped.remove()
    else:
        async with AsyncSession(binds={Base: engine}) if kind == "async_binds" else AsyncSession(engine) as session:
            yield session
    await engine.dispose()


@asynccontextmanager
async def _asyncpg_connection(url: str, *, pooled: bool) -> AsyncIterator[Any]:
    """The pooled connection has the JSON codec that applications commonly register."""
    if pooled:
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection:
            await connection.set_type_codec("jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")
            yield connection
        return
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


class Doing:
    """A common interface for sync and async connections."""

    def __init__(self, kind: str, handle: Any) -> None:
        self.kind, self.handle, self.is_async = kind, handle, kind.startswith("async")

    async def execute(self, statement: str) -> Any:
        if self.kind in ("psycopg2", "django"):
            return self.handle.cursor().execute(statement)
        if "binds" in self.kind:
            return await self._settled(self.handle.execute(sa.text(statement), bind_arguments={"mapper": Account}))
        return await self._settled(self.handle.execute(statement if _is_bare(self.kind) else sa.text(statement)))

    async def record(self, *events: Event, writer: Writer | None = None) -> None:
        chosen = writer or Writer()
        if self.is_async:
            await chosen.record_async(self.handle, *events)
        else:
            chosen.record(self.handle, *events)

    async def commit(self) -> None:
        await self._end("commit")

    async def rollback(self) -> None:
        await self._end("rollback")

    async def _end(self, how: str) -> None:
        """End the transaction. The next statement is in a new one."""
        if self.kind == "django":
            self.handle.set_rollback(how == "rollback")
            _atomic().__exit__(None, None, None)
            _atomic().__enter__()
        elif self.kind.startswith("async_asyncpg"):
            await self.handle.execute(f"{how}; BEGIN")
        else:
            await self._settled(getattr(self.handle, how)())

    @asynccontextmanager
    async def savepoint(self) -> AsyncIterator[None]:
        if self.kind in ("psycopg2", "async_asyncpg", "async_asyncpg_pool", "sqlite3"):
            if self.kind == "sqlite3" and not self.handle.in_transaction:
                await self.execute("BEGIN")
            await self.execute("SAVEPOINT own")
            try:
                yield
            except Exception:
                await self.execute("ROLLBACK TO own")
                raise
            finally:
                await self.execute("RELEASE own")
            return
        if self.kind == "django":
            nested = _atomic()
        else:
            nested = self.handle.transaction() if _is_bare(self.kind) else self.handle.begin_nested()
        if self.is_async:
            async with nested:
                yield
        else:
            with nested:
                yield

    @staticmethod
    async def _settled(value: Any) -> Any:
        return await value if hasattr(value, "__await__") else value
