"""A worker refuses the events of an outbox other than the one that has fed its database."""

from contextlib import ExitStack, closing
from unittest import mock

import pytest

from consumer import Consumer, Order
from consumer.cli import app
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.errors import OutboxRefused
from outbox.operations import admin
from outbox.scheduler import QUIET_SECONDS
from outbox.settings import RelaySettings
from outbox.transport import Router
from outbox.transport.redis.servers import Server
from outbox.transport.stream import StreamTransport
from tests.support import cached_cli, loop_clock
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.restores import actions
from tests.support.shards import Shards
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def other_databases(migrated_databases):
    """Each outbox has its own identity, unlike the clones of one template."""
    return lambda: migrated_databases("outbox", "consumer")


@pytest.fixture
def staging(other_databases, redis_url, prefix):
    """Another environment. Its key prefix stands for another Redis."""
    with ExitStack() as stack:
        yield Shards(stack, other_databases, redis_url, f"{prefix}staging:")


def feed(shards, name=None):
    """Apply the first events of an outbox, and return it."""
    producer = shards.add(name)
    shards.publish(producer)
    with closing(shards.worker()) as worker:
        shards.settle(worker)
    return producer


def refusal(worker):
    """Run a worker until it refuses an outbox."""

    def step():
        try:
            worker.run_once()
        except OutboxRefused as error:
            return error
        return None

    return eventually(step, timeout_seconds=20)


def errors(database_url, redis_url, prefix):
    """Return the codes that make `outbox status --check` fail."""
    settings = RelaySettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)
    return {each.code for each in problems(monitoring.detailed_overview(settings)) if each.level == "error"}


def doctor(shards, redis_url, prefix):
    settings = ConsumerSettings(database_url=shards.own.url, redis_url=redis_url, key_prefix=prefix)
    [level] = [
        each.level for each in examine(Consumer("ledger", topics=[TOPIC]), settings) if each.code == "outbox-refused"
    ]
    return level


