"""Rate-limit repeated log messages, so that an outage cannot fill the disk.

The first few are logged individually, followed by one count per minute.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

#: The grouping key. Its names must come from code, not from data.
Kind = tuple[str, str]

#: The summary interval, and the idle time after which a count resets.
SECONDS: Final = 60.0
#: Maximum distinct kinds. Further kinds share one counter.
_MOST: Final = 1000
_OTHERS: Final = ("others", "of many kinds")


@dataclass(slots=True)
class _Run:
    until: float  # end of the current interval
    number: int = 0
    before: int = 0  # count at the start of the interval
    last: str = ""


class RepeatLimiter:
    """Counts occurrences by kind, resetting after an idle minute.

    Args:
        few: Number of occurrences logged individually.
        clock: Returns seconds.
    """

    def __init__(self, few: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._few, self._clock = few, clock
        self._runs: dict[Kind, _Run] = {}

    def meet(self, kind: Kind, what: str = "") -> int:
        """Count an occurrence and return its 1-based ordinal. `more` reports those beyond `few`."""
        if kind not in self._runs and len(self._runs) >= _MOST:
            kind = _OTHERS
        run = self._runs.setdefault(kind, _Run(self._clock() + SECONDS))
        run.number, run.last = run.number + 1, what
        return run.number

    def more(self, at_once: bool = False) -> list[tuple[Kind, int, str]]:
        """Return (kind, suppressed count, last detail) for each kind whose interval has ended.

        Args:
            at_once: Include unfinished intervals, for the final call.
        """
        now, found = self._clock(), []
        for kind, run in list(self._runs.items()):
            if now < run.until and not at_once:
                continue
            if (untold := run.number - max(run.before, self._few)) > 0:
                found.append((kind, int(untold), run.last))
            if run.number == run.before:
                del self._runs[kind]
            run.before, run.until = run.number, now + SECONDS
        return found
