"""dramatiq adapter."""

import os
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benchmarks.workload import service, wallet
from benchmarks.workload.cli import SAME_HANDLER

dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))
credit = dramatiq.actor(service.credit_job if SAME_HANDLER else wallet.credit)

if __name__ == "__main__":
    for arguments in wallet.jobs(int(sys.argv[1])):
        credit.send(*arguments)
