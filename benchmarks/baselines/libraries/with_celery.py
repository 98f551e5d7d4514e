"""Celery adapter. Results are unused, so there is no result backend."""

import os
import sys

from celery import Celery

from benchmarks.workload import service, wallet
from benchmarks.workload.cli import SAME_HANDLER

app = Celery("jobs", broker=os.environ["REDIS_URL"])
app.conf.task_acks_late = True
credit = app.task(ignore_result=True, name="credit")(service.credit_job if SAME_HANDLER else wallet.credit)

if __name__ == "__main__":
    with app.producer_pool.acquire(block=True) as producer:
        for arguments in wallet.jobs(int(sys.argv[1])):
            credit.apply_async(arguments, producer=producer)
