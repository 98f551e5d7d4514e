"""`consumer reconcile` compares a topic only with an outbox that publishes it.

The consumer's database, `None`, has an outbox of its own. The databases "eu" and "us" are other services.
"""

from contextlib import ExitStack
from datetime import timedelta

import psycopg
import pytest
import redis

from consumer import Consumer, Order
from consumer.ledger.schedules import Schedules
from outbox import Event, Job, jobs, record
from outbox.relay import Relay
from outbox.transport import replay_stream
from tests.support import loop_clock
from tests.support.shared_topics import SharedTopics

pytestmark = pytest.mark.long


class Teams(SharedTopics):
    def start_unnamed(self, *databases, **options):
        for database in databases:
            self._start(Relay(self.settings(database, **options).model_copy(update={"name": None})))

    def stop(self):
        while self._running:
            self._running.pop().close()

    def deliver(self, database, topic, key=None):
        ids = self.record(database, Event(topic=topic, type="changed", key=key, payload={}))
        self.await_applied(ids)
        return ids

    def await_applied(self, ids):
        self.run(lambda: self.sql(None, "SELECT FROM processed_messages WHERE event_id = ANY (%s::uuid[])", ids))

    def flush(self):
        with redis.Redis.from_url(self.redis_url) as client:
            client.delete(*client.keys(f"{self.prefix}*"))

    def empty(self, database, *tables):
        for table in ("outbox", "outbox_stream", "outbox_batch", *tables):
            self.sql(database, f"DELETE FROM {table}")  # noqa: S608 - constant names

    def report(self, database, *options, code=0, **environment):
        return self.json(*COMMAND, *options, code=code, OUTBOX_DATABASE_URL=self.urls[database], **environment)

    def refusal(self, *options, **environment):
        result = self.command(*COMMAND, *options, code=1, **environment)
        assert not result.stdout
        return str(result.exception)


COMMAND = ("reconcile", "app:app")


@pytest.fixture
def teams(migrated_databases, redis_url, prefix):
    with ExitStack() as stack:
        yield Teams(migrated_databases, redis_url, stack, prefix)


@pytest.fixture
def define(monkeypatch):
    """Define the consumer that the command loads."""
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)

    def define(*topics, queues=()):
        consumer = Consumer("billing", topics=topics, queues=queues, start=None if queues else "earliest")
        (consumer.job if queues else consumer.on)("changed")(lambda event, session: None)
        monkeypatch.setattr("consumer.cli.recovery.load_or_report", lambda _: consumer)
        return consumer

    return define


@pytest.fixture
def no_redis(tmp_path):
    return {"REDIS_URL": f"unix://{tmp_path}/absent"}


@pytest.mark.parametrize("state", ["intact", "flushed", "unavailable"])
def test_own_outbox_is_refused_for_another_services_topic(teams, define, no_redis, state):
    teams.start_unnamed(None, "eu")
    teams.start_worker(define("orders"))
    teams.record(None, Event(topic="invoices", type="issued", payload={}))
    teams.deliver("eu", "orders")
    teams.stop()
    unpublished = teams.record("eu", Event(topic="orders", type="changed", payload={}))
    if state == "flushed":
        teams.flush()
    environment = no_redis if state == "unavailable" else {}
    for options in ((), ("--repair",), ("--json",), (f"--other-outbox={teams.urls['eu']}",)):
        refusal = teams.refusal(*options, **environment)
        assert "(orders)" in refusal
        assert "OUTBOX_DATABASE_URL" in refusal
    assert teams.report("eu", **environment)["late"] == unpublished


def test_events_recorded_on_another_outboxs_topic_are_not_repaired(teams, define):
    define("orders")
    teams.start_unnamed("eu", lanes={"orders": 4})
    teams.record("eu", Event(topic="orders", type="changed", key="b", payload={}))  # not in the first lane
    with redis.Redis.from_url(teams.redis_url) as client:
        teams.run(lambda: client.exists(f"{teams.prefix}{{orders:1}}"))
        teams.record(None, Event(topic="orders", type="changed", payload={}))
        assert "OUTBOX_DATABASE_URL" in teams.refusal("--repair", OUTBOX_LANES="orders=4")
        assert not client.exists(f"{teams.prefix}{{{replay_stream('orders', 'billing')}}}")