def adopt(shards, redis_url):
    settings = {"DATABASE_URL": shards.own.url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": shards.prefix}
    return cached_cli.invoke(app, ["adopt", "ledger", "--yes"], env=settings)


def take_over(shards):
    """Let another database take the unnamed outbox's streams, and return it with the IDs of its events."""
    successor = shards.add(None, start=False)
    ids = successor.write(2)
    admin.new_epoch(successor.settings())
    successor.resume()
    return successor, ids


@pytest.mark.parametrize("name", [None, "eu"])
def test_worker_with_another_environments_redis_applies_nothing(shards, staging, redis_url, caplog, name):
    feed(shards, name)
    before = shards.own.backup()
    staging.publish(staging.add(name))
    stray = shards.worker(key_prefix=staging.prefix)
    for _ in range(2):
        assert refusal(stray).topics == [TOPIC]
    after = shards.own.backup()
    assert {table for table in before if before[table] != after[table]} == {"consumer_outboxes"}
    assert "outbox_refused" in actions(caplog)
    assert "outbox-refused" in errors(shards.own.url, redis_url, shards.prefix)
    staging.apply(staging.worker())  # its events are still there


@pytest.mark.parametrize(
    "options", [pytest.param({}, marks=pytest.mark.core), {"concurrency": 4}, {"order": Order.KEY}]
)
def test_stream_that_appears_after_the_start_is_refused(shards, staging, options):
    feed(shards)
    stray = shards.worker(key_prefix=staging.prefix, **options)
    for _ in range(3):
        stray.run_once()
    staging.publish(staging.add(None))
    with pytest.raises(OutboxRefused):
        for _ in range(3):  # the clock stands still, so no periodic check is due
            stray.run_once()
            assert shards.own.effects() == sorted(shards.ids)
    assert shards.own.effects() == sorted(shards.ids)


@pytest.mark.parametrize("reads_together", [True, False])
def test_owner_is_read_in_the_round_trip_that_looks_for_lost_events(shards, monkeypatch, reads_together):
    """A read of a backlog does not block, and a cluster needs one for each stream. Neither finds the owner itself."""
    producer = feed(shards)
    worker = shards.worker()
    worker.run_once()
    monkeypatch.setattr(Server, "reads_together", reads_together)
    monkeypatch.setattr(StreamTransport, "_read_and_screen", lambda *_: None)
    shards.publish(producer)
    with mock.patch.object(worker._transport, "owners") as owners:
        worker.run_once()
    assert shards.own.effects() == sorted(shards.ids)
    owners.assert_not_called()
    producer.stop()
    take_over(shards)
    refusal(worker)
    assert shards.own.effects() == sorted(shards.ids)


def test_outbox_that_takes_a_running_workers_stream_is_refused_until_it_is_adopted(shards, redis_url):
    producer = feed(shards)
    worker = shards.worker()
    worker.run_once()
    producer.stop()
    successor, ids = take_over(shards)
    refusal(worker)
    assert shards.own.effects() == sorted(shards.ids)
    assert "outbox-refused" in errors(successor.database_url, redis_url, shards.prefix)

    assert adopt(shards, redis_url).exit_code == 0
    shards.ids += ids
    shards.apply(worker)
    for url in (shards.own.url, successor.database_url):
        assert "outbox-refused" not in errors(url, redis_url, shards.prefix)

    successor.stop()
    admin.new_epoch(producer.settings())
    loop_clock.advance(60)
    refusal(worker)  # the old outbox is no longer accepted


def test_resting_worker_refuses_a_new_owner_before_its_periodic_check(shards):
    producer = feed(shards)
    worker = shards.worker()
    worker.run_once()
    loop_clock.advance(QUIET_SECONDS + 1)
    worker.run_once()
    producer.stop()
    take_over(shards)
    refusal(worker)
    assert shards.own.effects() == sorted(shards.ids)


def test_worker_that_misses_a_loss_of_data_refuses_the_new_owner(shards):
    producer = feed(shards)
    worker = shards.worker()
    worker.run_once()
    producer.stop()
    shards.flush()
    for stream in (TOPIC, f"{TOPIC}:@ledger"):  # as another worker does
        shards.redis.xgroup_create(producer.key(stream), "ledger", "0", mkstream=True)
    intruder = shards.add(None)
    intruder.write(2)
    drain(intruder.running)
    refusal(worker)

    # The manual's recovery.
    intruder.stop()
    shards.redis.delete(producer.key(), *shards.redis.scan_iter(f"{producer.key()}:*"))
    admin.new_epoch(producer.settings())
    producer.resume()
    shards.publish(producer)
    shards.apply(worker)


def test_jobs_of_another_outbox_are_refused(shards, staging, redis_url):
    consumer = Consumer("mailer", queues=["mail"])
    consumer.job("send")(note)

    def start(site):
        given = {"database_url": shards.own.url, "redis_url": redis_url, "key_prefix": site.prefix}
        return closing(Worker(consumer, ConsumerSettings(**given, block_seconds=0.001)))

    def enqueue(site):
        producer = site.add(None)
        with producer.db.transaction():
            record(producer.db, Job(queue="mail", type="send", payload={}))
        drain(producer.running)

    enqueue(shards)
    with start(shards) as worker:
        eventually(lambda: worker.run_once() and shards.own.effects())
        with closing(Router.from_url(redis_url, prefix=shards.prefix)) as router:
            router.lists.enqueue([Job(queue="mail", type="send", payload={})])
        with mock.patch.object(worker._transport, "owners") as owners:
            worker.run_once()
        owners.assert_not_called()
    with start(staging) as stray:
        stray.run_once()
        enqueue(staging)
        assert refusal(stray).topics == ["queue/mail"]
    assert len(shards.own.effects()) == 2


def test_refusal_ends_with_the_stray_worker_and_cannot_be_adopted_by_accident(shards, staging, redis_url):
    feed(shards)
    staging.publish(staging.add(None))
    assert doctor(shards, redis_url, shards.prefix) == "ok"
    assert doctor(shards, redis_url, staging.prefix) == "error"
    stray = shards.worker(key_prefix=staging.prefix)
    refusal(stray)
    assert doctor(shards, redis_url, shards.prefix) == "warning"
    assert adopt(shards, redis_url).exit_code != 0
    refusal(stray)
    shards.own.db.execute("UPDATE consumer_outboxes SET refused_at = refused_at - interval '61 s'")
    assert doctor(shards, redis_url, shards.prefix) == "ok"
    assert "outbox-refused" not in errors(shards.own.url, redis_url, shards.prefix)


def test_replaced_redis_new_epoch_and_new_shard_need_no_step(shards, staging, caplog):
    producer = feed(shards)
    producer.stop()
    producer.prefix = staging.prefix
    admin.new_epoch(producer.settings())
    producer.resume()
    worker = shards.worker(key_prefix=staging.prefix)
    shards.publish(producer)
    shards.apply(worker)
    shards.publish(staging.add("eu"))
    shards.apply(worker)
    assert "outbox_refused" not in actions(caplog)


def test_database_of_an_earlier_release_learns_its_outbox_without_an_event(shards, staging):
    feed(shards)
    shards.own.db.execute("UPDATE consumer_outboxes SET identities = NULL")
    with closing(shards.worker()) as worker:
        worker.run_once()
    staging.publish(staging.add(None))
    refusal(shards.worker(key_prefix=staging.prefix))


def test_outbox_in_the_consumers_own_database_is_accepted(shards):
    predecessor = shards.add(None)
    shards.publish(predecessor)
    predecessor.stop()
    local = shards.add(None, start=False)
    database = shards.database(local.database_url)
    worker = shards.worker(database=database)
    shards.apply(worker, database=database)
    shards.publish(local)
    admin.new_epoch(local.settings())
    local.resume()
    shards.apply(worker, database=database)


def test_lanes_that_a_successor_has_not_taken_yet_are_adopted_with_it(shards, redis_url):
    lanes = {TOPIC: 2}
    producer = shards.add(None, lanes=lanes)
    for key in "abcdef":
        shards.publish(producer, key=key)
    worker = shards.worker(lanes=lanes)
    shards.apply(worker)
    producer.stop()
    with closing(Router.from_url(redis_url, prefix=shards.prefix)) as router:
        router.own([f"{TOPIC}:1"], "successor")
    loop_clock.advance(60)
    refusal(worker)
    assert adopt(shards, redis_url).exit_code == 0
    worker.run_once()
    assert doctor(shards, redis_url, shards.prefix) == "ok"
