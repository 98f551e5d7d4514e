"""An outage of Redis, or of one cluster node, is never taken for a denial or for an empty reply."""

from __future__ import annotations

import logging
from contextlib import ExitStack

import pytest

from consumer.operations.checkpoint_checks import check_checkpoints
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.diagnostics import monitoring
from outbox.errors import DatabaseUnavailable, NodeUnavailable, StreamUnusable, TransportError, TransportUnavailable
from outbox.operations import admin
from outbox.transport import Router, streams_of
from outbox.transport.redis.servers import Server
from outbox.transport.reports import REPORTS_KEY
from outbox.transport.stream.lost import LostEntries, list_key
from tests.support import loop_clock
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC, RelayHarness, drain, ledger
from tests.support.restores import actions, back_up_then_apply, check
from tests.support.waiting import eventually

TIMEOUT = NodeUnavailable("Redis: Timeout reading from socket", "TimeoutError")
LOADING = TransportUnavailable("Redis: LOADING", "LOADING")
PROXY_ERROR = StreamUnusable("Redis: upstream failure", "ERR")


@pytest.fixture
def failing(monkeypatch):
    """Maps a part of a key to the error that replaces the replies for that key. The commands do not run."""
    errors, run = {}, Server.run

    def failure(key, command):
        keys = [key]
        if command[0] in (b"EVAL", b"EVALSHA"):  # one call can cover several streams
            keys += command[3 : 3 + command[2]]
        return next((error for part, error in errors.items() if any(part in str(each) for each in keys)), None)

    def run_or_fail(server, calls, then=()):
        failures = [failure(*call) for call in calls]
        replies = iter(run(server, [call for call, error in zip(calls, failures, strict=True) if not error], then))
        return [*(error or next(replies) for error in failures), *replies]

    monkeypatch.setattr(Server, "run", run_or_fail)
    yield errors
    errors.clear()


def pending(scene):
    return scene.redis.xpending(scene.outbox.key(TOPIC), "ledger")["pending"]


def positions(scene):
    return scene.production.db.execute("SELECT * FROM consumer_positions ORDER BY stream").fetchall()


@pytest.mark.long
@pytest.mark.parametrize("error", [TIMEOUT, PROXY_ERROR], ids=["node", "proxy"])
def test_delivery_is_not_acknowledged_without_its_checkpoint(scene, failing, caplog, error):
    worker = scene.worker()
    scene.apply(worker, 1)
    failing[scene.key] = error
    scene.apply(worker, 1)
    assert pending(scene) == 1
    failing.clear()
    before = scene.writers()
    scene.apply(worker, 1)
    assert scene.writers() != before
    assert actions(caplog) == set()


@pytest.mark.long
@pytest.mark.parametrize("error", [TIMEOUT, LOADING], ids=["node", "server"])
def test_restored_database_is_not_admitted_on_unread_checkpoints(scene, failing, caplog, error):
    first = scene.worker()
    backup = back_up_then_apply(scene, first)
    first.close()
    scene.production.restore(backup)
    scene.publish(1)
    worker = scene.worker()
    failing[scene.key] = error
    with pytest.raises(type(error)):
        worker.run_once()
    assert len(scene.production.effects()) == 2
    failing.clear()
    scene.apply(worker, 0)
    assert "database_restored" in actions(caplog)


@pytest.mark.long
def test_stream_is_not_read_until_its_checkpoints_are(scene, failing, caplog):
    worker = scene.worker()
    scene.apply(worker, 1)
    failing[scene.key] = TIMEOUT
    scene.publish(1)
    assert not check(worker)
    assert actions(caplog) == {"stream_failed"}
    failing.clear()
    assert check(worker) == {"applied": 1}


@pytest.mark.long
def test_position_does_not_advance_while_checkpoints_are_unread(scene, failing):
    worker = scene.worker()
    scene.apply(worker, 1)
    before = positions(scene)
    (replay_key,) = {key.decode() for key in scene.redis.keys(f"{scene.outbox.prefix}*:checkpoints:*")} - {scene.key}
    failing[replay_key] = TIMEOUT
    check(worker)
    scene.apply(worker, 1)
    check(worker)
    assert (pending(scene), positions(scene)) == (0, before)
    failing.clear()
    check(worker)
    assert positions(scene) != before


@pytest.mark.long
def test_worker_continues_if_the_checkpoint_key_has_the_wrong_type(scene, caplog):
    scene.redis.set(scene.key, "x")
    scene.apply(scene.worker(), 1)
    assert (pending(scene), actions(caplog)) == (0, {"checkpoints_denied"})


