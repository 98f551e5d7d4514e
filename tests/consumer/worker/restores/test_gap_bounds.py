"""A gap excludes skipped and dismissed events, and is reported as expired only if the database lost commits."""

from __future__ import annotations

import pytest

from consumer import Consumer
from consumer.ledger.gaps import Gaps, list_gaps
from consumer.worker.restores import gaps as gap_tracking
from outbox.relay.retention import purge_expired
from outbox.store import Expiry, Store
from tests.support.backfill import handlers
from tests.support.relay_harness import TOPIC, drain
from tests.support.restore import expire_lease
from tests.support.restores import actions, back_up_then_apply, check
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for name, value in (("_IDLE_SECONDS", 0.0), ("_BUSY_SECONDS", 0.0), ("_RESEND_SECONDS", 0.05)):
        monkeypatch.setattr(gap_tracking, name, value)


@pytest.fixture
def scene(scenes):
    created = scenes(consumer=handlers())
    start_relay(created)
    return created


def start_relay(scene):
    scene.relay.close()
    scene.relay = scene.outbox.relay(check_seconds=0.01, trim_seconds=0.01, stream_keep_seconds=0)


def gaps(scene):
    return list_gaps(scene.production.db, "public")


def run_until(scene, workers, condition):
    def step():
        for process in (scene.relay, *workers):
            process.run_once()
        return condition()

    eventually(step, 60)


def trim(scene, *workers):
    """Run until every event is acknowledged, and the outbox has recorded that."""
    drain(scene.relay)
    run_until(scene, workers, lambda: not scene.outbox.length())


def resume(scene):
    """Start a worker, run until no gap is pending, and return it."""
    scene.age()
    check(worker := scene.worker())
    run_until(scene, [worker], lambda: all(gap.state != "pending" for gap in gaps(scene)))
    return worker


def dismiss(scene, state):
    (gap,) = (gap for gap in gaps(scene) if gap.state == state)
    assert Gaps("ledger", "public").dismiss(scene.production.db, gap)


def restart_redis(scene):
    scene.redis.hset(scene.key, "verified", "an earlier run of the server")


def flush_redis(scene):
    scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"))


def move_outbox(scene):
    scene.outbox.db.execute("UPDATE outbox_batch SET seq = seq")
    expire_lease(scene.outbox)
    start_relay(scene)
    drain(scene.relay)


def expire(scene, *, other_topic):
    """Apply retention to everything. It keeps the newest batch, but not its events."""
    if other_topic:
        scene.outbox.write(topic="other")
        drain(scene.relay)
    newest = Store().batches.newest(scene.outbox.db)
    while purge_expired(Store(), scene.outbox.db, Expiry(newest.rest, 0), newest.seq).batches:
        pass
    scene.outbox.db.execute("DELETE FROM outbox")  # retention keeps a partition until it is full
    start_relay(scene)


def start_late(scene):
    """Start a consumer that skips three events, as under 0.8.0, and applies one. Return the workers and those IDs."""
    first = Consumer("first", topics=[TOPIC])
    first.ignore("credited")
    workers = [scene.worker(scene.database(), first)]
    workers[0].run_once()
    skipped = scene.outbox.write(3)
    trim(scene, *workers)
    workers.append(scene.worker())
    run_until(scene, workers, lambda: [gap.events for gap in gaps(scene)] == [3])
    scene.production.db.execute("UPDATE consumer_gaps SET cause = 'late'")
    scene.publish(1)
    trim(scene, *workers)
    check(workers[1])
    return workers, skipped


@pytest.mark.parametrize("dismissed", [False, True])
def test_skipped_events_stay_skipped_through_moves_a_flush_and_a_restore(scene, dismissed):
    (first, worker), skipped = start_late(scene)
    if dismissed:
        dismiss(scene, "skipped")
    backup = scene.production.backup()
    for fault in (move_outbox, move_outbox, flush_redis, move_outbox, lambda _: scene.production.restore(backup)):
        worker.close()
        fault(scene)
        worker = resume(scene)
        scene.apply(worker, 1)
        trim(scene, first, worker)
    assert [(gap.state, gap.events) for gap in gaps(scene)] == ([] if dismissed else [("skipped", 3)])
    worker.close()
    worker = scene.worker(consumer=handlers(start="earliest"))
    worker.run_once()
    run_until(scene, [worker], lambda: not gaps(scene))
    assert scene.production.effects() == sorted(scene.ids + ([] if dismissed else skipped))


