"""A new consumer without ``start`` does not read a topic in which it would skip events that the outbox retains."""

import time

import pytest

from consumer import Consumer, Order
from consumer.ledger.gaps import Gaps, list_gaps
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker.restores import start_guard
from outbox.cli.application import app
from outbox.errors import TransportUnavailable
from outbox.transport import streams_of
from tests.support import cached_cli, loop_clock
from tests.support.membership import Services
from tests.support.membership import services as services
from tests.support.relay_harness import TOPIC, RelayHarness, drain, note
from tests.support.restores import RESTORED, actions, check

pytestmark = pytest.mark.long


def late(start=None, order=Order.ANY, topics=(TOPIC,)):
    consumer = Consumer("ledger", topics=topics, start=start)
    consumer.on("credited", order=order)(note)
    return consumer


def publish_and_trim(services: Services, **fields):
    """Publish events that another consumer finishes, so that only the outbox has them."""
    other = services.start_other()
    old = services.outbox.write(3, **fields)
    services.settle()
    services.run_until(lambda: not services.outbox.length())
    return old, other


def run_rounds(services: Services):
    drain(services.relay)
    for _ in range(10):
        for process in (services.relay, *services.workers):
            process.run_once()


def await_refusal(services: Services):
    services.run_until(lambda: "needs_start" in services.conditions())
    run_rounds(services)


def await_effects(services: Services, ids):
    services.run_until(lambda: len(services.database.effects()) >= len(ids))
    run_rounds(services)
    assert services.database.effects() == sorted(ids)


def check_waits_for_start(services: Services, ids):
    """A new consumer applies nothing until it has a start, and then everything."""
    worker = services.start(late())
    run_rounds(services)
    assert services.database.effects() == []
    await_refusal(services)
    services.stop(worker)
    services.start(late("earliest"))
    await_effects(services, ids)


def gap_findings(services: Services, consumer):
    outbox = services.outbox
    settings = ConsumerSettings(
        database_url=services.database.url, redis_url=outbox.redis_url, key_prefix=outbox.prefix
    )
    return [each for each in examine(consumer, settings) if each.code == "consumer-gap" and each.level != "ok"]


def age_events():
    """Let the events so far precede a start time. A delayed request of the relay makes one appear that much newer."""
    time.sleep(2)


def readiness_problem(worker):
    return worker._subscription.problem


@pytest.mark.parametrize(
    ("start", "order", "concurrency"),
    [("earliest", Order.ANY, 1), ("earliest", Order.KEY, 1), ("latest", Order.KEY, 1), ("latest", Order.ANY, 4)],
)
def test_topic_waits_until_start_is_stated(services, start, order, concurrency):
    old, other = publish_and_trim(services, key="k")
    services.stop(other)
    old += services.outbox.write(2, key="k")  # these stay in Redis
    drain(services.relay)
    age_events()
    worker = services.start(late(order=order), concurrency=concurrency)
    new = services.outbox.write(2, key="k")
    await_refusal(services)
    assert services.database.effects() == []

    services.stop(worker)
    services.start(late(start, order), concurrency=concurrency)
    expected = old + new if start == "earliest" else new
    await_effects(services, expected)
    services.run_until(lambda: not services.database.gaps())
    if concurrency == 1:
        applied = services.database.db.execute("SELECT event_id::text FROM effects ORDER BY number")
        assert [event_id for (event_id,) in applied] == expected


def test_log_readiness_status_and_doctor_name_the_remedy(services, caplog):
    publish_and_trim(services)
    [advice] = gap_findings(services, late())
    assert advice.level == "warning"
    assert not gap_findings(services, late("latest"))

    worker = services.start(late())
    await_refusal(services)
    check(worker)
    [logged] = [record for record in caplog.records if getattr(record, "action", "") == "gap_needs_start"]
    [finding] = gap_findings(services, late())
    outbox = services.outbox
    environment = {
        "DATABASE_URL": outbox.database_url,
        "REDIS_URL": outbox.redis_url,
        "OUTBOX_KEY_PREFIX": outbox.prefix,
    }
    status = cached_cli.invoke(app, ["status", "--check"], env=environment)
    assert (logged.levelname, finding.level, status.exit_code) == ("ERROR", "error", 1)
    for text in (logged.getMessage(), readiness_problem(worker), finding.what + finding.do, status.stdout):
        assert TOPIC in text
        assert 'start="earliest"' in text
    assert not gap_findings(services, late("earliest"))  # it must not block the deployment of the remedy


def test_other_topics_of_an_existing_consumer_keep_running(services):
    old, _ = publish_and_trim(services)
    services.stop(services.start(late(topics=["orders"])))
    worker = services.start(late(topics=["orders", TOPIC]))
    old += services.outbox.write(2)
    await_refusal(services)
    orders = services.outbox.write(2, topic="orders")
    await_effects(services, orders)
    services.stop(worker)
    services.start(late("earliest", topics=["orders", TOPIC]))
    await_effects(services, orders + old)


