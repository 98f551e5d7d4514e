"""Workers of two releases share a consumer, and only the newer one can read some payloads."""

import json
from contextlib import closing

import pytest

from outbox import Job
from outbox.transport import Router
from tests.support.consumer_harness import KEY, fields
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

EVENTS = """
import enum, os
import pydantic, sqlalchemy
from consumer import Consumer, Envelope, Order

Status = enum.Enum("Status", {name: name for name in os.environ["STATUSES"].split()})

class Change(pydantic.BaseModel):
    n: int
    status: Status

options = {}
if os.environ["JOINED"]:
    options["database"] = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://", 1))
wallet = Consumer("ledger", topics=["accounts"], **options)

@wallet.on("credited", order=Order.KEY)
def change(event: Envelope[Change], session):
    statement = sqlalchemy.text("INSERT INTO public.effects VALUES (:id, :n)")
    session.execute(statement, {"id": event.id, "n": event.payload.n})
"""
TASKS = """
import os
from consumer import Consumer

wallet = Consumer("ledger", queues=["accounts"])

if os.environ.get("NEW"):
    @wallet.task
    def notify(user: int, channel: str = "mail"):
        open("notified", "a").write(channel)
else:
    @wallet.task
    def notify(user: int): ...
"""


def _listed(site):
    with closing(Router.from_url(site.redis_url)) as router:
        return router.workers.read()


@pytest.mark.parametrize(("joined", "concurrency"), [("1", "1"), ("", "4")], ids=["database", "concurrent"])
def test_new_enum_value(site, joined, concurrency):
    def add(n, status, key="A"):
        site.redis.xadd(KEY, fields(n) | {b"subject": key, b"data": json.dumps({"n": n, "status": status})})

    site.hand_out(EVENTS)
    options = {"JOINED": joined, "CONSUMER_CONCURRENCY": concurrency, "CONSUMER_CLAIM_SECONDS": "60"}
    site.consumer(STATUSES="paid", **options)
    add(0, "paid")
    eventually(lambda: site.state()[0] == 1)  # the old worker owns the only lane
    site.consumer(STATUSES="paid refunded", **options)
    eventually(lambda: len(_listed(site)) == 2)
    for n in range(1, 7):
        add(n, "refunded" if n % 2 else "paid")
    add(7, "lost", key="B")
    eventually(lambda: site.state()[0] == 7 and site.dead() == 1 and site.waiting() == 0, 120, poll_seconds=0.2)
    assert site.polling.rows("SELECT amount FROM public.effects ORDER BY xmin::text::bigint") == [
        (n,) for n in range(7)
    ]
    assert site.polling.rows("SELECT key, reason FROM public.dead_letters") == [("B", "payload")]
    assert "cannot read a payload" in site.output()


@pytest.mark.parametrize("site", ["queue"], indirect=True)
def test_new_task_argument(site):
    site.hand_out(TASKS)
    site.consumer()
    site.consumer(NEW="1")
    eventually(lambda: len(_listed(site)) == 2)
    added = []

    def old_worker_has_taken_one():
        added.append(Job(queue="accounts", type="notify", payload={"user": 1, "channel": "x"}))
        site.lists.enqueue(added[-1:])
        return "cannot read a payload" in site.output()

    eventually(old_worker_has_taken_one, poll_seconds=0.1)
    eventually(lambda: site.statuses() == {"completed": len(added)}, 120, poll_seconds=0.2)
    assert (site.folder / "notified").read_text() == "x" * len(added)
    assert site.dead() == 0
