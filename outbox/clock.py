"""The clocks for durations and deadlines, which keep running when an application's test freezes time.

Such a test replaces ``time.monotonic``, possibly in only some threads. A wait would then never end, and a timeout would
fire never or at once. Times that the application sees, such as a job's ``run_at``, still come from ``datetime.now``.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

if sys.platform == "darwin":
    _MONOTONIC = time.CLOCK_UPTIME_RAW
    _SINCE_BOOT = time.CLOCK_MONOTONIC
else:
    _MONOTONIC = getattr(time, "CLOCK_MONOTONIC", None)
    _SINCE_BOOT = getattr(time, "CLOCK_BOOTTIME", _MONOTONIC)


def _reader(clock_id: int | None) -> Callable[[], float]:
    if clock_id is None:  # Windows, where an application can still import the writer
        return time.monotonic
    return partial(time.clock_gettime, clock_id)


#: Returns seconds, from the same system clock as ``time.monotonic``.
monotonic = _reader(_MONOTONIC)
#: Returns the seconds since the system started, including any time for which it was suspended.
since_boot = _reader(_SINCE_BOOT)
