"""Send a handler's returned `Execute` in the round trip of the event's commit.

The statement takes its usual path to a view, which holds it back instead of executing it. Invariants:

* Only a write without a result is held back, and only while no view is in a transaction. No local setting, savepoint or
  error of the application can therefore apply to it.
* It keeps its place. If a listener or a teardown function executes another statement, this one is executed first.
* It is executed once, or else the event fails.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from consumer.processing.sql.pipeline import Statement
from consumer.processing.sql.text import parse

_WRITE_WITHOUT_RESULT = re.compile(r"\s*(insert|update|delete|merge)\b(?!.*(\breturning\b|;\s*\S))", re.I | re.DOTALL)


@dataclass(slots=True)
class Returned:
    """A statement that `view` has held back.

    Attributes:
        bound: `query` with its `parameters`, as they are sent with the commit.
        is_executing: Another statement has followed it, so `view` is executing it.
    """

    view: Any
    query: str
    parameters: Any
    bound: Statement
    is_executing: bool = False


@lru_cache(maxsize=1024)
def can_wait(query: str) -> bool:
    """Whether a statement has no result, and no effect on the session that a view would have to follow."""
    if not _WRITE_WITHOUT_RESULT.match(query) or "set_config" in query.lower():
        return False
    statement = parse(query)
    return not (statement.takes_session_lock or statement.unlocks)
