"""A run that blocks its schedule fails the check, and the remedy that the check prints frees the schedule."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest

from consumer import Retry, RetryLater
from consumer.cli import app
from consumer.ledger.schedules import Schedules
from outbox.cli import app as outbox_app
from outbox.metrics.gauges import Gauges
from outbox.settings import RelaySettings
from tests.consumer.worker.fetching.test_schedule_status import check, fail
from tests.consumer.worker.fetching.test_schedules import ids, miss, output, periodic, step
from tests.consumer.worker.fetching.test_schedules import started as started
from tests.support import cached_cli
from tests.support.consumer_harness import site as site
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

STUCK = (1, ["FAIL  schedule-blocked"])
#: Only the first run hangs.
PROGRAM = """
import asyncio, os, time
from datetime import timedelta
from pathlib import Path

from sqlalchemy import text

from consumer import Consumer

wallet = Consumer("ledger", queues=["accounts"])


def seconds_for(job):
    with Path(os.environ["STARTS"]).open("a") as starts:
        is_first = starts.tell() == 0
        print(job.id, file=starts)
    return 600 if is_first else 0


@wallet.periodic(every=timedelta(days=100), catch_up=True, timeout_seconds={timeout})
{function}
"""
FUNCTIONS = {
    "sync": "def interest(job): time.sleep(seconds_for(job))",
    "async": "async def interest(job): await asyncio.sleep(seconds_for(job))",
    "sync transaction": "def interest(job, session): time.sleep(seconds_for(job))",
    "async transaction": "async def interest(job, session): await asyncio.sleep(seconds_for(job))",
    "statement": "def interest(job, session): session.execute(text(f'SELECT pg_sleep({seconds_for(job)})'))",
}


def age(connection, seconds):
    """Let the next tick have been due for `seconds`."""
    connection.execute("UPDATE consumer_schedules SET next_tick = now() - %s * interval '1 s'", (seconds,))


def backdate_starts(connection):
    """Make every run appear to have started a day before it does."""
    connection.execute("""
        CREATE FUNCTION backdate() RETURNS trigger LANGUAGE plpgsql
            AS $$BEGIN NEW.started_at = NEW.started_at - interval '1 day'; RETURN NEW; END$$;
        CREATE TRIGGER backdate BEFORE UPDATE ON message_failures FOR EACH ROW
            WHEN (OLD.started_at IS NULL) EXECUTE FUNCTION backdate()
    """)


def invoke(site, target, *arguments):
    return cached_cli.invoke(target, arguments, env={"DATABASE_URL": site.database_url, "REDIS_URL": site.redis_url})


def hang(site, function, timeout=None):
    """Return a worker process whose run has blocked the next tick for two hours, and the result of the check."""
    (site.folder / "shop.py").write_text(PROGRAM.format(function=function, timeout=timeout))
    with site.connect() as connection:
        backdate_starts(connection)
        connection.execute("""
            INSERT INTO consumer_schedules (consumer, type, definition, checked_until, next_tick)
            VALUES ('ledger', 'interest', 'every 100 days', now() - interval '200 days', now())
        """)
        worker = site.consumer(CONSUMER_DRAIN_SECONDS="0.2", CONSUMER_CLAIM_SECONDS="60")
        eventually(site.starts.read_text, 60)
        age(connection, 7200)

    def names_the_worker():
        result = invoke(site, outbox_app, "status", "--check")
        return "restart the worker" in " ".join(result.stdout.split()) and result

    return worker, eventually(names_the_worker)


@pytest.mark.parametrize(
    "form", ["sync", *(pytest.param(form, marks=pytest.mark.extended) for form in FUNCTIONS if form != "sync")]
)
def test_remedy_ends_a_hanging_run(site, form):
    worker, result = hang(site, FUNCTIONS[form])
    assert (result.exit_code, re.findall(r"FAIL  [\w-]+", result.stdout)) == STUCK
    pause, cancel, resume = re.findall(r"`consumer ([^`]+)`", result.stdout)
    assert f"-{worker.pid}," in result.stdout

    assert invoke(site, app, *pause.split()).exit_code == 0
    worker.terminate()
    worker.wait(60)
    site.consumer()
    site.ready(2)
    assert invoke(site, app, *cancel.split()).exit_code == 0
    assert invoke(site, app, *resume.split()).exit_code == 0

    eventually(lambda: site.starts.read_text().split() == ids(2))
    eventually(lambda: invoke(site, outbox_app, "status", "--check").exit_code == 0)


@pytest.mark.parametrize(("timeout", "exit_code"), [(10_000, 0), pytest.param(5000, 1, marks=pytest.mark.extended)])
def test_longer_timeout_allows_a_long_run(site, timeout, exit_code):
    _, result = hang(site, FUNCTIONS["sync"], timeout)
    assert result.exit_code == exit_code


@pytest.mark.extended
@pytest.mark.parametrize("form", ["sync", "sync transaction"])
def test_killed_run_is_repeated_before_a_later_run_starts(site, form):
    worker, _ = hang(site, FUNCTIONS[form])
    with site.connect() as connection:
        connection.execute("UPDATE consumer_schedules SET last_job_id = NULL")  # as if the run had been requeued
        site.consumer()
        eventually(lambda: site.waiting() == 2, 60)
        assert site.starts.read_text().split() == ids(2)[:1]
        worker.kill()
        worker.wait()
        connection.execute("UPDATE message_failures SET next_attempt_at = now()")  # its lease expires
    eventually(lambda: site.starts.read_text().split() == [ids(2)[0], *ids(2)], 60)


def postpone(job, session):
    raise RetryLater(600)


@pytest.mark.parametrize(("handler", "state"), [(fail, "retrying"), (postpone, "postponed")])
def test_remedy_ends_a_run_that_keeps_failing_or_waiting(started, handler, state):
    scene, worker = started(periodic(handler, retry=Retry(first_seconds=600)))
    connection = scene.production.db
    backdate_starts(connection)
    miss(scene.production, 1)
    step(worker)
    connection.execute("UPDATE message_failures SET next_attempt_at = now()")
    step(worker)  # another attempt does not restart the hour
    age(connection, 3500)
    assert check(scene) == (0, ["warn  schedule-blocked"])
    age(connection, 3700)
    assert check(scene) == STUCK
    assert ("schedule-blocked", "error", "ledger") in problem_labels(scene)

    printed = output(scene, outbox_app, "status")
    assert f"which is {state}" in " ".join(printed.split())
    [cancel] = re.findall(r"`consumer (jobs\s+cancel[^`]+)`", printed)
    output(scene, app, *cancel.split())
    step(worker)
    assert check(scene) == (0, [])


def problem_labels(scene):
    settings = RelaySettings(
        database_url=scene.production.url, redis_url=scene.outbox.redis_url, key_prefix=scene.outbox.prefix
    )
    gauges = Gauges(settings, "public")
    return eventually(lambda: gauges.latest().series.get("outbox_problems"))


def test_time_before_a_runs_first_start_does_not_count(started):
    seen = []

    def run(job):
        age(scene.production.db, 7200)
        seen.append(check(scene))

    scene, worker = started(periodic(run))
    assert Schedules("ledger").run_now(scene.production.db, "interest", datetime.now(UTC), None)
    scene.production.db.execute("UPDATE message_failures SET first_failed_at = now() - interval '1 day'")
    eventually(lambda: step(worker) or seen)
    assert seen == [(0, [])]