def test_skipped_events_stay_skipped_if_the_outbox_loses_the_batch_of_the_position(scene):
    (first, worker), _ = start_late(scene)
    lost = scene.outbox.write()
    trim(scene, first, worker)
    check(worker)
    worker.close()
    scene.outbox.db.execute("UPDATE outbox_batch SET token = gen_random_uuid() WHERE seq = 3")
    flush_redis(scene)
    move_outbox(scene)
    resume(scene)
    assert scene.production.effects() == sorted(scene.ids + lost)


@pytest.mark.parametrize("fault", ["restart", "flush", "restore"])
def test_dismissed_backfill_does_not_return(scene, fault):
    backup = back_up_then_apply(scene, worker := scene.worker())
    trim(scene, worker)
    worker.close()
    scene.production.restore(backup)
    del scene.ids[2:]
    worker = scene.worker()
    check(worker), check(worker)  # no relay replies
    worker.close()
    withhold_request(scene, "ledger")  # a dismissal does not recall a page that was requested
    dismiss(scene, "pending")
    if fault == "restore":
        backup = scene.production.backup()
        scene.apply(worker := resume(scene), 2)
        worker.close()
        scene.production.restore(backup)
    else:
        (restart_redis if fault == "restart" else flush_redis)(scene)
    move_outbox(scene)
    scene.apply(resume(scene), 1)


def test_dismissing_a_skipped_gap_keeps_the_position_of_a_pending_one(scene):
    (first, worker), _ = start_late(scene)
    backup = scene.production.backup()
    scene.publish(2)
    trim(scene, first, worker)
    worker.close()
    scene.production.restore(backup)
    worker = scene.worker()
    check(worker), check(worker)
    worker.close()
    dismiss(scene, "skipped")
    (pending,) = gaps(scene)
    assert scene.production.db.execute("SELECT position FROM consumer_positions").fetchall() == [(pending.after,)]


@pytest.mark.parametrize("other_topic", [False, True])
@pytest.mark.parametrize("fault", [restart_redis, flush_redis])
def test_killed_worker_causes_no_alarm_after_retention(scene, fault, other_topic, caplog):
    back_up_then_apply(scene, worker := scene.worker())
    scene.outbox.write(type="noise")  # leaves no ledger row
    trim(scene, worker)  # the worker never runs again, so its position stays behind
    expire(scene, other_topic=other_topic)
    for _ in range(2):  # the first round deletes the killed worker's checkpoint
        scene.production.db.execute("UPDATE consumer_checkpoints SET updated_at = now() - interval '1 year'")
        fault(scene)
        resume(scene).close()
        assert not gaps(scene)
    assert not {action for action in actions(caplog) if action.startswith(("gap_", "database_"))}


@pytest.mark.parametrize("other_topic", [False, True])
@pytest.mark.parametrize("fault", [None, restart_redis, flush_redis])
def test_restore_beyond_retention_is_reported_until_dismissed(scene, fault, other_topic):
    backup = back_up_then_apply(scene, worker := scene.worker())
    trim(scene, worker)
    worker.close()
    expire(scene, other_topic=other_topic)
    scene.production.restore(backup)
    if fault:
        fault(scene)
    resume(scene).close()
    assert [gap.state for gap in gaps(scene)] == ["expired"]
    dismiss(scene, "expired")
    restart_redis(scene)
    resume(scene)
    assert not gaps(scene)


def test_oversized_batch_label_does_not_stop_acknowledgements(scene):
    scene.apply(worker := scene.worker(), 1)
    scene.redis.xadd(scene.outbox.key(), {"batch": f"{'9' * 19}:a"})
    scene.apply(worker, 1)
    assert scene.redis.xpending(scene.outbox.key(), "ledger")["pending"] == 0


def test_events_that_await_republication_are_not_reported_as_skipped(scene, caplog):
    workers = start_together(scene)
    ids = finish_in_first(scene, workers[0])
    flush_redis(scene)

    def is_counted():  # the relay replies before it has noticed the loss
        workers[1].run_once()
        scene.relay._backfills.run_due()
        return all(gap.events for gap in gaps(scene) if gap.state == "skipped")

    eventually(is_counted, 60)
    run_until(scene, workers, lambda: scene.production.effects() == sorted(ids))
    assert "gap_skipped" not in actions(caplog)