@pytest.mark.parametrize("state", ["intact", "flushed", "unavailable", "unsubscribed"])
def test_second_unnamed_producers_events_are_not_extra(teams, define, no_redis, state):
    teams.start_unnamed("eu", "us")
    teams.start_worker(define("orders", "invoices"))
    teams.deliver("eu", "orders")
    teams.deliver("us", "invoices")

    def has_positions():
        loop_clock.advance(2)  # a worker refreshes them once per takeover period
        return len(teams.sql(None, "SELECT FROM consumer_positions WHERE position IS NOT NULL")) == 2

    teams.run(has_positions)
    teams.stop()
    left_out = {"invoices": "other_outbox"}
    if state == "flushed":
        teams.flush()
    elif state == "unsubscribed":
        define("orders")
        left_out = {}
    environment = no_redis if state == "unavailable" else {}
    report = teams.report("eu", **environment)
    assert (report["compared"], report["unchecked"], report["uncompared_topics"]) == (1, 1, left_out)
    text = teams.command(*COMMAND, OUTBOX_DATABASE_URL=teams.urls["eu"], **environment).stdout
    assert ("invoices was not compared" in text) == bool(left_out)
    report = teams.report("eu", f"--other-outbox={teams.urls['us']}", **environment)
    assert (report["unchecked_outboxes"], report["uncompared_topics"]) == ([], left_out)


def test_named_outbox_is_compared_only_on_its_own_topics(teams, define):
    teams.start_relays("eu", "us")
    teams.start_worker(define("orders"))
    teams.deliver("eu", "orders")
    assert "(orders)" in teams.refusal()
    assert "(orders)" in teams.refusal(OUTBOX_DATABASE_URL=teams.urls["us"])
    assert teams.report("eu", OUTBOX_NAME="billing")["compared"] == 1
    teams.stop()
    teams.record("us", Event(topic="orders", type="changed", payload={}))
    result = teams.command(*COMMAND, OUTBOX_DATABASE_URL=teams.urls["us"])
    assert "other outboxes (eu)" in result.stdout


@pytest.mark.parametrize("is_named", [False, True])
def test_producer_restored_to_before_its_first_event_has_extra_events(teams, define, is_named):
    (teams.start_relays if is_named else teams.start_unnamed)("eu")
    teams.start_worker(define("orders", "refunds"))
    lost = teams.deliver("eu", "orders")
    teams.stop()
    teams.empty("eu", "outbox_group")
    report = teams.report("eu", code=3)
    assert (report["extra"], report["uncompared_topics"]) == (lost, {"refunds": "unpublished"})


def test_restored_producer_resets_only_the_versions_of_its_own_topics(teams, define):
    consumer = define("orders", "invoices")
    consumer.on("set", order=Order.LATEST)(lambda event: None)
    teams.start_unnamed("eu", "us")
    teams.start_worker(consumer)
    for database, topic in (("eu", "orders"), ("us", "invoices")):
        teams.deliver(database, topic)
        teams.await_applied(teams.record(database, Event(topic=topic, type="set", key="k", version=3, payload={})))
    teams.stop()
    teams.empty("eu", "outbox_group")
    teams.sql("us", "DELETE FROM outbox WHERE version = 3")
    teams.sql("us", "UPDATE outbox SET created_at = now() - interval '1 hour'")
    report = teams.report("eu", "--repair", f"--other-outbox={teams.urls['us']}", code=3)
    assert report["lost_versions"] == [{"topic": "orders", "key": "k"}]
    assert dict(teams.sql(None, "SELECT topic, version FROM entity_versions")) == {"orders": None, "invoices": 3}


def test_topic_whose_events_have_expired_is_compared_after_a_flush(teams, define):
    teams.start_unnamed("eu")
    teams.start_worker(define("orders"))
    teams.deliver("eu", "orders")
    teams.run(lambda: teams.sql("eu", "SELECT FROM outbox_group"))
    teams.stop()
    teams.empty("eu")
    teams.sql(None, "DELETE FROM processed_messages")
    teams.flush()
    assert teams.report("eu")["uncompared_topics"] == {}