@pytest.mark.long
def test_delivery_waits_for_its_list_of_lost_events(scene, monkeypatch):
    worker = scene.worker()
    scene.apply(worker, 1)
    # A read can prove that no list exists, so create an empty one.
    scene.redis.xadd(list_key(scene.outbox.key(TOPIC)), {"id": ""}, maxlen=0, approximate=False)
    scene.publish(1)
    with monkeypatch.context() as patch:
        patch.setattr(LostEntries, "read", lambda _, cursors, _deliveries: dict.fromkeys(cursors, TIMEOUT))
        assert not worker.run_once()
    check(worker)
    scene.apply(worker, 0)


@pytest.mark.long
def test_unavailable_reports_are_neither_denied_nor_empty(scene, failing, caplog):
    failing[REPORTS_KEY] = TIMEOUT
    scene.apply(scene.worker(), 1)
    assert actions(caplog) == set()
    assert monitoring.status(scene.outbox.settings()).redis_error
    with pytest.raises(NodeUnavailable):
        admin.drop_group(scene.outbox.settings(), "ledger", force=True)


def test_doctor_does_not_blame_the_acl_for_an_outage(scene, failing):
    settings = ConsumerSettings(database_url=scene.production.url, redis_url=scene.outbox.redis_url)
    failing[scene.key] = TIMEOUT
    router = Router.from_url(scene.outbox.redis_url, prefix=scene.outbox.prefix)
    with pytest.raises(NodeUnavailable):
        list(check_checkpoints(router, "ledger", [TOPIC], settings))
    router.close()


@pytest.mark.long
@pytest.mark.parametrize("fault", ["hang", "failover"])
def test_failed_node_logs_no_denial_and_stops_no_other_node(database_url, caplog, monkeypatch, fault):
    monkeypatch.setattr("outbox.transport.redis.cluster._COOLDOWN_SECONDS", 2)
    lanes = {TOPIC: 8}
    with ExitStack() as stack:
        options = {"cluster-require-full-coverage": "no"}
        cluster = stack.enter_context(Cluster(replicas=fault == "failover", settings=options))
        cluster.set_node_timeout(120)
        harness = stack.enter_context(RelayHarness(database_url, cluster.url, client=cluster.raw(protocol=2)))
        harness.make_tables()
        relay = harness.relay(lanes=lanes, check_seconds=0.01)
        settings = ConsumerSettings(
            database_url=database_url,
            redis_url=cluster.url,
            lanes=lanes,
            block_seconds=0.05,
            redis_timeout_seconds=1,
            takeover_seconds=3,
        )
        worker = Worker(ledger, settings)
        stack.callback(worker.close)
        worker.run_once()
        ids = {event for key in range(60) for event in harness.write(1, key=f"k{key}")}
        drain(relay)
        healthy = [stream for stream in streams_of(TOPIC, 8) if cluster.owner(harness.key(stream)) != 0]
        elsewhere = {event for stream in healthy for event in harness.ids(stream)}
        assert set() < elsewhere < ids

        def has_acknowledged(expected):
            worker.run_once()
            unacknowledged = sum(harness.redis.xpending(harness.key(each), "ledger")["pending"] for each in healthy)
            return harness.effects().keys() >= expected and not unacknowledged

        if fault == "hang":
            cluster.nodes[0].pause()
            stack.callback(cluster.nodes[0].resume)
        else:
            cluster.nodes[0].kill()
        loop_clock.advance(3)  # the checkpoints are due
        eventually(lambda: has_acknowledged(elsewhere), ignoring=(TransportError,))
        if fault == "hang":
            cluster.nodes[0].resume()
        else:
            cluster.clients[3].execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
        eventually(lambda: relay.run_once().behind == 0 and has_acknowledged(ids), ignoring=(TransportError,))
    warnings = {getattr(each, "action", "") for each in caplog.records if each.levelno >= logging.WARNING}
    assert not {action for action in warnings if action.endswith("_denied") or action == "group_lost"}


@pytest.mark.long
def test_kept_delivery_waits_for_its_list_of_lost_events(scene, monkeypatch):
    def fail(*_):
        raise DatabaseUnavailable("PostgreSQL: connection lost")

    worker = scene.worker()
    scene.apply(worker, 1)
    scene.publish(1)
    with monkeypatch.context() as patch:
        patch.setattr(Processor, "run", fail)
        with pytest.raises(DatabaseUnavailable):
            eventually(worker.run_once)
    with monkeypatch.context() as patch:
        patch.setattr(LostEntries, "read", lambda _, cursors, _deliveries: dict.fromkeys(cursors, TIMEOUT))
        assert not worker.run_once()
    check(worker)
    scene.apply(worker, 0)
