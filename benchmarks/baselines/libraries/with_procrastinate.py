"""Procrastinate adapter. Jobs are coroutines and use a connection pool separate from the library's."""

import asyncio
import os
import sys

from procrastinate import App, PsycopgConnector
from psycopg_pool import AsyncConnectionPool

from benchmarks.workload import service_async, wallet
from benchmarks.workload.cli import SAME_HANDLER

app = App(connector=PsycopgConnector(conninfo=os.environ["DATABASE_URL"], min_size=8, max_size=8))
pool = AsyncConnectionPool(os.environ["DATABASE_URL"], min_size=8, max_size=8, kwargs={"autocommit": True}, open=False)


@app.task(name="credit")
async def credit(wallet_id: str, amount_halala: int, note: str) -> None:
    if SAME_HANDLER:
        await service_async.credit(wallet_id, amount_halala)
        return
    await pool.open()  # no effect if already open
    async with pool.connection() as connection:
        await connection.execute(wallet.CREDIT, (amount_halala, wallet_id))


async def _enqueue(count: int) -> None:
    async with app.open_async():
        if not await app.check_connection_async():
            await app.schema_manager.apply_schema_async()
        jobs = [dict(zip(("wallet_id", "amount_halala", "note"), job, strict=True)) for job in wallet.jobs(count)]
        for start in range(0, count, 1000):
            await credit.batch_defer_async(*jobs[start : start + 1000])


if __name__ == "__main__":
    asyncio.run(_enqueue(int(sys.argv[1])))
