"""Periodic jobs on real servers. Time passes by moving the stored schedule into the past."""

from __future__ import annotations

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from consumer import Consumer, Reject, Retry
from consumer.cli import app
from consumer.ledger.operator.inspection import summarize_failures
from consumer.ledger.pauses import Pauses
from consumer.ledger.schedules import Schedules, tick_id
from consumer.worker.fetching.retries import RetryPoller
from outbox.cli import app as outbox_app
from outbox.errors import DatabaseUnavailable
from tests.support import cached_cli, loop_clock
from tests.support.dashboard import client, log_in
from tests.support.relay_harness import TOPIC, note
from tests.support.restores import refusal
from tests.support.waiting import eventually

#: Long enough that no tick passes during a test.
PERIOD = timedelta(days=100)


def periodic(handler=note, every=PERIOD, **options):
    consumer = Consumer("ledger", queues=[TOPIC])
    consumer.job("credited")(note)
    consumer.periodic(every=every, type="interest", **options)(handler)
    return consumer


def ticks(number):
    """Return the latest ticks, oldest first."""
    following = periodic().schedules[0].rule.after(datetime.now(UTC))
    return [following - n * PERIOD for n in range(number, 0, -1)]


def ids(number):
    return [str(tick_id("ledger", "interest", tick)) for tick in ticks(number)]


def miss(database, number):
    database.db.execute("UPDATE consumer_schedules SET checked_until = now() - %s", (number * PERIOD,))


def step(worker):
    """Run until the worker has checked its schedules and has nothing more to do."""
    loop_clock.advance(61)
    while worker.run_once() + worker.run_once():
        pass


def column(database, query):
    return [value for (value,) in database.db.execute(query)]


def output(scene, target, *command):
    env = {"DATABASE_URL": scene.production.url, "REDIS_URL": scene.outbox.redis_url}
    return cached_cli.invoke(target, command, env=env | {"OUTBOX_KEY_PREFIX": scene.outbox.prefix}).stdout


@pytest.fixture
def started(scenes):
    """Return a scene and a worker that has registered the schedule."""

    def start(consumer, **settings):
        scene = scenes(consumer=consumer)
        step(worker := scene.worker(**settings))
        return scene, worker

    return start


@pytest.mark.long
@pytest.mark.parametrize(("catch_up", "expected"), [(False, 1), (True, 3)])
def test_missed_ticks_run_once_and_a_new_schedule_has_none(started, catch_up, expected):
    seen = []
    scene, worker = started(periodic(lambda job, session: seen.append(job), catch_up=catch_up))
    assert not seen
    miss(scene.production, 3)
    step(worker)
    step(worker)
    assert [(job.run_at, str(job.id)) for job in seen] == list(zip(ticks(expected), ids(expected), strict=True))


@pytest.mark.long
def test_scheduled_task_runs_with_its_defaults(started):
    consumer, seen = Consumer("ledger", queues=[TOPIC]), []

    @consumer.periodic(every=PERIOD)
    @consumer.task
    def purge(days: int = 30):
        seen.append(days)

    scene, worker = started(consumer)
    miss(scene.production, 1)
    eventually(
        lambda: step(worker) or column(scene.production, "SELECT outcome FROM processed_messages") == ["applied"]
    )
    assert seen == [30]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_catching_up_runs_one_tick_at_a_time_without_waiting_for_a_poll(started, concurrency):
    seen = []

    def run(job):
        seen.append((job.run_at, column(scene.production, "SELECT count(*) FROM message_failures")))

    scene, worker = started(periodic(run, catch_up=True), concurrency=concurrency, check_seconds=60)
    miss(scene.production, 10)
    step(worker)
    eventually(lambda: (worker.run_once(), len(seen))[1] == 10)
    assert seen == [(tick, [1]) for tick in ticks(10)]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_job_without_a_transaction_runs(started, concurrency):
    ran = []
    scene, worker = started(periodic(lambda: ran.append(1)), concurrency=concurrency)
    miss(scene.production, 1)
    eventually(
        lambda: step(worker) or column(scene.production, "SELECT outcome FROM processed_messages") == ["applied"]
    )
    assert ran == [1]


@pytest.mark.long
def test_workers_that_see_the_same_ticks_add_them_once(started, monkeypatch):
    scene, first = started(periodic(catch_up=True))
    workers = [first, scene.worker(), scene.worker()]
    for worker in workers:
        step(worker)
    miss(scene.production, 3)
    barrier, advance, results = threading.Barrier(3), Schedules.advance, []

    def race(*arguments):
        barrier.wait(60)
        results.append(advance(*arguments))
        return results[-1]

    monkeypatch.setattr(Schedules, "advance", race)
    for worker in workers:
        worker._fetcher._ticker._timer.trigger(-3600)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda worker: worker._fetcher._ticker.run_due(), workers))
    monkeypatch.setattr(Schedules, "advance", advance)
    step(first)
    assert sorted(results) == [False, False, True]
    assert scene.production.effects() == ids(3)


@pytest.mark.long
@pytest.mark.parametrize("commits", [False, True], ids=["lost request", "lost reply"])
def test_failed_statement_neither_loses_nor_repeats_a_tick(started, monkeypatch, commits):
    scene, worker = started(periodic(catch_up=True))
    miss(scene.production, 2)
    advance = Schedules.advance

    def fail(*arguments):
        if commits:
            advance(*arguments)
        raise psycopg.OperationalError("connection lost")

    with monkeypatch.context() as patch, pytest.raises(DatabaseUnavailable):
        patch.setattr(Schedules, "advance", fail)
        step(worker)
    eventually(lambda: (worker.run_once(), scene.production.effects())[1] == ids(2))