def delete_stream(scene):
    scene.redis.delete(scene.outbox.key())


def trim_stream(scene):
    scene.redis.xtrim(scene.outbox.key(), maxlen=0, approximate=False)


def destroy_group(scene):
    scene.redis.xgroup_destroy(scene.outbox.key(), "ledger")


def withhold_request(scene, consumer):
    """Take a consumer's request from Redis, and return a function that makes the relay answer it."""
    requests = f"{scene.outbox.key()}:backfill"
    request = scene.redis.hget(requests, consumer)
    scene.redis.hdel(requests, consumer)

    def answer():
        scene.redis.hset(requests, consumer, request)
        scene.relay._backfills._full_poll.trigger()
        scene.relay._backfills.run_due()

    return answer


def start_together(scene):
    """Start the consumers "first" and "ledger" before their stream exists."""
    first = Consumer("first", topics=[TOPIC])
    first.ignore("credited")
    workers = [scene.worker(scene.database(), first), scene.worker()]
    for worker in workers:
        worker.run_once()
    return workers


def finish_in_first(scene, worker):
    """Write events, and run until the outbox knows that the consumer "first" has finished them."""
    ids = scene.outbox.write(3)
    drain(scene.relay)
    finished = "SELECT count(*) FROM outbox_group WHERE name = 'first' AND acked = (SELECT max(seq) FROM outbox_batch)"
    run_until(scene, [worker], lambda: scene.outbox.one(finished))
    return ids


def check_nothing_is_skipped(scene, workers, ids, caplog):
    for _ in range(3):  # before the relay has noticed the loss
        workers[1].run_once()
    run_until(scene, workers, lambda: scene.production.effects() == sorted(ids) and not gaps(scene))
    assert "gap_skipped" not in actions(caplog)


@pytest.mark.parametrize("is_counted_first", [True, False])
@pytest.mark.parametrize("lose", [delete_stream, trim_stream, destroy_group])
def test_loss_of_counted_events_is_not_reported_as_skipped(scene, caplog, lose, is_counted_first):
    workers = start_together(scene)
    count = withhold_request(scene, "ledger")
    ids = finish_in_first(scene, workers[0])
    if is_counted_first:
        count()
    lose(scene)
    if not is_counted_first:
        count()
    check_nothing_is_skipped(scene, workers, ids, caplog)


def test_loss_of_counted_events_in_a_failover_is_not_reported_as_skipped(scene, caplog):
    workers = start_together(scene)
    count = withhold_request(scene, "ledger")
    ids = finish_in_first(scene, workers[0])
    replica = {key: scene.redis.dump(key) for key in (scene.outbox.key(), f"{scene.outbox.key()}:relay")}
    ids += finish_in_first(scene, workers[0])
    count()
    for key, value in replica.items():
        scene.redis.restore(key, 0, value, replace=True)
    check_nothing_is_skipped(scene, workers, ids, caplog)


def test_skipped_events_are_reported_after_a_loss_has_outdated_their_count(scene):
    first = Consumer("first", topics=[TOPIC])
    first.ignore("credited")
    workers = [scene.worker(scene.database(), first)]
    finish_in_first(scene, workers[0])
    flush_redis(scene)  # without a marker, the next consumer gets only an estimate
    workers.append(scene.worker())
    workers[1].run_once()
    count = withhold_request(scene, "ledger")
    finish_in_first(scene, workers[0])
    count()
    delete_stream(scene)
    run_until(scene, workers, lambda: any(gap.state == "skipped" and gap.events for gap in gaps(scene)))


def test_consumer_that_starts_after_a_flush_does_not_bring_skipped_events_back(scene):
    workers, _ = start_late(scene)
    dismiss(scene, "skipped")
    flush_redis(scene)
    start_relay(scene)
    drain(scene.relay)
    workers.append(scene.worker(scene.database(), handlers("third", start="latest")))
    run_until(scene, workers, lambda: scene.outbox.one("SELECT count(*) FROM outbox_group") == 3)
    start_relay(scene)
    drain(scene.relay)
    scene.publish(1)
    trim(scene, *workers)
    assert scene.production.effects() == sorted(scene.ids)
