"""The clock of the relays and workers in the test process, which stands still while a test steps them.

In `STOPPED_IN`, it stops when the test creates a `Relay` or a `Worker`, and runs while any `run` call is in progress.
All loops and threads share it. Only the modules in `TIMER_MODULES` read it, so timeouts, waits and the durations of
handlers stay in real time. So does the renewal of claims, because they expire by a server's clock.
"""

from __future__ import annotations

import functools
import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

from outbox import clock
from outbox.scheduler import Scheduler, Task, Timer

#: The directories in which the clock stops by default. Elsewhere, it runs until the test calls `stop`.
STOPPED_IN = ("tests/consumer/", "tests/outbox/", "tests/support/")
#: The modules that decide when a loop's work is due, or when its time slice ends. None of them may wait in a loop until
#: a deadline, which a stopped clock would never reach.
TIMER_MODULES = (
    "consumer.copies.pages",
    "consumer.copies.resync",
    "consumer.processing.durability",
    "consumer.worker.copies",
    "consumer.worker.crashes.peers",
    "consumer.worker.fetching.fetcher",
    "consumer.worker.fetching.reclaim",
    "consumer.worker.fetching.retries",
    "consumer.worker.fetching.turns",
    "consumer.worker.maintenance",
    "consumer.worker.outboxes",
    "consumer.worker.restores.gaps",
    "outbox.postgres.partitions",
    "outbox.relay.context",
    "outbox.relay.delayed_events",
    "outbox.relay.delayed_jobs",
    "outbox.relay.inspection",
    "outbox.relay.loop",
    "outbox.relay.recovery.backfill",
    "outbox.relay.recovery.backfill_range",
    "outbox.relay.recovery.catch_up",
    "outbox.relay.snapshots",
    "outbox.scheduler",
    "outbox.transport.queue.registry",
    "outbox.transport.queue.transport",
    "outbox.transport.stream.transport",
)
#: The time that passes between two steps of `eventually` or `run_steps` in `tests.support.waiting`.
STEP_SECONDS = 0.125
#: The clock stops at a multiple of this, so that sums of whole seconds and steps have no rounding error.
_RESOLUTION_SECONDS = 2**-10

_real_time = clock.monotonic


class _Clock:
    """The state for one test."""

    def __init__(self) -> None:
        self.modules: tuple[str, ...] = TIMER_MODULES
        self._lock = threading.Lock()
        self._has_loop = False
        self._runs = 0  # calls of `run` in progress
        self._must_stop: bool | None = None  # the test's own choice, if it has made one
        # The time if stopped, otherwise the lead over real time. One value, so that reading needs no lock.
        self._setting = (False, 0.0)

    def now(self) -> float:
        is_stopped, seconds = self._setting
        return seconds if is_stopped else _real_time() + seconds

    @property
    def is_stopped(self) -> bool:
        return self._setting[0]

    def advance(self, seconds: float) -> None:
        with self._lock:
            self._setting = (self.is_stopped, self._setting[1] + seconds)

    def add_loop(self) -> None:
        with self._lock:
            self._has_loop = True
            self._update()

    def add_runs(self, number: int) -> None:
        with self._lock:
            self._runs += number
            self._update()

    def choose(self, *, must_stop: bool) -> None:
        with self._lock:
            self._must_stop = must_stop
            self._update()

    def _update(self) -> None:
        must_stop = self._must_stop
        if must_stop is None:
            must_stop = self._has_loop and not self._runs
        if must_stop and not self.is_stopped:
            self._setting = (True, math.ceil(self.now() / _RESOLUTION_SECONDS) * _RESOLUTION_SECONDS)
        elif self.is_stopped and not must_stop:
            self._setting = (False, self.now() - _real_time())


class _Thread(threading.local):
    steps = 0  # calls of `run_once`


_clock = _Clock()
_thread = _Thread()


def now() -> float:
    """Return the time that the timers see."""
    return _clock.now()


def advance(seconds: float) -> None:
    """Move the clock forward. The servers' clocks do not move: see `tests.support.clocks.age_redis`."""
    _clock.advance(seconds)


def stop(*modules: str) -> None:
    """Stop the clock now, and also during `run`. The given modules or packages read it too."""
    _clock.modules += modules
    _clock.choose(must_stop=True)


def resume() -> None:
    """Let the clock run for the rest of the test, whose timers must keep pace with a server or with another thread."""
    _clock.choose(must_stop=False)


def steps() -> int:
    """Return the number of `run_once` calls in this thread."""
    return _thread.steps


def is_stopped() -> bool:
    return _clock.is_stopped


def reset(*, stops_for_loops: bool = False) -> None:
    """Return to real time. With `stops_for_loops`, the clock stops when a loop is created."""
    global _clock
    _clock = _Clock()
    if not stops_for_loops:
        resume()


@contextmanager
def installed() -> Iterator[None]:
    """Replace `outbox.clock.monotonic`, and observe the creation, steps and runs of every loop."""
    # Imported here, because scripts that only wait for conditions import this module too.
    from consumer.worker import Worker, renewal
    from outbox.relay import Relay

    wrappers = {"__init__": _stopping, "run": _running, "run_once": _counting}
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(clock, "monotonic", _monotonic))
        stack.enter_context(mock.patch.object(renewal, "Scheduler", _RealScheduler))
        stack.enter_context(mock.patch.object(renewal, "clock", SimpleNamespace(monotonic=_real_time)))
        for loop in (Relay, Worker):
            for name, wrap in wrappers.items():
                method = getattr(loop, name)
                stack.enter_context(mock.patch.object(loop, name, functools.wraps(method)(wrap(method))))
        yield


def _monotonic() -> float:
    caller = sys._getframe(1).f_globals.get("__name__", "")
    return _clock.now() if caller.startswith(_clock.modules) else _real_time()


def _stopping(create: Callable[..., None]) -> Callable[..., None]:
    def wrapper(*arguments: Any, **options: Any) -> None:
        _clock.add_loop()
        create(*arguments, **options)

    return wrapper


def _running(run: Callable[[Any], None]) -> Callable[..., None]:
    def wrapper(loop: Any) -> None:
        own = _clock  # the thread may outlive its test
        own.add_runs(1)
        try:
            run(loop)
        finally:
            own.add_runs(-1)

    return wrapper


def _counting(run_once: Callable[[Any], Any]) -> Callable[..., Any]:
    def wrapper(loop: Any) -> Any:
        _thread.steps += 1
        return run_once(loop)

    return wrapper


class _RealTimer(Timer):
    def is_due(self) -> bool:
        return _real_time() >= self.due_at

    def reset(self, seconds: float) -> None:
        self.due_at = _real_time() + seconds


class _RealScheduler(Scheduler):
    def every(self, seconds: float, task: Task, timer: Timer | None = None) -> Timer:
        return super().every(seconds, task, timer or _RealTimer())
