"""Schedules on real servers whose clock is corrected. The tests shift the time that workers read from the database."""

from __future__ import annotations

from datetime import timedelta

import pytest

from consumer import Consumer, Retry
from consumer.ledger.schedules import Schedules
from tests.consumer.worker.fetching.test_schedule_status import MISSED, QUIET, check, listed, make_due
from tests.consumer.worker.fetching.test_schedules import PERIOD, column, miss, periodic, step, ticks
from tests.consumer.worker.fetching.test_schedules import started as started
from tests.support.relay_harness import TOPIC, note

pytestmark = pytest.mark.long
QUERIES = Schedules("ledger")


class Site:
    """Two workers of a schedule. Times are counted in periods from now."""

    def __init__(self, scenes, monkeypatch, **options):
        self.ran, self.periods = [], 0
        load = Schedules.load

        def shifted(*arguments):
            now, stored = load(*arguments)
            return now + self.periods * PERIOD, stored

        monkeypatch.setattr(Schedules, "load", shifted)
        self.scene = scene = scenes(consumer=periodic(self.run, **options))
        self.database, self.db = scene.production, scene.production.db
        self.workers = [scene.worker(), scene.worker()]
        self.visit(0)

    def run(self, job, session):
        self.ran.append((job.run_at - ticks(1)[0]) // PERIOD)

    def visit(self, *times):
        for self.periods in times:
            self.workers.reverse()
            for worker in self.workers:
                step(worker)
            self.db.execute("DELETE FROM processed_messages WHERE outcome = 'applied'")  # as if they had expired


def reports(caplog):
    return [record for record in caplog.records if getattr(record, "action", None) == "schedule_ahead"]


def test_schedule_goes_on_and_no_tick_runs_twice(scenes, monkeypatch):
    site = Site(scenes, monkeypatch)
    site.visit(4, 5, 0)
    assert column(site.database, "SELECT next_tick FROM consumer_schedules") == [ticks(1)[0] + PERIOD]
    site.visit(1, 2, 3, 4, 5, 6)
    assert site.ran == [4, 5, 1, 2, 3, 6]


def test_wait_for_ticks_that_were_caught_up_early_is_logged_once_by_each_worker(scenes, monkeypatch, caplog):
    site = Site(scenes, monkeypatch, catch_up=True)
    site.visit(3)
    assert not reports(caplog)
    site.visit(0, 1, 2, 3, 4)
    assert site.ran == [1, 2, 3, 4]
    assert len(reports(caplog)) == 2


def test_workers_that_see_the_same_skipped_tick_add_it_once(scenes, monkeypatch):
    site = Site(scenes, monkeypatch)
    site.visit(4)
    site.periods = 1
    now, stored = QUERIES.load(site.db)
    schedule, old = periodic().schedules[0], stored["interest"].progress
    tick, new = schedule.advance(old, now)
    site.visit(1)
    assert not QUERIES.advance(site.db, schedule, old, new, tick)
    assert site.ran == [4, 1]


def test_operator_can_add_a_run_after_a_correction(scenes, monkeypatch):
    site = Site(scenes, monkeypatch)
    site.visit(4, 0)
    [previous] = column(site.database, "SELECT last_job_id FROM consumer_schedules")
    assert QUERIES.run_now(site.db, "interest", QUERIES.load(site.db)[0], previous)
    site.visit(0, 1)
    assert site.ran == [4, 0, 1]


def test_job_that_was_added_just_before_the_correction_runs(scenes, monkeypatch):
    site = Site(scenes, monkeypatch, catch_up=True)
    site.periods = 1
    site.workers[0]._fetcher._ticker._timer.trigger(-3600)
    site.workers[0]._fetcher._ticker.run_due()
    site.db.execute(
        "UPDATE message_failures SET next_attempt_at = next_attempt_at + %s, due_set_at = due_set_at + %s",
        (PERIOD, PERIOD),
    )
    site.visit(0, 2)
    assert site.ran == [1, 2]


@pytest.mark.parametrize("ahead", [timedelta(), PERIOD])
def test_retry_waits_for_its_delay_and_no_longer(scenes, monkeypatch, ahead):
    monkeypatch.setattr(Site, "run", lambda self, job, session: 1 / 0)
    site = Site(scenes, monkeypatch, retry=Retry(first_seconds=600))
    site.visit(4)
    [delay] = column(site.database, "SELECT next_attempt_at - due_set_at FROM message_failures")
    site.db.execute(
        "UPDATE message_failures SET next_attempt_at = next_attempt_at + %s, due_set_at = due_set_at + %s",
        (ahead, ahead),
    )
    site.visit(1)
    query = "SELECT next_attempt_at - due_set_at, due_set_at <= now(), attempts FROM message_failures"
    assert site.db.execute(query).fetchall() == [(delay, True, 1)]
    assert column(site.database, "SELECT next_tick FROM consumer_schedules") == [ticks(1)[0] + PERIOD]


def pass_ticks_early(database, periods):
    """Store what a worker that catches up leaves after the clock has been ahead."""
    last = ticks(1)[0] + periods * PERIOD
    database.db.execute("UPDATE consumer_schedules SET checked_until = %s, next_tick = %s", (last, last + PERIOD))


def test_check_fails_while_a_schedule_leaves_out_ticks_and_its_remedy_ends_that(started):
    scene, worker = started(periodic())
    pass_ticks_early(scene.production, 3)
    step(worker)
    assert check(scene) == (1, ["FAIL  schedule-ahead"])

    renamed = Consumer("ledger", queues=[TOPIC])
    renamed.periodic(every=PERIOD, type="interest_2")(note)
    worker.close()
    step(scene.worker(consumer=renamed))
    assert check(scene) == QUIET


def test_check_passes_if_the_clock_was_ahead_between_two_ticks(started):
    scene, worker = started(periodic())
    scene.production.db.execute("UPDATE consumer_schedules SET checked_until = next_tick - interval '1 s'")
    step(worker)
    assert check(scene) == QUIET


def test_check_passes_while_a_schedule_runs_its_skipped_ticks(scenes, monkeypatch):
    site = Site(scenes, monkeypatch)
    site.visit(4, 0)
    assert check(site.scene) == QUIET


def test_stopped_workers_are_reported_although_the_last_run_finished_under_a_later_clock(started):
    scene, worker = started(periodic())
    miss(scene.production, 1)
    step(worker)
    worker.close()
    make_due(scene, 600)
    scene.production.db.execute("UPDATE processed_messages SET processed_at = now() + interval '2 days'")
    assert (listed(scene), check(scene)) == ([("overdue", "completed")], MISSED)
