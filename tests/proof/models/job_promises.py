"""The reference model of task calls and schedules, as docs/how-to/tasks.md, jobs.md and schedules.md describe them.

It sees what an application sees: its own calls, their results, the starts and ends of its functions, and the effects
that were committed. Times are in seconds since the Unix epoch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

#: How a function's run ends. After "fails", which includes the death of its worker, the job is retried.
Ending = Literal["returns", "fails", "rejects"]
State = Literal["waiting", "running", "retrying", "completed", "dead", "cancelled", "replaced"]

#: The interval of every schedule.
PERIOD_SECONDS = 3600


@dataclass(slots=True)
class Call:
    """A committed call of the task.

    Attributes:
        key: Its ``unique`` key.
        is_optional: The manual allows it both to run and to be dropped.
    """

    key: str | None
    run_at: float | None
    expires: float | None
    state: State = "waiting"
    has_started: bool = False
    is_optional: bool = False


class Calls:
    """The calls of one task, numbered in the order of their commits."""

    def __init__(self) -> None:
        self.calls: list[Call] = []

    def _others(self, number: int, *, later: bool = False) -> list[Call]:
        """Return the other calls with the same key, or only the later ones."""
        call = self.calls[number]
        candidates = self.calls[number:] if later else self.calls
        return [other for other in candidates if other is not call and call.key and other.key == call.key]

    def enqueue(self, call: Call) -> None:
        """A newer call replaces a retry, and a waiting call that has ``run_at``."""
        self.calls.append(call)
        for earlier in self._others(len(self.calls) - 1):
            if earlier.state == "dead" or earlier.has_started:
                earlier.is_optional = True
            is_debounced = earlier.state == "waiting" and earlier.run_at is not None and not earlier.has_started
            if is_debounced or earlier.state == "retrying":
                earlier.state = "replaced"

    def cancel(self, number: int, succeeded: bool, *, may_be_claimed: bool) -> None:
        """A waiting call can be cancelled unless a worker has claimed it. A completed one cannot."""
        call = self.calls[number]
        if succeeded:
            assert call.state != "completed", f"call {number} was reported as cancelled after it had completed"
            call.state = "cancelled"
        elif call.state == "waiting" and not call.is_optional:
            assert may_be_claimed, f"call {number} is waiting, but could not be cancelled"

    def requeue(self, number: int) -> None:
        if self.calls[number].state == "dead":
            self.calls[number].state = "waiting"

    def database_clock_reads(self, now: float) -> None:
        for call in self.calls:
            if call.expires is not None and call.expires <= now:
                call.is_optional = True

    def start(self, number: int, now: float, database_now: float) -> None:
        """A call starts only if it is wanted and due. Its first start drops the key's other waiting calls."""
        call = self.calls[number]
        assert call.state in ("waiting", "retrying"), f"call {number} started although it was {call.state}"
        assert call.run_at is None or call.run_at <= now, f"call {number} started early"
        assert call.expires is None or database_now < call.expires, f"call {number} started after its expiry"
        if not call.has_started:
            for other in self._others(number):
                if other.state == "waiting" and not other.has_started:
                    other.state = "replaced"
        call.state = "running"
        call.has_started = True

    def end(self, number: int, ending: Ending) -> None:
        call = self.calls[number]
        if call.state != "running":
            return
        if ending == "returns":
            call.state = "completed"
        elif ending == "rejects":
            call.state = "dead"
        elif any(later.state == "waiting" and not later.is_optional for later in self._others(number, later=True)):
            call.state = "replaced"
        else:
            call.state = "retrying"

    def unfinished(self) -> list[int]:
        """Return the calls that still have to run."""
        states = ("waiting", "running", "retrying", "dead")
        return [number for number, call in enumerate(self.calls) if call.state in states and not call.is_optional]

    def check_effects(self, effects: Sequence[int]) -> None:
        """Only a call that has completed takes effect, and it does so once."""
        for number, count in Counter(effects).items():
            state = self.calls[number].state
            assert count == 1, f"call {number} took effect {count} times"
            assert state == "completed", f"call {number} took effect although it was {state}"

    def check_all_done(self, effects: Collection[int]) -> None:
        """Once it is due, every call takes effect unless it was replaced or cancelled, or has expired."""
        completed = [number for number, call in enumerate(self.calls) if call.state == "completed"]
        lost = [number for number in (*self.unfinished(), *completed) if number not in effects]
        assert not lost, f"calls {lost} never took effect"


class Ticks:
    """The runs of one schedule, whatever its function is called.

    Args:
        began: When a worker first had the schedule.
    """

    def __init__(self, name: str, began: float, *, catch_up: bool) -> None:
        self.name = name
        self._began = began
        self._catch_up = catch_up
        self._running: int | None = None
        self._started: set[int] = set()
        #: For each requeued tick that has not ended, the older ones that must end first.
        self._requeued: dict[int, set[int]] = {}

    def _describe(self, tick: int) -> str:
        number = tick // PERIOD_SECONDS - int(self._began // PERIOD_SECONDS)
        return f"tick {number} of {self.name}"

    def requeue(self, ticks: Collection[int]) -> None:
        """A requeued tick waits for the older ones that were requeued with it or before it."""
        for tick in sorted(ticks):
            self._requeued[tick] = {older for older in self._requeued if older < tick}

    def start(self, tick: int, database_now: float) -> None:
        """Runs never overlap, no tick starts early, and requeued ticks run oldest first."""
        described = self._describe(tick)
        running = self._running
        self._running = tick
        assert running != tick, f"{described} ran twice at once"
        assert running is None, f"{described} overlaps {self._describe(running)}"
        assert tick % PERIOD_SECONDS == 0, f"{described} is not on the schedule"
        assert tick in self._started or tick <= database_now, f"{described} started early"
        if older := self._requeued.get(tick):
            raise AssertionError(f"{described} overtook the requeued {self._describe(min(older))}")
        self._started.add(tick)

    def end(self, tick: int, ending: Ending) -> None:
        self._running = None
        if ending != "fails":
            self._requeued.pop(tick, None)
            for older in self._requeued.values():
                older.discard(tick)

    def check_effects(self, effects: Sequence[int]) -> None:
        """No tick takes effect twice, even after a rename or a change of the clock."""
        for tick, count in Counter(effects).items():
            assert count == 1, f"{self._describe(tick)} ran twice"

    def check_all_done(self, effects: Collection[int], latest: int) -> None:
        """The latest tick has taken effect, as has each earlier one that started. With ``catch_up``, all have."""
        assert latest in effects, f"the schedule has stopped: {self._describe(latest)} did not run"
        expected = {tick for tick in self._started if tick <= latest}
        if self._catch_up:
            expected.update(range(latest, int(self._began), -PERIOD_SECONDS))
        for tick in sorted(expected):
            assert tick in effects, f"{self._describe(tick)} is lost"
