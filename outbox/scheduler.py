"""Timers and periodic tasks for the relay and worker loops.

Nothing here starts a thread or sleeps. A loop checks its timers or calls `Scheduler.run_due` between units of work, so
tasks can share its connections. All times are `clock.monotonic` seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from outbox import clock

#: Returns the seconds until its next run, or None for its regular interval.
Task = Callable[[], float | None]

#: Time without work after which a loop rests.
QUIET_SECONDS = 10.0
#: Resting lengthens no interval beyond this.
_LONGEST_REST_SECONDS = 60.0


@dataclass(slots=True)
class Timer:
    """The time at which some work is next due. A new timer is due immediately."""

    due_at: float = 0.0

    def is_due(self) -> bool:
        return clock.monotonic() >= self.due_at

    def remaining_seconds(self) -> float:
        return max(self.due_at - clock.monotonic(), 0.0)

    def reset(self, seconds: float) -> None:
        """Become due `seconds` from now."""
        self.due_at = clock.monotonic() + seconds

    def trigger(self, within_seconds: float = 0.0) -> None:
        """Become due at most `within_seconds` from now. An earlier time is kept."""
        self.due_at = min(self.due_at, clock.monotonic() + within_seconds)


class Pace:
    """Slows down a loop's periodic checks while it has no work, because hosted servers bill for them."""

    def __init__(self) -> None:
        self._rest = Timer(clock.monotonic() + QUIET_SECONDS)
        self._timers: list[Timer] = []

    @property
    def is_resting(self) -> bool:
        return self._rest.is_due()

    def timer(self) -> PacedTimer:
        timer = PacedTimer(self)
        self._timers.append(timer)
        return timer

    def delay(self, seconds: float, resting_seconds: float = 0.0) -> float:
        """Return the interval that applies now. A rest never shortens it."""
        if not self.is_resting:
            return seconds
        return max(seconds, min(resting_seconds, _LONGEST_REST_SECONDS))

    def wake(self) -> None:
        """Record work or an error. If that ends a rest, every timer becomes due."""
        if self.is_resting:
            for timer in self._timers:
                timer.trigger()
        self._rest.reset(QUIET_SECONDS)

    def hurry(self) -> None:
        """Like `wake`, but every timer becomes due even if the loop is not resting."""
        self._rest.trigger()
        self.wake()


class AlignedPace(Pace):
    """A pace whose timers become due together, on multiples of their intervals, so that they share a wake-up.

    An interval is therefore an upper bound. A timer that is reset late in its interval is aligned one turn later.
    """

    def __init__(self) -> None:
        super().__init__()
        self._origin = clock.monotonic()  # not 0, or all processes of a host would wake at the same instant

    def delay(self, seconds: float, resting_seconds: float = 0.0) -> float:
        """Return between half of the interval and all of it. The lower bound leaves time for work after a slow task."""
        interval = super().delay(seconds, resting_seconds)
        if not interval:
            return 0.0
        until_multiple = interval - (clock.monotonic() - self._origin) % interval
        return max(until_multiple, interval / 2)


class PacedTimer(Timer):
    """A timer that can have a longer interval while its loop rests. The end of a rest makes it due."""

    def __init__(self, pace: Pace) -> None:
        super().__init__()
        self._pace = pace

    def reset(self, seconds: float, resting_seconds: float = 0.0) -> None:
        """Become due after the delay that the pace chooses for these intervals."""
        super().reset(self._pace.delay(seconds, resting_seconds))


class Periodic(Protocol):
    """Work that a loop does at intervals."""

    @property
    def due_at(self) -> float:
        """The time by which the loop should call `run_due` again."""

    def run_due(self) -> None:
        """Do the work that is due, if any. It is called in each iteration, so it must otherwise return at once."""


@dataclass(frozen=True, slots=True)
class _Repeated:
    """A function as `Periodic` work."""

    task: Task
    timer: Timer
    reset: Callable[[], None]  # to the regular interval

    @property
    def due_at(self) -> float:
        return self.timer.due_at

    def run_due(self) -> None:
        if not self.timer.is_due():
            return
        delay = self.task()
        if delay is None:
            self.reset()
        else:
            self.timer.reset(delay)


class Scheduler:
    """Runs periodic work in the order in which it was added."""

    def __init__(self) -> None:
        self._work: list[Periodic] = []

    def add(self, *work: Periodic) -> None:
        """Add components that keep their own timers."""
        self._work += work

    def every(self, seconds: float, task: Task, timer: Timer | None = None) -> Timer:
        """Add a function and return its timer, with which other code can run it early."""
        timer = timer or Timer()
        self.add(_Repeated(task, timer, partial(timer.reset, seconds)))
        return timer

    def paced(self, pace: Pace, seconds: float, task: Task, *, resting_seconds: float) -> Timer:
        """Like `every`, with a longer interval while the loop rests."""
        timer = pace.timer()
        self.add(_Repeated(task, timer, partial(timer.reset, seconds, resting_seconds)))
        return timer

    @property
    def due_at(self) -> float:
        """The time at which the next work is due."""
        return min((work.due_at for work in self._work), default=math.inf)

    def postpone(self) -> None:
        """Make each function wait for its full interval."""
        for work in self._work:
            if isinstance(work, _Repeated):
                work.reset()

    def run_due(self) -> None:
        """Run the work that is due. If a function raises, it stays due, and so does the work after it."""
        for work in self._work:
            work.run_due()
