"""The only use of psycopg's undocumented ``Connection.lock``, which it holds for the duration of each command."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from consumer.ledger import Connection


def is_held(raw: Connection) -> bool:
    """Return whether a command holds the lock. A partly read stream or an open COPY holds it between calls."""
    return raw.lock.locked()


def abandon(raw: Connection) -> None:
    """Replace a lock that an unfinished command will never release. Even ``rollback()`` would wait for it."""
    raw.lock = threading.Lock()


def wrap(raw: Connection, wrapper: Callable[[threading.Lock], Any]) -> Callable[[], None]:
    """Replace the lock with ``wrapper(lock)``, and return a function that restores the original."""
    original = raw.lock
    raw.lock = wrapper(original)
    return partial(setattr, raw, "lock", original)