@pytest.mark.parametrize("state", ["flushed", "unavailable"])
@pytest.mark.parametrize("kind", ["topic", "queue"])
def test_unused_outbox_is_refused_although_no_other_is_known(teams, define, no_redis, kind, state):
    with psycopg.connect(teams.urls["eu"]) as connection:
        if kind == "topic":
            define("orders")
            record(connection, Event(topic="orders", type="changed", payload={}))
        else:
            define(queues=["mail"])
            record(connection, Job(queue="mail", type="changed", payload={}))
    teams.start_unnamed("eu")
    teams.run(lambda: teams.sql("eu", "SELECT FROM outbox_stream"))
    teams.stop()
    teams.flush()
    environment = no_redis if state == "unavailable" else {}
    assert "nothing was compared" in teams.refusal(**environment)
    assert len(teams.report("eu")["late"]) == 1


def test_new_site_fails_until_it_has_an_event(teams, define, no_redis):
    consumer = define("orders")
    assert "nothing was compared" in teams.refusal()
    teams.start_unnamed(None)
    teams.start_worker(consumer)
    teams.record(None, Event(topic="invoices", type="issued", payload={}))
    teams.run(lambda: teams.sql(None, "SELECT FROM consumer_positions, outbox_stream"))
    assert "or has no events of them yet" in teams.refusal()
    assert "nothing was compared" in teams.refusal(**no_redis)
    teams.stop()
    unpublished = teams.record(None, Event(topic="orders", type="changed", payload={}))
    assert teams.report(None)["late"] == unpublished


def test_unpublished_topic_is_named_beside_a_compared_one(teams, define):
    define("orders", "returns")
    teams.record(None, Event(topic="orders", type="changed", payload={}))
    assert teams.report(None)["uncompared_topics"] == {"returns": "unpublished"}


def enqueue_job(teams, database):
    job = Job(queue="mail", type="changed", payload={})
    with psycopg.connect(teams.urls[database]) as connection:
        record(connection, job)
    teams.await_applied([str(job.id)])


def test_queue_is_compared_with_its_producer(teams, define):
    teams.start_unnamed("eu")
    teams.start_worker(define(queues=["mail"]))
    enqueue_job(teams, "eu")
    assert "(queue/mail)" in teams.refusal()
    assert teams.report("eu")["compared"] == 1


def test_queue_that_bypasses_the_outbox_cannot_be_compared(teams, define):
    teams.start_unnamed(None)
    teams.start_worker(define(queues=["mail"]))
    job = Job(queue="mail", type="changed", payload={})
    jobs.enqueue(teams.redis_url, job, prefix=teams.prefix)
    teams.await_applied([str(job.id)])
    teams.run(lambda: teams.sql(None, "SELECT FROM consumer_positions"))
    teams.stop()
    assert "nothing was compared" in teams.refusal()


def test_periodic_jobs_are_not_extra(teams, define):
    consumer = define(queues=["mail"])
    consumer.periodic(every=timedelta(days=1), type="digest")(lambda job, session: None)
    teams.start_unnamed(None)
    teams.start_worker(consumer)
    enqueue_job(teams, None)
    teams.run(lambda: teams.sql(None, "SELECT FROM consumer_schedules"))
    with psycopg.connect(teams.urls[None], autocommit=True) as connection:
        schedules = Schedules("billing", "public")
        assert schedules.run_now(connection, "digest", schedules.load(connection)[0], None)
    teams.sql(None, "UPDATE consumer_schedules SET checked_until = now() - interval '2 days'")
    teams.stop()
    teams.start_worker(consumer)
    teams.run(lambda: len(teams.sql(None, "SELECT FROM processed_messages WHERE outcome = 'applied'")) >= 3)
    teams.sql(None, "UPDATE outbox SET created_at = now() - interval '3 days'")
    report = teams.report(None)
    assert (report["compared"], report["older"], report["unchecked"]) == (1, 0, 0)


def test_other_outbox_without_an_outbox_is_named(teams, define, migrated_databases):
    define("orders")
    url = migrated_databases("consumer")
    refusal = teams.refusal(f"--other-outbox={url}")
    assert refusal.startswith("--other-outbox: ")
    assert "DATABASE_URL" not in refusal
