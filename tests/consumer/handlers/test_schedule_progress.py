"""Which ticks a schedule runs while the clock jumps."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from consumer.schedules import Interval, Schedule, parse_definition, parse_rule

START = datetime(2026, 10, 20, 0, 30, tzinfo=UTC)
SECOND, MINUTE, HOUR, DAY = timedelta(seconds=1), timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)


class Timeline:
    """A schedule that was created at `created`."""

    def __init__(self, rule=None, *, catch_up=False, created=START):
        self.schedule = Schedule("bill", "queue/bills", rule or Interval(HOUR), catch_up)
        self.progress = self.schedule.start(created)

    def at(self, now, limit=1000):
        """Return the ticks that run while the clock shows `now`."""
        ran = []
        while len(ran) < limit:
            checked_until = self.progress.checked_until
            tick, self.progress = self.schedule.advance(self.progress, now)
            assert self.progress.checked_until >= checked_until
            if tick is None:
                break
            ran.append(tick)
        return ran

    def hours(self, *hours):
        """Visit the half hour after each of these ticks, and return the ticks that ran. All count from `START`."""
        return [(tick - START) // HOUR + 1 for hour in hours for tick in self.at(START + hour * HOUR)]


def test_schedule_goes_on_after_a_correction_and_omits_the_ticks_that_ran_early():
    timeline = Timeline()
    assert timeline.hours(1, 48, 49) == [1, 48, 49]
    assert timeline.hours(*range(1, 52)) == [*range(2, 48), 50, 51]


def test_ticks_that_fell_due_under_the_wrong_clock_count_as_missed():
    assert Timeline().hours(1, 48, 3, 4) == [1, 48, 3, 4]


def test_clock_is_wrong_again_before_it_has_reached_the_first_error():
    timeline = Timeline()
    assert timeline.hours(10, 20, 1, 5, 1) == [10, 20, 1, 5]
    assert timeline.hours(*range(22)) == [hour for hour in range(2, 22) if hour not in (5, 10, 20)]


def test_catching_up_continues_after_the_last_tick_that_ran_early():
    timeline = Timeline(catch_up=True)
    assert len(timeline.at(START + 2 * DAY, limit=5)) == 5
    assert timeline.hours(*range(8)) == [6, 7]


@pytest.mark.parametrize(("catch_up", "expected"), [(False, [1, 4]), (True, [1, 2, 3, 4])])
def test_schedule_that_was_created_under_the_wrong_clock_starts_at_the_correction(catch_up, expected):
    assert Timeline(catch_up=catch_up, created=START + 2 * DAY).hours(0, 1, 4) == expected


@pytest.mark.parametrize("catch_up", [False, True])
def test_clock_that_is_behind_for_a_while_repeats_nothing(catch_up):
    timeline = Timeline(catch_up=catch_up)
    assert timeline.hours(*range(10)) == [*range(1, 10)]
    assert timeline.hours(2, 3, -100_000, 9, 10) == [10]


def test_small_step_back_does_not_revive_a_tick_that_an_outage_skipped():
    timeline, tick = Timeline(), START + 30 * MINUTE + DAY
    assert timeline.at(tick + SECOND) == [tick]
    assert timeline.at(tick - 3 * SECOND) + timeline.at(tick + SECOND) == []


def test_schedule_goes_on_although_the_previous_release_keeps_resetting_its_next_tick():
    timeline, ran = Timeline(Interval(SECOND)), []
    assert timeline.at(START + 90 * SECOND)
    for seconds in range(1, 92):
        timeline.progress = replace(timeline.progress, next_tick=timeline.progress.checked_until + SECOND)
        ran += timeline.at(START + seconds * SECOND)
    assert [(tick - START).seconds for tick in ran] == [*range(1, 90), 91]


def test_short_outages_neither_fill_the_row_nor_displace_a_jump():
    timeline = Timeline()
    timeline.hours(*range(48, 600, 3))
    assert len(timeline.progress.skipped) == 32
    assert timeline.hours(1, 2) == [1, 2]


@pytest.mark.parametrize("catch_up", [False, True])
@pytest.mark.parametrize("rule", [Interval(HOUR), parse_rule("0 */2 * * *", None, "Europe/Berlin")], ids=str)
@pytest.mark.long
def test_each_tick_that_the_clock_passes_has_run_exactly_once(rule, catch_up):
    for seed in range(20):
        generator = random.Random(seed)
        timeline, ran, now = Timeline(rule, catch_up=catch_up), [], START
        for _ in range(12):
            now += generator.choice([SECOND, MINUTE, HOUR]) * generator.randint(-70, 70)
            ran += timeline.at(now)
            for _ in range(generator.randint(0, 4)):
                tick = rule.after(now)
                now = tick + SECOND * generator.random()
                ran += timeline.at(now)
                assert tick in ran, seed
        assert len(ran) == len(set(ran)), seed


@pytest.mark.parametrize(
    "rule",
    [
        *(Interval(length) for length in (SECOND, 1.5 * SECOND, 90 * SECOND, MINUTE, 2 * HOUR, DAY, 366 * DAY)),
        *(parse_rule("0 3 * * mon-fri", None, zone) for zone in (None, "Europe/Berlin")),
    ],
    ids=str,
)
def test_status_reads_the_rule_from_its_definition(rule):
    assert parse_definition(str(rule)) == rule
