"""Detect a running test, in which SQLite may replace PostgreSQL.

The only evidence is a test runner's function on a call stack of this process. Production code imports ``unittest``,
servers inherit environment variables, and Django's in-memory mail backend creates ``mail.outbox`` in any process.
"""

from __future__ import annotations

import gc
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


def running_test() -> FrameType | None:
    """Return the runner's innermost frame, which identifies the test, or None if no test is running."""
    module = sys.modules.get("greenlet")
    if module is None:
        return _find_runner([])
    if frame := _find_runner([module.getcurrent()]):  # async SQLAlchemy
        return frame
    # A test can wait in a greenlet of another thread, as with Playwright. Only this slow search finds it.
    return _find_runner([found for found in gc.get_objects() if type(found) is module.greenlet])


def _find_runner(greenlets: list[Any]) -> FrameType | None:
    """Search the greenlets' parents, whose frames they hide, and every thread, because live servers have their own."""
    stacks: list[FrameType | None] = []
    for greenlet in greenlets:
        while (greenlet := greenlet.parent) is not None:
            stacks.append(greenlet.gr_frame)
    for frame in [*stacks, *sys._current_frames().values()]:
        while frame is not None:
            if (frame.f_globals.get("__name__"), frame.f_code.co_name) in _RUNNERS:
                return frame
            frame = frame.f_back
    return None
