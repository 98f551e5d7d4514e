"""Handler statistics name each Django task, although one catch-all handler runs them."""

from contextlib import closing

import pytest

from outbox.transport import Router
from tests.support.waiting import eventually

TASKS = """
@task
def succeeds(): ...

@task
def fails():
    raise KeyError
"""


@pytest.mark.long
@pytest.mark.parametrize("transaction", [pytest.param(True, marks=pytest.mark.extended), False])
def test_calls_are_counted_by_task(project, redis_url, prefix, transaction):
    project.configure(f"TASKS['default']['OPTIONS']['TRANSACTION'] = {transaction}")
    project.configure("import consumer.worker.running.listing as listing; listing.IDLE_REPORT_SECONDS = 0")
    project.module("work", TASKS)
    project.manage("migrate")
    project.start("outbox_worker")
    project.shell("from shop.work import *; succeeds.enqueue(); fails.enqueue()")

    def reported():
        return {
            (each.type, each.calls, each.failed_calls) for worker in router.workers.read() for each in worker.handlers
        }

    with closing(Router.from_url(redis_url, prefix=prefix)) as router:
        eventually(lambda: reported() >= {("shop.work.succeeds", 1, 0), ("shop.work.fails", 3, 3)})
