"""The engine of async handlers whose consumer has no ``database``."""

from __future__ import annotations

import asyncio
from typing import Any

import psycopg
from psycopg.adapt import AdaptersMap
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from consumer.processing.lending.adapters.own_engine import OwnDatabase
from consumer.processing.lending.greenlets import in_greenlet
from outbox.postgres.connections import read_separately
from outbox.postgres.watchdog import Watch


class OwnAsyncDatabase(OwnDatabase):
    """An async engine that connects as the consumer's own engine does."""

    def __init__(self, own: Engine) -> None:
        async def connect() -> psycopg.AsyncConnection[Any]:
            options = await asyncio.to_thread(read_separately, own, _connect_options)
            return await psycopg.AsyncConnection.connect(**options)

        # The pool has no limit, because the number of handlers that run at once has one.
        engine = create_async_engine(
            "postgresql+psycopg://", async_creator=connect, hide_parameters=True, pool_size=0, pool_use_lifo=True
        )
        super().__init__(engine.sync_engine)
        self.session_bind = AsyncEngine(self.session_bind)

    def close(self) -> None:
        if self.engine.pool.checkedin():  # type: ignore[attr-defined]  # a queue pool
            in_greenlet(self.engine.pool.dispose)


def _connect_options(cursor: Any) -> dict[str, Any]:
    """Read them from a new connection, which has found the current primary and password, and any pooler."""
    connection = cursor.connection
    return {
        **Watch(connection).parameters(),
        "prepare_threshold": connection.prepare_threshold,
        "context": AdaptersMap(connection.adapters),
    }
