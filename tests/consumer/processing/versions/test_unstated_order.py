"""An event with a version waits until its handler states an order."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from consumer import Consumer, Order
from consumer.ledger import Ledger
from consumer.testing import Rehearsal
from outbox import Event
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.read.ledger import stored_consumers
from tests.consumer.processing.versions.catalog import NEXT, SHARED, change
from tests.consumer.processing.versions.test_missing_versions import run_until
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC


@pytest.mark.core
@pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])
def test_only_events_with_a_version_are_parked_and_never_time_out(catalog, caplog, batch):
    catalog.deploy({}, batch=batch)
    first = change(1)
    assert catalog.processor.process([first, change(None), change(2, key=None)]) == ["parked", "applied", "parked"]
    assert catalog.deliver(first) == ["duplicate"]
    assert catalog.database.all("SELECT DISTINCT reason, next_attempt_at, give_up_at FROM message_failures") == [
        ("no_order", None, None)
    ]
    [record] = caplog.records
    assert (record.action, "order=Order.ANY" in record.getMessage()) == ("no_order", True)


def test_status_fails_and_names_the_remedy(catalog):
    catalog.deploy({})
    catalog.deliver(change(1))
    catalog.sql("UPDATE message_failures SET first_failed_at = now() - interval '30 days'")
    [problem] = consumer_problems(stored_consumers(catalog.database.connection, "public")["ledger"])
    assert (problem.level, problem.code) == ("error", "events-parked")
    assert "order=Order.ANY" in problem.do


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "expected"), [({"order": Order.ANY}, [1, 3, 2]), (SHARED, [1, 2, 3]), (NEXT, [1, 2, 3])], ids=str
)
def test_parked_events_run_after_the_deployment(catalog, start, options, expected):
    catalog.deploy({})
    first, second, third = change(1), change(2, "deleted"), change(3)
    catalog.deliver(first, third, second)
    catalog.deploy(options)
    run_until(start(catalog.consumer, MemoryTransport()), lambda: not catalog.database.waiting)
    assert catalog.applied == expected
    assert catalog.database.dead == []


@pytest.mark.long
def test_key_order_runs_them_in_the_order_of_the_stream_and_before_new_events(catalog, start):
    catalog.deploy({})
    history = [change(8), change(9, "deleted"), change(1)]  # the key was created again
    catalog.deliver(*reversed(history))
    catalog.deploy({"order": Order.KEY})
    transport = MemoryTransport()
    transport.add(TOPIC, change(2).fields)
    run_until(start(catalog.consumer, transport), lambda: len(catalog.applied) == 4)
    assert catalog.applied == [8, 9, 1, 2]


def test_release_waits_for_that_of_another_worker_which_may_still_roll_back(catalog):
    """Otherwise the worker would read new events before the parked ones are in their key's backlog."""
    catalog.deploy({})
    catalog.deliver(change(1))
    database = catalog.database
    release = Ledger("ledger").unstated_order.release
    types = [(TOPIC, "updated")]
    is_waiting = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND %s = ANY (pg_blocking_pids(pid)))"
    with (
        psycopg.connect(database.url) as first,
        psycopg.connect(database.url, autocommit=True) as second,
        ThreadPoolExecutor() as pool,
    ):
        release(first, types, types)
        released = pool.submit(release, second, types, types)
        eventually(lambda: released.done() or database.one(is_waiting, first.info.backend_pid))
        first.rollback()
        released.result()
    assert database.one("SELECT count(*) FROM consumer_key_backlog") == 1


@pytest.mark.long
def test_worker_releases_only_the_types_that_no_longer_need_an_order(catalog, start):
    catalog.deploy({})
    catalog.deliver(change(1), change(2, "deleted"))
    untouched = "SELECT xmin::text FROM message_failures WHERE version = 1"
    before = catalog.database.one(untouched)
    catalog.deploy({}, types=["updated"])
    catalog.consumer.ignore("deleted")
    run_until(start(catalog.consumer, MemoryTransport()), lambda: catalog.database.waiting == {"no_order": 1})
    assert catalog.database.one(untouched) == before


def test_retry_is_parked_and_is_not_woken_for_its_place_in_a_backlog(catalog):
    catalog.deploy({"order": Order.KEY})
    catalog.fail_once(change(1))
    catalog.deploy({})
    assert catalog.run_due() == ["parked"]
    assert not Ledger("ledger").key_backlog.sweep(catalog.database.connection)


def test_catch_all_handler_and_ignored_types_need_no_order(catalog):
    catalog.deploy({}, types=["*"])
    catalog.consumer.ignore("deleted")
    assert catalog.deliver(change(1), change(2, "deleted")) == ["applied", "ignored"]


def test_job_needs_no_order():
    consumer = Consumer("mailer", queues=["mail"])
    consumer.job("send")(lambda job: None)
    job = Event(topic="queue/mail", type="send", key="a", version=1, payload={})
    assert Rehearsal(consumer).deliver(job).outcomes == {"applied": 1}


def test_rehearsal_raises():
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("updated")(lambda event: None)
    with pytest.raises(AssertionError, match=r"no_order.*order=Order\.ANY"):
        Rehearsal(consumer).deliver(Event(topic=TOPIC, type="updated", key="lamp", version=1, payload={}))
