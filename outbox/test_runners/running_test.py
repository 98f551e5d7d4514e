"""Detect a running test, in which SQLite may replace PostgreSQL.

The only evidence is a test runner's function on a call stack of this process. Production code imports ``unittest``,
servers inherit environment variables, and Django's in-memory mail backend creates ``mail.outbox`` in any process.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

#: Modules and functions.
_RUNNERS = {
    ("_pytest.runner", "runtestprotocol"),  # a test and its fixtures
    ("unittest.case", "run"),
    ("unittest.suite", "run"),  # class and module fixtures
    ("django.test.utils", "setup_databases"),  # data migrations
}

try:
    from greenlet import getcurrent  # type: ignore[import-untyped]  # no stubs in the wheel
except ImportError:  # optional
    getcurrent = None


def _greenlets() -> list[Any]:
    """Return the current greenlet and its ancestors. The last one is the thread's main greenlet."""
    found, greenlet = [], getcurrent and getcurrent()
    while greenlet is not None:
        found.append(greenlet)
        greenlet = greenlet.parent
    return found


#: A test that waits in a greenlet, as with Playwright, is not on its thread's stack, and greenlet cannot list those of
#: other threads. The thread that runs the tests is normally the one that imports this module.
_IMPORTER = _greenlets()[-1:]


def running_test() -> FrameType | None:
    """Return the runner's innermost frame, which identifies the test, or None if no test is running."""
    suspended = [greenlet.gr_frame for greenlet in (*_greenlets(), *_IMPORTER)]  # async SQLAlchemy uses greenlets too
    for frame in (*suspended, *sys._current_frames().values()):  # live servers have their own threads
        while frame is not None:
            if (frame.f_globals.get("__name__"), frame.f_code.co_name) in _RUNNERS:
                return frame
            frame = frame.f_back
    # The pytest plugin knows the test even if a live server's thread has imported this module.
    return getattr(sys.modules.get("pytest_outbox"), "_running_test", None)