@pytest.mark.parametrize(("start", "is_flushed"), [("earliest", True), ("latest", False), ("latest", True)])
def test_wait_survives_restarts_and_loses_nothing(services, start, is_flushed):
    old, _ = publish_and_trim(services)
    age_events()
    new = []
    for _ in range(2):
        worker = services.start(late())
        new += services.outbox.write(2)
        await_refusal(services)
        if is_flushed:
            services.flush()
        check(worker)
        run_rounds(services)
        services.stop(worker)
    assert services.database.effects() == []
    services.start(late(start))
    await_effects(services, old + new if start == "earliest" else new)


def test_waiting_workers_follow_the_one_that_states_latest(services):
    _, other = publish_and_trim(services)
    services.stop(other)
    services.outbox.write(2)
    drain(services.relay)
    age_events()
    workers = [services.start(late()), services.start(late())]
    new = services.outbox.write(2)
    await_refusal(services)
    assert services.database.effects() == []
    assert all(map(readiness_problem, workers))
    stating = services.scene.worker(consumer=late("latest"))
    stating._periodic.run_due()
    stating._parts.gaps.run_due()  # it reads nothing itself
    await_effects(services, new)
    assert not any(map(readiness_problem, workers))


def test_outbox_keeps_the_skipped_events_during_the_wait(services):
    old, _ = publish_and_trim(services)
    worker = services.start(late())
    await_refusal(services)
    services.outbox.write(topic="orders")
    services.outbox.db.execute("UPDATE outbox_batch SET sealed_at = sealed_at - interval '30 days'")
    services.outbox.db.execute("UPDATE outbox SET created_at = created_at - interval '30 days'")
    for _ in range(2):
        loop_clock.advance(61)
        run_rounds(services)
    services.stop(worker)
    services.start(late("earliest"))
    await_effects(services, old)


@pytest.mark.parametrize("has_new_events", [False, True])
def test_first_start_before_the_relay_has_repaired_redis(services, has_new_events):
    old, other = publish_and_trim(services)
    services.stop(other)
    if has_new_events:
        old += services.outbox.write(2)
        drain(services.relay)
    services.flush()
    worker = services.start(late())
    services.outbox.redis.delete(f"{services.outbox.key()}:backfill")  # the entries arrive before the count
    loop_clock.advance(0.02)
    drain(services.relay)
    await_refusal(services)
    assert services.database.effects() == []
    services.stop(worker)
    services.start(late("earliest"))
    await_effects(services, old)


@pytest.mark.parametrize(
    ("is_recreated_by_a_worker", "loses_its_marker"), [(False, False), (True, False), (True, True)]
)
def test_first_start_after_a_repair_that_republished_nothing(services, is_recreated_by_a_worker, loses_its_marker):
    old, other = publish_and_trim(services)
    services.stop(other)
    services.flush()
    redis = services.outbox.redis
    key = services.outbox.key()
    if is_recreated_by_a_worker:
        redis.xgroup_create(key, "other", "0", mkstream=True)
    services.run_relay_until(lambda: redis.hexists(f"{key}:relay", "batch"))
    assert not services.outbox.length()
    old += services.outbox.write(2)
    drain(services.relay)
    if loses_its_marker:
        redis.delete(f"{key}:relay")
    check_waits_for_start(services, old)


def test_first_start_after_a_repair_while_the_database_clock_is_behind(services):
    old, other = publish_and_trim(services)
    services.stop(other)
    old += services.outbox.write(2)
    drain(services.relay)
    services.outbox.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = now() + interval '1 minute'"
    )
    services.flush()
    services.run_relay_until(services.outbox.length)
    check_waits_for_start(services, old)


def test_entries_that_arrive_between_two_polls_do_not_run(services, monkeypatch):
    old, other = publish_and_trim(services)
    services.stop(other)
    old += services.outbox.write(2)
    drain(services.relay)
    services.flush()
    worker = services.start(late())
    services.outbox.redis.delete(f"{services.outbox.key()}:backfill")
    worker._parts.gaps._timer.reset(3600)
    services.run_relay_until(services.outbox.length)
    await_refusal(services)
    assert services.database.effects() == []
    assert [gap.events for gap in list_gaps(services.database.db, "public")] == [3]
    services.stop(worker)
    services.start(late("earliest"))
    await_effects(services, old)


def test_one_lane_with_skipped_events_stops_every_lane(services):
    lanes = {TOPIC: 4}
    services.restart_relay(lanes=lanes)
    other = Consumer("other", topics=[TOPIC])
    other.ignore("credited")
    services.start(other, services.scene.database(), lanes=lanes)
    ids = services.outbox.write(2, key="k")
    drain(services.relay)
    services.run_until(lambda: not any(map(services.outbox.length, streams_of(TOPIC, 4))))
    worker = services.start(late(), lanes=lanes)
    for number in range(12):
        ids += services.outbox.write(key=f"k{number}")
    await_refusal(services)
    assert services.database.effects() == []
    services.stop(worker)
    services.start(late("earliest"), lanes=lanes)
    await_effects(services, ids)


