"""RQ adapter."""

import os
import sys

from redis import Redis
from rq import Queue

from benchmarks.workload.wallet import credit, jobs

if __name__ == "__main__":
    queue = Queue("jobs", connection=Redis.from_url(os.environ["REDIS_URL"]))
    prepared = [Queue.prepare_data(credit, arguments) for arguments in jobs(int(sys.argv[1]))]
    for start in range(0, len(prepared), 500):
        queue.enqueue_many(prepared[start : start + 500])
