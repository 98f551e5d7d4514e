"""taskiq adapter for jobs that wait, using the Redis broker that supports acknowledgements."""

import asyncio
import os
import sys

from taskiq_redis import RedisStreamBroker

from benchmarks.peers import completions

broker = RedisStreamBroker(os.environ["REDIS_URL"], queue_name=os.environ["NAME"], consumer_id="0")


@broker.task(task_name="call")
async def call(number: int, note: str) -> None:
    await completions.wait_async(number, note)


async def _enqueue(count: int) -> None:
    await broker.startup()
    for number in range(count):
        await call.kiq(number, completions.NOTE)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(_enqueue(int(sys.argv[1])))
