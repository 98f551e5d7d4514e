"""Timers and periodic tasks, on a stopped clock."""

import pytest

from outbox.scheduler import Scheduler, Timer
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
