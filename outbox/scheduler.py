"""Timers and periodic tasks for the relay and worker loops.

Nothing here starts a thread or sleeps. A loop checks its timers or calls `Scheduler.run_due` between units of work, so
tasks can share its connections. All times are `clock.monotonic` seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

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

    def timer(self, factor: float) -> Timer:
        """Return a timer whose intervals are `factor` times as long while the loop rests."""
        self._timers.append(timer := _PacedTimer(self, factor))
        return timer

    def delay(self, seconds: float, factor: float = 1.0) -> float:
        """Return the time until a `timer` that is now reset to `seconds` becomes due."""
        lengthened = min(seconds * factor, _LONGEST_REST_SECONDS) if self.is_resting else 0.0
        return max(seconds, lengthened)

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

    def delay(self, seconds: float, factor: float = 1.0) -> float:
        """Return between half of the interval and all of it. The lower bound leaves time for work after a slow task."""
        interval = super().delay(seconds, factor)
        if not interval:
            return 0.0
        until_multiple = interval - (clock.monotonic() - self._origin) % interval
        return max(until_multiple, interval / 2)


class _PacedTimer(Timer):
    def __init__(self, pace: Pace, factor: float) -> None:
        super().__init__()
        self._pace, self._factor = pace, factor

    def reset(self, seconds: float) -> None:
        """Become due after the delay that the pace chooses for this interval."""
        super().reset(self._pace.delay(seconds, self._factor))


class Scheduler:
    """Runs periodic tasks in the order in which they were added."""

    def __init__(self) -> None:
        self._tasks: list[tuple[Timer, float, Task]] = []

    def every(self, seconds: float, task: Task, timer: Timer | None = None) -> Timer:
        """Add a task and return its timer, with which other code can run it early."""
        timer = timer or Timer()
        self._tasks.append((timer, seconds, task))
        return timer

    @property
    def due_at(self) -> float:
        """The time at which the next task is due."""
        return min(timer.due_at for timer, _, _ in self._tasks)

    def postpone(self) -> None:
        """Make each task wait for its full interval."""
        for timer, seconds, _ in self._tasks:
            timer.reset(seconds)

    def run_due(self) -> None:
        """Run each due task once. If a task raises, it and the remaining tasks stay due."""
        for timer, seconds, task in self._tasks:
            if timer.is_due():
                delay = task()
                timer.reset(seconds if delay is None else delay)
