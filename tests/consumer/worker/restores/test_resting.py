"""A worker without work writes nothing, yet still refuses copies and notices restores and other workers."""

from __future__ import annotations

import pytest

from consumer import Consumer, Order
from consumer.ledger.checkpoints import Checkpoints
from outbox.errors import DatabaseUnavailable
from outbox.scheduler import QUIET_SECONDS
from outbox.transport import Router
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, ledger, note
from tests.support.restores import actions, back_up_then_apply, refusal

TAKEOVER = 4

ordered = Consumer("ledger", topics=[TOPIC])
ordered.on("credited", order=Order.KEY)(note)


def _run(worker, seconds):
    for _ in range(round(seconds)):
        loop_clock.advance(1)
        worker.run_once()


def _rest(scene, worker):
    scene.redis.hset(scene.key, "changed", 0)  # the server's clock does not advance with the worker's
    _run(worker, QUIET_SECONDS + TAKEOVER)


def _checkpoints(scene):
    return scene.production.db.execute("SELECT writer, seq FROM consumer_checkpoints ORDER BY 1").fetchall()


@pytest.fixture
def resting(scene):
    worker = scene.worker(takeover_seconds=TAKEOVER)
    scene.backup = back_up_then_apply(scene, worker)
    _rest(scene, worker)
    return worker


@pytest.mark.long
def test_resting_worker_stays_active_without_commits(scene, resting):
    committed = _checkpoints(scene)
    scene.age()
    aged = scene.writers()
    _run(resting, 20)
    assert _checkpoints(scene) == committed
    assert scene.writers() != aged
    scene.apply(resting, 1)


@pytest.mark.long
def test_copy_with_every_checkpoint_is_refused(scene, resting):
    copy = scene.database(scene.production.backup())
    newcomer = scene.worker(copy)
    scene.publish(1)
    assert not refusal(newcomer).is_copy
    scene.apply(resting, 0)
    assert refusal(newcomer).is_copy
    assert len(copy.effects()) == len(scene.ids) - 1


@pytest.mark.long
def test_copy_replaces_a_stopped_database_without_a_gap(scene, resting):
    resting.close()
    moved = scene.database(scene.production.backup())
    scene.apply(scene.worker(moved), 1, moved)
    assert "restored" not in moved.gaps()


@pytest.mark.long
def test_worker_on_the_same_database_joins_at_once_and_wakes_the_other(scene, resting, caplog):
    [(writer, seq)] = _checkpoints(scene)
    scene.worker().run_once()
    _run(resting, TAKEOVER)
    assert dict(_checkpoints(scene))[writer] > seq
    assert actions(caplog) == set()


@pytest.mark.long
def test_restore_is_found_within_the_takeover_period(scene, resting):
    scene.production.restore(scene.backup)
    _run(resting, TAKEOVER)
    assert "restored" in scene.production.gaps()
    scene.apply(resting, 1)


@pytest.mark.long
def test_lost_checkpoint_is_saved_again_within_the_takeover_period(scene, resting):
    scene.redis.delete(scene.key)
    _run(resting, TAKEOVER)
    assert len(scene.writers()) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_repaired_first", [True, False])
@pytest.mark.parametrize("consumer", [ledger, ordered], ids=["unordered", "ordered"])
def test_redis_loses_its_data_while_the_relay_and_the_worker_rest(scene, consumer, is_repaired_first):
    def run_both(seconds):
        for _ in range(seconds):
            _run(scene.relay, 1)
            _run(worker, 1)

    scene.relay.close()
    scene.relay = scene.outbox.relay()  # with the default intervals
    worker = scene.worker(consumer=consumer, takeover_seconds=TAKEOVER)
    scene.apply(worker, 2)
    _rest(scene, worker)
    _run(scene.relay, 2 * QUIET_SECONDS)
    committed = _checkpoints(scene)
    run_both(TAKEOVER)
    [lease] = scene.redis.keys(f"{scene.outbox.prefix}*lease*")
    assert scene.redis.hget(lease, "rested") != b"0"
    assert _checkpoints(scene) == committed

    scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"))
    if is_repaired_first:
        run_both(11)  # the relay notices at its next lease renewal
        assert scene.redis.hexists(f"{scene.outbox.key()}:relay", "keep")
        assert [group["name"] for group in scene.redis.xinfo_groups(scene.outbox.key())] == [b"ledger"]
        assert len(scene.writers()) == 1
    scene.ids += scene.outbox.write(1)
    run_both(2)
    assert scene.production.effects() == sorted(scene.ids)


@pytest.mark.long
def test_resting_worker_that_cannot_commit_yields_to_a_successor(scene, resting, monkeypatch):
    def fail(*_):
        raise DatabaseUnavailable("the disk hangs")

    successor = scene.worker(scene.database(scene.production.backup()))
    refusal(successor)
    monkeypatch.setattr(Checkpoints, "advance", fail)
    with pytest.raises(DatabaseUnavailable):
        _run(resting, TAKEOVER)
    assert not refusal(successor).is_copy


@pytest.mark.long
def test_resting_standby_takes_over_the_lane_of_a_worker_that_leaves(scene):
    owner, standby = (scene.worker(consumer=ordered, takeover_seconds=TAKEOVER) for _ in range(2))
    scene.apply(owner, 1)
    standby.run_once()
    _rest(scene, standby)
    owner.close()
    scene.publish(2)
    _run(standby, TAKEOVER + 2)
    applied = scene.production.db.execute("SELECT event_id::text FROM effects ORDER BY number").fetchall()
    assert [event_id for (event_id,) in applied] == scene.ids


@pytest.mark.long
def test_resting_read_ends_before_a_short_lease_expires(scene, monkeypatch):
    waits = []
    monkeypatch.setattr(Router, "read", lambda *arguments: waits.append(arguments[-1]) or [])
    worker = scene.worker(consumer=ordered, takeover_seconds=TAKEOVER, claim_seconds=1, block_seconds=1)
    worker.run_once()
    _rest(scene, worker)
    assert 0 < max(waits) <= 1 / 3 + 1e-9  # allows for rounding