def test_one_outbox_with_skipped_events_stops_the_topic(services, other_databases):
    outbox = services.outbox
    with RelayHarness(other_databases(), outbox.redis_url, outbox.prefix) as named:
        named.db.execute("UPDATE public.outbox_epoch SET opened_at = now()")  # not a copy of the template's outbox
        ids = named.write(2)
        relay = named.relay(name="eu", check_seconds=0.01, trim_seconds=0.01, stream_keep_seconds=0)
        drain(relay)
        services.start_other()
        services.workers.append(relay)
        services.run_until(lambda: not outbox.length(f"{TOPIC}:outbox=eu"))
        worker = services.start(late())
        ids += outbox.write(2)
        await_refusal(services)
        assert services.database.effects() == []
        services.stop(worker)
        services.start(late("earliest"))
        await_effects(services, ids)


def test_failed_check_lets_nothing_run(services, monkeypatch):
    publish_and_trim(services)
    services.outbox.write(2)
    drain(services.relay)

    def fail(*_):
        raise TransportUnavailable("Redis: timeout", "TimeoutError")

    with monkeypatch.context() as patch:
        patch.setattr(start_guard.StartGuard, "_history", fail)
        with pytest.raises(TransportUnavailable):
            services.start(late())
    await_refusal(services)
    assert services.database.effects() == []


def test_missing_count_is_reported_as_a_stall(services):
    publish_and_trim(services)
    services.start(late())
    services.database.db.execute("UPDATE consumer_gaps SET progress_at = progress_at - interval '3 minutes'")
    assert services.conditions() == ["stalled"]


def test_dismissal_ends_the_wait(services):
    publish_and_trim(services)
    worker = services.start(late())
    new = services.outbox.write(2)
    await_refusal(services)
    [gap] = list_gaps(services.database.db, "public")
    Gaps("ledger").dismiss(services.database.db, gap)
    await_effects(services, new)
    assert not readiness_problem(worker)


# The nearest correct programs:


@pytest.mark.parametrize("is_worker_first", [False, True])
def test_complete_stream_is_read_without_a_reply_of_the_relay(services, is_worker_first, caplog):
    worker = services.scene.worker(consumer=late())
    if is_worker_first:
        worker.run_once()
    ids = services.outbox.write(3)
    services.relay.run_once()
    assert not gap_findings(services, late())
    worker.run_once()
    assert services.database.effects() == sorted(ids)
    assert not actions(caplog)


@pytest.mark.parametrize("earlier_batches", [0, 1])
def test_stream_that_was_republished_in_full_is_read(services, earlier_batches):
    for _ in range(earlier_batches):
        services.outbox.write(topic="orders")
        drain(services.relay)
    ids = services.outbox.write(3)
    drain(services.relay)
    services.flush()
    services.run_relay_until(services.outbox.length)
    services.start(late())
    await_effects(services, ids)
    assert not services.database.gaps()


def test_topic_whose_events_have_expired_is_read(services, caplog):
    publish_and_trim(services)
    services.outbox.db.execute("DELETE FROM outbox")
    services.start(late())
    await_effects(services, services.outbox.write(2))
    assert not services.database.gaps()
    assert not actions(caplog)


def test_existing_consumer_continues_after_redis_was_emptied(services, caplog):
    worker = services.start(late())
    ids, _ = publish_and_trim(services)
    services.stop(worker)
    services.flush()
    services.start(late())
    await_effects(services, ids + services.outbox.write(2))
    assert "gap_needs_start" not in actions(caplog)


@pytest.mark.parametrize("events", [None, 3])
def test_consumer_that_skipped_events_under_0_8_0_continues(services, events):
    publish_and_trim(services)
    services.stop(services.start(late()))
    services.database.db.execute("UPDATE consumer_gaps SET cause = 'late', events = %s", (events,))  # as it stored them
    worker = services.start(late())
    await_effects(services, services.outbox.write(2))
    services.run_until(lambda: services.conditions() == ["skipped"])
    assert not readiness_problem(worker)


@pytest.mark.parametrize("is_running", [False, True])
def test_restore_to_before_the_first_start_is_backfilled(services, monkeypatch, is_running, caplog):
    monkeypatch.setattr("tests.support.restores.RESTORED", (*RESTORED, "consumer_retention"))
    backup = services.database.backup()
    worker = services.start(late())
    ids, _ = publish_and_trim(services)
    if is_running:
        services.database.restore(backup)
        services.flush()
        check(worker)
    else:
        services.stop(worker)
        services.database.restore(backup)
        services.start(late())
    await_effects(services, ids + services.outbox.write(2))
    assert "gap_needs_start" not in actions(caplog)
