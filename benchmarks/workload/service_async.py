"""The shared handler that uses a SQLAlchemy AsyncSession on asyncpg."""

from __future__ import annotations

import asyncio

import uvloop
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from benchmarks.workload import cli, service

if cli.SAME_HANDLER:  # some libraries choose uvloop themselves, so all get it
    asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

_engine = create_async_engine(
    service.URL.set(drivername="postgresql+asyncpg"), pool_size=service.POOL_SIZE, max_overflow=0
)
SessionLocal = async_sessionmaker(_engine)


async def credit(wallet_id: str | None, amount: int) -> None:
    async with SessionLocal.begin() as session:
        await session.execute(service.CREDIT, {"amount": amount, "id": wallet_id})
