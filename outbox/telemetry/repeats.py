"""Rate-limit repeated log messages, so that an outage cannot fill the disk.

`Throttle` repeats a message about a lasting condition. `RepeatLimiter` logs the first few of many separate failures,
followed by one count per minute.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Hashable
from dataclasses import dataclass
from typing import Final

from outbox import clock

#: The grouping key. Its names must come from code, not from data.
RepeatKey = tuple[str, str]

#: The summary interval, and the idle time after which a count resets.
SECONDS: Final = 60.0
#: Maximum distinct keys. Further keys share one counter.
_MAX_KEYS: Final = 1000
_OVERFLOW_KEY: Final = ("other", "various errors")


class Throttle:
    """Allows one message per condition in each period of `seconds`; by default, only one ever."""

    def __init__(self, seconds: float = math.inf) -> None:
        self._seconds = seconds
        self._logged_at: dict[Hashable, float] = {}

    def allows(self, condition: Hashable = None) -> bool:
        """Return whether to log the condition now, and if so, start its next period."""
        now = clock.monotonic()
        is_due = now - self._logged_at.get(condition, -math.inf) >= self._seconds
        if is_due:
            self._logged_at[condition] = now
        return is_due

    def retain(self, conditions: Container[Hashable]) -> None:
        """Forget the other conditions, which have ended, so that their recurrence is logged at once."""
        self._logged_at = {condition: at for condition, at in self._logged_at.items() if condition in conditions}


@dataclass(slots=True)
class _Occurrences:
    interval_end: float
    count: int = 0
    previous_count: int = 0  # count at the start of the interval
    last_detail: str = ""


class RepeatLimiter:
    """Counts occurrences by key, resetting after an idle minute.

    Args:
        limit: Number of occurrences logged individually.
        clock: Returns seconds.
    """

    def __init__(self, limit: float, clock: Callable[[], float] = clock.monotonic) -> None:
        self._limit, self._clock = limit, clock
        self._occurrences: dict[RepeatKey, _Occurrences] = {}

    def record(self, key: RepeatKey, detail: str = "") -> int:
        """Count an occurrence and return its 1-based ordinal. `take_summaries` reports those beyond `limit`."""
        if key not in self._occurrences and len(self._occurrences) >= _MAX_KEYS:
            key = _OVERFLOW_KEY
        occurrences = self._occurrences.setdefault(key, _Occurrences(self._clock() + SECONDS))
        occurrences.count, occurrences.last_detail = occurrences.count + 1, detail
        return occurrences.count

    def take_summaries(self, flush: bool = False) -> list[tuple[RepeatKey, int, str]]:
        """Return (key, suppressed count, last detail) for each key whose interval has ended.

        Args:
            flush: Include unfinished intervals, for the final call.
        """
        now, summaries = self._clock(), []
        for key, occurrences in list(self._occurrences.items()):
            if now < occurrences.interval_end and not flush:
                continue
            if (suppressed := occurrences.count - max(occurrences.previous_count, self._limit)) > 0:
                summaries.append((key, int(suppressed), occurrences.last_detail))
            if occurrences.count == occurrences.previous_count:
                del self._occurrences[key]
            occurrences.previous_count, occurrences.interval_end = occurrences.count, now + SECONDS
        return summaries
