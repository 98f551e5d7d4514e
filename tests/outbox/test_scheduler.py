"""Timers and periodic tasks, on a stopped clock."""

import random

import pytest

from outbox.scheduler import QUIET_SECONDS, AlignedPace, Pace, Scheduler, Timer
from tests.support import loop_clock


@pytest.fixture
def start():
    loop_clock.stop()
    return loop_clock.now()


def test_tasks_run_immediately_and_then_at_their_intervals(start):
    scheduler, runs = Scheduler(), []
    scheduler.every(2, lambda: runs.append(("a", loop_clock.now() - start)))
    scheduler.every(3, lambda: runs.append(("b", loop_clock.now() - start)))
    for _ in range(5):
        scheduler.run_due()
        loop_clock.advance(1)
    assert runs == [("a", 0), ("b", 0), ("a", 2), ("b", 3), ("a", 4)]


@pytest.mark.parametrize("delay", [0, 600])
def test_returned_delay_replaces_the_interval(start, delay):
    scheduler = Scheduler()
    timer = scheduler.every(10, lambda: delay)
    scheduler.run_due()
    assert timer.due_at == start + delay


def test_failed_task_and_later_tasks_stay_due(start):
    scheduler = Scheduler()
    timers = [scheduler.every(10, task) for task in (lambda: None, lambda: 1 / 0, lambda: None)]
    with pytest.raises(ZeroDivisionError):
        scheduler.run_due()
    assert [timer.is_due() for timer in timers] == [False, True, True]


def test_trigger_advances_a_timer_but_never_postpones_it(start):
    timer = Timer()
    timer.reset(10)
    timer.trigger(5)
    timer.trigger(20)
    assert timer.due_at == start + 5


def wake_ups(work_seconds, seed, is_resting=False):
    """Run a relay's timers from random phases, and return the times at which the loop wakes after its first minute."""
    generator = random.Random(seed)
    pace = AlignedPace()
    settled = loop_clock.now() + 60
    timers = [(pace.timer(), intervals) for intervals in [(1, 10), (1, 60), (1, 5), (5, 60), (5, 15)]]
    for timer, _ in timers:
        timer.due_at = loop_clock.now() + generator.uniform(0, 5)
    times = []
    while len(times) < 20:
        sleep_seconds = min(timer.due_at for timer, _ in timers) - loop_clock.now()
        if sleep_seconds > 0:
            loop_clock.advance(sleep_seconds + 0.001)
        if loop_clock.now() > settled:
            times.append(loop_clock.now())
        if not is_resting:
            pace.wake()
        for timer, intervals in timers:
            if timer.is_due():
                loop_clock.advance(generator.uniform(0, work_seconds))
                timer.reset(*intervals)
    return times


@pytest.mark.parametrize(("is_resting", "interval"), [(False, 1), (True, 5)])
@pytest.mark.parametrize("work_seconds", [0, 0.05])
def test_aligned_timers_share_one_wake_up(start, work_seconds, is_resting, interval):
    for seed in range(10):
        times = wake_ups(work_seconds, seed, is_resting)
        assert times[-1] - times[0] == pytest.approx(interval * (len(times) - 1), abs=0.01)


def test_aligned_timer_waits_between_half_and_all_of_its_interval(start):
    generator = random.Random(1)
    pace = AlignedPace()
    timer = pace.timer()
    for _ in range(1000):
        loop_clock.advance(10 ** generator.uniform(-6, 2))  # very cheap and very slow work
        pace.wake()
        seconds = 10 ** generator.uniform(-2, 2)
        timer.reset(seconds)
        assert 0.499 < (timer.due_at - loop_clock.now()) / seconds < 1.001


def test_aligned_timer_can_stay_due(start):
    timer = AlignedPace().timer()
    timer.reset(0)
    assert timer.is_due()


@pytest.mark.parametrize(("resting_seconds", "expected"), [(0, 2), (5, 5), (600, 60)])
def test_rest_lengthens_an_interval_to_at_most_a_minute_until_it_ends(start, resting_seconds, expected):
    pace, scheduler = Pace(), Scheduler()
    scheduler.paced(pace, 2, lambda: None, resting_seconds=resting_seconds)
    scheduler.run_due()
    assert scheduler.due_at == pytest.approx(loop_clock.now() + 2)
    loop_clock.advance(QUIET_SECONDS)
    scheduler.run_due()
    assert scheduler.due_at == pytest.approx(loop_clock.now() + expected)
    pace.wake()
    assert scheduler.due_at <= loop_clock.now()