@pytest.mark.long
def test_tick_survives_a_crash_and_the_loss_of_redis_and_is_no_failure(started, monkeypatch):
    scene, worker = started(periodic())
    miss(scene.production, 1)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(RetryPoller, "lease", lambda *_: sys.exit())
        step(worker)
    assert column(scene.production, "SELECT reason FROM message_failures") == ["scheduled"]
    assert summarize_failures(scene.production.db, "public", "ledger") == []
    scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"))
    step(scene.worker())
    assert scene.production.effects() == ids(1)


@pytest.mark.long
def test_ticks_wait_for_an_unfinished_job(started):
    def fail(job, session):
        raise ValueError

    scene, worker = started(periodic(fail, retry=Retry(first_seconds=600)))
    miss(scene.production, 1)
    step(worker)
    step(other := scene.worker(consumer=periodic(every=timedelta(seconds=1))))
    miss(scene.production, 1)
    step(other)
    assert column(scene.production, "SELECT reason FROM message_failures") == ["failed"]
    assert not scene.production.effects()
    scene.production.db.execute("UPDATE message_failures SET next_attempt_at = now()")
    eventually(lambda: step(other) or len(scene.production.effects()) >= 2)


@pytest.mark.long
def test_dead_tick_can_be_inspected_and_requeued(started):
    def reject(job, session):
        raise Reject("not today")

    scene, worker = started(periodic(reject))
    miss(scene.production, 1)
    step(worker)
    (job_id,) = ids(1)
    assert job_id in output(scene, app, "jobs", "list", TOPIC)
    assert "not today" in output(scene, app, "jobs", "show", TOPIC, job_id)
    output(scene, app, "jobs", "requeue", "ledger", job_id)
    step(scene.worker(consumer=periodic()))
    assert scene.production.effects() == [job_id]


@pytest.mark.long
def test_paused_consumer_adds_no_jobs(started):
    scene, worker = started(periodic())
    Pauses("ledger").begin(scene.production.db)
    miss(scene.production, 3)
    step(worker)
    assert not column(scene.production, "SELECT event_id FROM processed_messages")
    Pauses("ledger").end(scene.production.db)
    step(worker)
    assert scene.production.effects() == ids(1)


@pytest.mark.long
def test_two_definitions_run_a_shared_tick_once(started):
    scene, old = started(periodic(catch_up=True))
    step(new := scene.worker(consumer=periodic(every=PERIOD / 2, catch_up=True)))
    assert not scene.production.effects()
    miss(scene.production, 1)
    for worker in (new, old, new):
        step(worker)
    assert len(scene.production.effects()) == 2
    assert ids(1)[0] in scene.production.effects()


@pytest.mark.long
def test_removed_schedule_is_forgotten_after_a_day(started):
    scene, worker = started(periodic())
    other = scene.worker(consumer=Consumer("ledger", queues=[TOPIC]))
    step(other)
    miss(scene.production, 1)
    step(worker)  # neither worker has deleted it
    assert scene.production.effects() == ids(1)
    miss(scene.production, 1)
    step(other)
    assert not column(scene.production, "SELECT type FROM consumer_schedules")


@pytest.mark.long
def test_refused_copy_runs_no_ticks(started):
    scene, worker = started(periodic())
    copy = scene.database()
    copy.db.execute("INSERT INTO consumer_schedules VALUES ('ledger', 'interest', '', now(), now())")
    miss(copy, 1)
    stale = scene.worker(copy)
    for _ in range(3):
        refusal(stale)
        step(worker)
    assert not column(copy, "SELECT event_id FROM processed_messages")


@pytest.mark.long
def test_no_queries_between_ticks_or_without_schedules(started, monkeypatch):
    scene, worker = started(periodic())
    monkeypatch.setattr(Schedules, "load", lambda *_: pytest.fail("queried the schedules"))
    for _ in range(5):
        assert not worker.run_once()
    step(scene.worker(consumer=Consumer("ledger", queues=[TOPIC])))


@pytest.mark.long
def test_status_and_dashboard_show_the_last_and_next_run(scenes):
    scene = scenes(consumer=periodic())
    database = scene.production
    step(worker := scene.worker())
    miss(database, 1)
    step(worker)
    last, following = (f"{tick:%Y-%m-%dT%H:%M:%SZ}" for tick in (ticks(1)[0], ticks(1)[0] + PERIOD))
    expected = [{"type": "interest", "definition": "every 100 days", "last_run": last, "next_run": following}]
    expected[0] |= {"state": "scheduled", "last_outcome": "completed", "last_job_id": ids(1)[0], "queue": TOPIC}
    expected[0] |= {"overdue_seconds": 0, "blocked_by": None, "is_ahead": False}
    assert f"last run {last} (completed), next run {following}" in output(scene, app, "status", "ledger")
    assert f"last run {last} (completed), next run {following}" in output(scene, outbox_app, "status")
    assert json.loads(output(scene, app, "status", "ledger", "--json"))["schedules"] == expected
    assert json.loads(output(scene, outbox_app, "status", "--json"))["consumers"][0]["schedules"] == expected
    page = log_in(client(database.url)).get("/consumers/ledger/").text
    assert last[:10] in page
    assert following[:10] in page


@pytest.mark.long
def test_queue_with_only_schedules_is_not_reported_as_misspelt(started):
    scene, _ = started(periodic())
    report = output(scene, outbox_app, "status")
    assert "schedule interest" in report
    assert "topic-unknown" not in report


@pytest.mark.long
def test_outbox_run_adds_no_ticks(outbox_run, outbox_database_url):
    consumer = periodic(lambda: None)
    with psycopg.connect(outbox_database_url) as connection:
        connection.execute("INSERT INTO consumer_schedules VALUES ('ledger', 'interest', '', '2020-01-01', now())")
    assert outbox_run(consumer) == {}
    assert consumer.schedules
