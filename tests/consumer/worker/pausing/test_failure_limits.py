"""The failure limits pause a consumer of queues only if that holds up no other job type."""

from __future__ import annotations

import json

import pytest

from consumer import Consumer, Reject, Retry
from consumer.cli import app
from consumer.operations.doctor import examine
from outbox import Job, record
from outbox.telemetry import Paused
from tests.support import cached_cli, loop_clock
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.waiting import eventually

LIMITS = {"dead_letter_limit": 4, "max_waiting": 4}
each_limit = pytest.mark.parametrize(("error", "reason"), [(Reject("no"), "dead_letters"), (KeyError(), "waiting")])


def consumer_of(types, error):
    def handle(job, session):
        if job.type != "credited":
            raise error
        note(job, session)

    consumer = Consumer("ledger", queues=[TOPIC], retry=Retry(first_seconds=600))
    for type in types:
        consumer.job(type)(handle)
    return consumer


def fail(scene, worker, *types):
    """Run jobs that fail, and then let the worker check its limits."""
    count = "SELECT (SELECT count(*) FROM dead_letters) + (SELECT count(*) FROM message_failures)"
    [(before,)] = scene.production.db.execute(count)
    with scene.outbox.db.transaction():
        record(scene.outbox.db, *(Job(queue=TOPIC, type=type, payload={}) for type in types))
    drain(scene.relay)
    eventually(lambda: (worker.run_once(), scene.production.db.execute(count).fetchone())[1] == (before + len(types),))
    loop_clock.advance(6)
    worker.run_once()


def reported_pauses(scene, worker, observed):
    """Return whether the metric, `consumer status` and `consumer doctor` report the dead letter limit's pause."""
    env = {"DATABASE_URL": scene.production.url, "REDIS_URL": scene.outbox.redis_url}
    env |= {"OUTBOX_KEY_PREFIX": scene.outbox.prefix, "CONSUMER_DEAD_LETTER_LIMIT": "4"}
    status = json.loads(cached_cli.invoke(app, ["status", "ledger", "--json"], env=env).stdout)
    (finding,) = (each for each in examine(scene.consumer, worker._settings) if each.code == "paused")
    metric = [each for each in observed if isinstance(each, Paused)][-1]
    return [metric.dead_letters, bool(status["paused"]), finding.level != "ok"]


def warnings(caplog):
    return [(each.reason, each.type) for each in caplog.records if getattr(each, "action", "") == "limit_reached"]


@pytest.mark.long
@each_limit
@pytest.mark.parametrize("types", [["index", "purge", "credited"], ["*"]], ids=["three types", "catch-all"])
def test_failing_types_do_not_stop_a_healthy_one(scenes, caplog, types, error, reason):
    scene, observed = scenes(consumer=consumer_of(types, error)), []
    worker = scene.worker(observer=observed.append, **LIMITS)
    fail(scene, worker, "purge", "index", "index")
    assert not warnings(caplog)
    fail(scene, worker, "index")
    fail(scene, worker, "index", "purge")
    scene.apply(worker, 2)
    assert warnings(caplog) == [(reason, "index")]
    assert reported_pauses(scene, worker, observed) == [False] * 3


@pytest.mark.long
@each_limit
def test_consumer_of_one_job_type_pauses(scenes, caplog, error, reason):
    scene, observed = scenes(consumer=consumer_of(["index"], error)), []
    worker = scene.worker(observer=observed.append, **LIMITS)
    fail(scene, worker, *["index"] * 4)
    assert Paused("ledger", reason == "dead_letters", reason == "waiting") in observed
    assert reported_pauses(scene, worker, observed) == [reason == "dead_letters"] * 3
    assert not warnings(caplog)

    pause = "INSERT INTO consumer_pauses (consumer, reason) VALUES ('ledger', 'maintenance')"
    scene.production.db.execute(pause)
    assert reported_pauses(scene, worker, observed) == [reason == "dead_letters"] * 3
