"""RQ adapter."""

import os
import sys

from redis import Redis
from rq import Queue

from benchmarks.workload import service, wallet
from benchmarks.workload.cli import SAME_HANDLER

if __name__ == "__main__":
    queue = Queue("jobs", connection=Redis.from_url(os.environ["REDIS_URL"]))
    credit = service.credit_job if SAME_HANDLER else wallet.credit
    prepared = [Queue.prepare_data(credit, arguments) for arguments in wallet.jobs(int(sys.argv[1]))]
    for start in range(0, len(prepared), 500):
        queue.enqueue_many(prepared[start : start + 500])
