"""PgQueuer adapter, with one asyncpg connection for the manager and a pool for jobs."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.models import Job
from pgqueuer.queries import Queries

from benchmarks.workload import service_async, wallet
from benchmarks.workload.cli import SAME_HANDLER

_CREDIT = wallet.CREDIT % ("$1", "$2")


@asynccontextmanager
async def worker() -> AsyncIterator[PgQueuer]:
    """Create the queue for ``pgq run``."""
    queue = PgQueuer(AsyncpgDriver(await asyncpg.connect(os.environ["DATABASE_URL"])))
    async with asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=8, max_size=8) as pool:

        @queue.entrypoint("credit")
        async def credit(job: Job) -> None:
            wallet_id, amount, _ = json.loads(job.payload or b"")
            if SAME_HANDLER:
                await service_async.credit(wallet_id, amount)
            else:
                await pool.execute(_CREDIT, amount, wallet_id)

        yield queue


async def _enqueue(count: int) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(os.environ["DATABASE_URL"])))
    if not await queries.schema_is_installed():
        await queries.install()
        await queries.optimize_autovacuum()
    jobs = [json.dumps(arguments).encode() for arguments in wallet.jobs(count)]
    for start in range(0, count, 1000):
        batch = jobs[start : start + 1000]
        await queries.enqueue(["credit"] * len(batch), batch, [0] * len(batch))


if __name__ == "__main__":
    asyncio.run(_enqueue(int(sys.argv[1])))
