"""Convert the tables that have the triggers of ``outbox_0016``, each in its own transaction.

A conversion locks its table. If one transaction locked several, it would wait for the application, which may be waiting
for it with the same tables in another order. The revision stays the same until the last table is converted, so an
interrupted migration continues where it stopped, and every table is still recorded meanwhile.
"""

from __future__ import annotations

import runpy
from collections.abc import Callable
from typing import Any, Final

from outbox.postgres import schema as schemas

#: The revisions at which a table can have the earlier triggers only.
_REVISIONS: Final = ("outbox_0016", "outbox_0017")


def convert_next(execute: Callable[[str], Any], schema: str, revision: str | None) -> bool:
    """Convert a table, unless it is the last. Return whether it did; the caller then commits, and migrates again.

    Args:
        execute: Runs a statement in the migration's transaction, and returns its rows.
    """
    if revision not in _REVISIONS:
        return False
    # The migration owns these statements, and its directory is not a package.
    migration = runpy.run_path(str(schemas.migrations_path() / "outbox" / "outbox_0018_late_binding.py"))
    quoted = f'"{schema}"'
    count = migration["count_convertible"](quoted)
    [(before,)] = execute(count)
    if before <= 1:
        return False
    for statement in schemas.without_new_access("outbox", schema, migration["conversion_step"](quoted)):
        execute(statement)
    [(after,)] = execute(count)
    return bool(after < before)
