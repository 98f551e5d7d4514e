"""dramatiq adapter for jobs that wait. HANDLER=async selects a coroutine."""

import os
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import AsyncIO

from benchmarks.peers import completions

_IS_ASYNC = os.environ.get("HANDLER") == "async"

broker = RedisBroker(url=os.environ["REDIS_URL"])
if _IS_ASYNC:
    broker.add_middleware(AsyncIO())
dramatiq.set_broker(broker)
call = dramatiq.actor(completions.wait_async if _IS_ASYNC else completions.wait, queue_name=os.environ["NAME"])

if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        call.send(number, completions.NOTE)
