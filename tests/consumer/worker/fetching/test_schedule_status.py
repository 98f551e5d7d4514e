"""What operators see of schedules, and the runs that they add."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import psycopg
import pytest

from consumer import Consumer, Reject, Retry
from consumer.cli import app
from consumer.ledger.operator.schedule_reports import list_schedules
from consumer.ledger.pauses import Pauses
from consumer.ledger.schedules import Schedules
from outbox.cli import app as outbox_app
from outbox.metrics.gauges import Gauges
from outbox.settings import RelaySettings
from tests.consumer.worker.fetching.test_schedules import PERIOD, column, ids, miss, output, periodic, step, ticks
from tests.consumer.worker.fetching.test_schedules import started as started
from tests.support import cached_cli
from tests.support.browser import PHONE, open_page, serve
from tests.support.browser import browser as browser
from tests.support.dashboard import UNSAFE_TEXT, client, csrf_field, log_in
from tests.support.forms import form, messages
from tests.support.relay_harness import TOPIC, note
from tests.support.waiting import eventually

QUERIES = Schedules("ledger")
QUIET, MISSED = (0, []), (1, ["FAIL  schedule-overdue"])


def fail(job, session):
    raise ValueError


def reject(job, session):
    raise Reject("not today")


def listed(scene):
    return [(each.state, each.last_outcome) for each in list_schedules(scene.production.db, "public").get("ledger", ())]


def make_due(scene, seconds):
    """Let the next tick have been due for `seconds`, and the last job be as old."""
    scene.production.db.execute("UPDATE consumer_schedules SET next_tick = now() - %s * interval '1 s'", (seconds,))
    scene.production.db.execute("UPDATE processed_messages SET processed_at = now() - %s * interval '1 s'", (seconds,))


def run_now(scene, previous=None):
    return QUERIES.run_now(scene.production.db, "interest", datetime.now(UTC), previous)


@pytest.mark.long
@pytest.mark.parametrize(
    ("handler", "outcome", "after_expiry"), [(note, "completed", None), (reject, "failed", "failed")]
)
def test_outcome_before_and_after_the_ledger_row_expires(started, handler, outcome, after_expiry):
    scene, worker = started(periodic(handler))
    miss(scene.production, 1)
    step(worker)
    assert listed(scene) == [("scheduled", outcome)]
    scene.production.db.execute("DELETE FROM processed_messages")
    assert listed(scene) == [("scheduled", after_expiry)]


def test_schedules_are_listed_by_type(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(
            "INSERT INTO consumer_schedules (consumer, type, definition, checked_until, next_tick)"
            " SELECT 'ledger', unnest(ARRAY['b', 'c', 'a']), 'every 20 s', now(), now()"
        )
        assert [each.type for each in list_schedules(connection, "public")["ledger"]] == ["a", "b", "c"]


@pytest.mark.long
def test_retrying_run_blocks_the_schedule_once_a_tick_is_due(started):
    scene, worker = started(periodic(fail, retry=Retry(first_seconds=600)))
    miss(scene.production, 1)
    step(worker)
    assert listed(scene) == [("scheduled", "retrying")]
    make_due(scene, 1)
    assert "(retrying), next run blocked since" in output(scene, app, "status", "ledger")
    output(scene, app, "jobs", "cancel", "ledger", ids(1)[0])
    assert listed(scene) == [("due", "cancelled")]


@pytest.mark.long
def test_run_in_progress_blocks_the_schedule_only_if_it_is_long(started):
    seen = []

    def run(job):
        seen.extend(listed(scene))  # its tick is old, and so is the next
        make_due(scene, 600)
        seen.extend(listed(scene))

    scene, worker = started(periodic(run, catch_up=True))
    miss(scene.production, 2)
    eventually(lambda: step(worker) or seen)
    assert seen[:2] == [("due", "running"), ("blocked", "running")]


@pytest.mark.long
def test_run_with_an_expired_lease_is_running_only_while_its_row_is_locked(started):
    scene, _ = started(periodic())
    assert run_now(scene)
    scene.production.db.execute("UPDATE message_failures SET lease = gen_random_uuid(), next_attempt_at = now()")
    with psycopg.connect(scene.production.url) as connection:
        connection.execute("SELECT FROM message_failures FOR UPDATE")
        assert listed(scene) == [("scheduled", "running")]
    assert listed(scene) == [("scheduled", "waiting")]


@pytest.mark.long
def test_tick_without_a_worker_is_due_and_then_overdue(started):
    scene, _ = started(periodic())
    make_due(scene, 1)
    assert listed(scene) == [("due", None)]
    make_due(scene, 600)
    assert json.loads(output(scene, app, "status", "ledger", "--json"))["schedules"][0]["state"] == "overdue"


@pytest.mark.long
def test_table_without_the_topic_is_listed(started):
    scene, _ = started(periodic())
    scene.production.db.execute("ALTER TABLE consumer_schedules DROP COLUMN topic")
    assert listed(scene) == [("scheduled", None)]


@pytest.mark.long
@pytest.mark.parametrize(("handler", "state"), [(note, "scheduled"), (fail, "blocked")])
def test_removed_schedule_leaves_the_list_and_returns_after_a_rollback(started, handler, state):
    consumer = periodic(handler, retry=Retry(first_seconds=600))
    scene, worker = started(consumer)
    assert run_now(scene)
    step(worker)
    step(scene.worker(consumer=Consumer("ledger", queues=[TOPIC])))
    assert listed(scene) == []
    miss(scene.production, 1)
    step(scene.worker())
    assert listed(scene)[0][0] == state
    assert (ids(1)[0] in scene.production.effects()) == (handler is note)


@pytest.mark.long
def test_run_now_uses_the_schedules_queue_and_keeps_the_ticks(started):
    consumer, seen = Consumer("ledger", queues=[TOPIC, "other"]), []
    consumer.periodic(every=PERIOD, type="interest", queue="other", catch_up=True)(lambda job, _: seen.append(job))
    scene, worker = started(consumer)
    miss(scene.production, 2)
    assert run_now(scene)
    step(worker)
    assert {job.topic for job in seen} == {"queue/other"}
    assert [job.run_at for job in seen[1:]] == ticks(2)
    assert column(scene.production, "SELECT next_tick FROM consumer_schedules") == [ticks(1)[0] + PERIOD]


@pytest.mark.long
def test_runs_do_not_overlap(started):
    scene, _ = started(periodic())
    miss(scene.production, 1)
    now, stored = QUERIES.load(scene.production.db)  # a worker finds the schedule idle

    def request(_):
        with psycopg.connect(scene.production.url, autocommit=True) as connection:
            return QUERIES.run_now(connection, "interest", datetime.now(UTC), None)

    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(request, range(3))) == [False, False, True]
    schedule, old = periodic().schedules[0], stored["interest"].progress
    tick, new = schedule.advance(old, now)
    assert tick
    assert not QUERIES.advance(scene.production.db, schedule, old, new, tick)
    (job_id,) = column(scene.production, "SELECT event_id FROM message_failures")
    assert not run_now(scene, job_id)


@pytest.mark.long
def test_form_adds_one_run_and_needs_write_access(started):
    scene, worker = started(periodic())
    url, path = scene.production.url, "/consumers/ledger/"
    operator, reader = log_in(client(url)), log_in(client(url, dashboard_read_only=True))
    fields = csrf_field(operator.get(path)) | {"type": "interest", "previous": "", "shown": 1}
    assert ("Run now" in operator.get(path).text, "Run now" in reader.get(path).text) == (True, False)
    assert reader.post(path + "run", data=fields | csrf_field(reader.get(path))).status_code == 403

    def submit(**changes):
        return operator.post(path + "run", data=fields | changes, follow_redirects=True).text

    assert "has been removed" in submit(type=UNSAFE_TEXT + "\0")
    page = submit()
    assert ("Added a run of interest" in page, "Run now" in page, "Retry now" in page) == (True, True, False)
    step(worker)
    assert "already been added" in submit()  # although the first run has finished
    step(worker)
    assert len(scene.production.effects()) == 1
    Pauses("ledger").begin(scene.production.db)
    assert "Run now" not in operator.get(path).text


def offered_run(operator):
    return form(operator.get("/consumers/ledger/"), "Run now")


@pytest.mark.long
def test_run_now_tells_a_tick_from_an_added_run(started):
    scene, worker = started(periodic())
    operator = log_in(client(scene.production.url))
    miss(scene.production, 1)
    scene.production.db.execute("UPDATE consumer_schedules SET next_tick = %s", ticks(1))
    before_the_tick = offered_run(operator)
    step(worker)
    [refusal] = messages(before_the_tick.send(operator))
    assert ("its schedule has created one" in refusal, "has completed" in refusal) == (True, True)

    after_the_tick = offered_run(operator)
    assert messages(after_the_tick.send(operator))[0] == "Added a run of interest."
    [refusal] = messages(after_the_tick.send(operator))
    assert ("had already been added" in refusal, "is waiting" in refusal) == (True, True)
    step(worker)
    assert len(scene.production.effects()) == 2


@pytest.mark.long
def test_run_now_says_that_the_last_run_is_retrying(started):
    scene, worker = started(periodic(fail, retry=Retry(first_seconds=600)))
    operator = log_in(client(scene.production.url))
    assert run_now(scene)
    step(worker)
    page = offered_run(operator).send(operator)
    [refusal] = messages(page)
    assert ("is being retried" in refusal, "already" in refusal) == (True, False)
    assert form(page, "Retry now")  # the remedy that the message names
    assert column(scene.production, "SELECT count(*) FROM message_failures") == [1]


# --- problems ---------------------------------------------------------------------------------------------------------


def check(scene, *options):
    """Return the exit code of `outbox status --check`, and its problems that concern schedules."""
    env = {"DATABASE_URL": scene.production.url, "REDIS_URL": scene.outbox.redis_url}
    env["OUTBOX_KEY_PREFIX"] = scene.outbox.prefix
    result = cached_cli.invoke(outbox_app, ["status", "--check", *options], env=env)
    return result.exit_code, re.findall(r"\w+  schedule-\w+", result.stdout)


def gauge(scene):
    settings = RelaySettings(
        database_url=scene.production.url, redis_url=scene.outbox.redis_url, key_prefix=scene.outbox.prefix
    )
    gauges = Gauges(settings, "public")
    return eventually(lambda: gauges.latest().series.get("outbox_schedule_overdue_seconds"))["ledger", "interest"]


@pytest.mark.long
def test_missed_tick_of_a_stopped_consumer_is_an_error_until_a_worker_runs_it(started):
    scene, worker = started(periodic())
    worker.close()
    assert (check(scene, "--max-age", "1"), gauge(scene)) == (QUIET, 0)
    make_due(scene, 10)
    assert (check(scene), check(scene, "--max-age", "5")) == (QUIET, MISSED)
    make_due(scene, 600)
    assert (check(scene), check(scene, "--max-age", "3600")) == (MISSED, QUIET)
    assert 600 <= gauge(scene) < 700
    miss(scene.production, 1)
    step(scene.worker())
    assert (check(scene), gauge(scene)) == (QUIET, 0)


@pytest.mark.long
def test_job_that_was_created_but_never_started_is_an_error(started):
    scene, worker = started(periodic())
    assert run_now(scene)
    worker.close()
    assert check(scene) == QUIET
    scene.production.db.execute("UPDATE message_failures SET next_attempt_at = now() - interval '10 min'")
    assert (listed(scene), check(scene)) == ([("scheduled", "waiting")], MISSED)
    make_due(scene, 600)
    assert check(scene) == MISSED  # and not also blocked


@pytest.mark.long
def test_long_run_is_not_overdue(started):
    seen = []

    def run(job):
        make_due(scene, 600)
        seen.append(check(scene))

    scene, worker = started(periodic(run))
    assert run_now(scene)
    eventually(lambda: step(worker) or seen)
    assert seen == [(0, ["warn  schedule-blocked"])]


@pytest.mark.long
def test_missed_tick_of_a_running_consumer_is_an_error_after_an_hour_unless_it_is_paused(started):
    scene, _ = started(periodic())
    make_due(scene, 10)
    assert check(scene, "--max-age", "5") == QUIET  # the schedule may have been removed
    make_due(scene, 600)
    assert check(scene) == (0, ["warn  schedule-overdue"])
    make_due(scene, 4000)
    assert check(scene) == MISSED
    Pauses("ledger").begin(scene.production.db)
    assert (check(scene), gauge(scene)) == (QUIET, 0)


@pytest.mark.long
def test_forgotten_consumer_has_no_overdue_schedule(started):
    scene, worker = started(periodic(reject))
    assert run_now(scene)
    step(worker)  # its dead letter keeps it in the status
    worker.close()
    make_due(scene, 7200)
    scene.production.db.execute("UPDATE consumer_retention SET seen_at = now() - interval '2 h'")
    assert check(scene) == MISSED
    output(scene, app, "forget", "ledger", "--yes")
    assert check(scene) == (1, [])  # only its dead letter fails the check


@pytest.mark.long
@pytest.mark.xdist_group("browser")
def test_operator_finds_a_blocked_schedule_and_runs_it_again(browser, started):
    errors = [ValueError("the bank is down")]

    def pay(job, session):
        if errors:
            raise errors.pop()

    scene, worker = started(periodic(pay, retry=Retry(first_seconds=600)))
    miss(scene.production, 1)
    step(worker)
    make_due(scene, 1)
    with (
        serve(scene.production.url, scene.outbox.redis_url, scene.outbox.prefix) as url,
        open_page(browser, url, viewport=PHONE) as page,
    ):
        page.get_by_text("schedule interest of consumer ledger has been blocked").wait_for()
        page.goto(f"{url}/consumers/ledger/")
        table = page.get_by_role("table", name="Schedules")
        table.get_by_text("blocked", exact=True).wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        table.get_by_role("link").click()
        page.get_by_text("the bank is down").first.wait_for()
        page.go_back()

        output(scene, app, "jobs", "cancel", "ledger", ids(1)[0])
        step(worker)
        table.get_by_role("button", name="Run now: interest").click()
        page.get_by_role("status").get_by_text("Added a run of interest").wait_for()
        step(worker)
        table.get_by_text("completed").wait_for()
        table.get_by_role("link").click()
        page.get_by_text("completed").first.wait_for()
