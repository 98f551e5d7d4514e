"""Timers and periodic tasks, on a fake clock."""

from types import SimpleNamespace

import pytest

from outbox.scheduler import Scheduler, Timer


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100)
    monkeypatch.setattr("outbox.scheduler.clock", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def test_tasks_run_immediately_and_then_at_their_intervals(clock):
    scheduler, runs = Scheduler(), []
    scheduler.every(2, lambda: runs.append(("a", clock.now)))
    scheduler.every(3, lambda: runs.append(("b", clock.now)))
    for clock.now in range(100, 105):
        scheduler.run_due()
    assert runs == [("a", 100), ("b", 100), ("a", 102), ("b", 103), ("a", 104)]


@pytest.mark.parametrize("delay", [0, 600])
def test_returned_delay_replaces_the_interval(clock, delay):
    scheduler = Scheduler()
    timer = scheduler.every(10, lambda: delay)
    scheduler.run_due()
    assert timer.due_at == 100 + delay


def test_failed_task_and_later_tasks_stay_due(clock):
    scheduler = Scheduler()
    timers = [scheduler.every(10, task) for task in (lambda: None, lambda: 1 / 0, lambda: None)]
    with pytest.raises(ZeroDivisionError):
        scheduler.run_due()
    assert [timer.is_due() for timer in timers] == [False, True, True]


def test_trigger_advances_a_timer_but_never_postpones_it(clock):
    timer = Timer()
    timer.reset(10)
    timer.trigger(5)
    timer.trigger(20)
    assert timer.due_at == 105
