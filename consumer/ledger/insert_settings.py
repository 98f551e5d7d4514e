"""The session bookkeeping that shares a statement with the ledger insert of a single event.

Each insert in `consumer.ledger.processed` changes three settings, for its transaction only:

* ``lock_timeout`` bounds its lock waits, and is restored before the handler runs.
* ``application_name`` tags the transaction; see `consumer.ledger.session.transaction_tag`.
* ``consumer.inserted`` stores the `InsertResult` for `consumer.ledger.scripts`. It is also the first result column.

The fragments take the parameters ``lock_timeout`` and ``tag``.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

import enum


class InsertResult(enum.IntEnum):
    """The result of a single event's ledger insert. A statement that yields no row means DUPLICATE."""

    DUPLICATE = 0
    OUT_OF_ORDER = 1  # the ledger row was inserted, but the version needs a closer check, or the key is blocked
    READY = 2  # the ledger row was inserted, and the version, if any, was advanced
    SKIPPED = 3  # nothing was written, because the lease was lost or the event is not first in its key's backlog


DUPLICATE, OUT_OF_ORDER, READY, SKIPPED = InsertResult

#: The WHERE and RETURNING clauses of a plain INSERT, which is planned in half the time of `with_settings`.
#: A duplicate yields no row, and runs no handler that would need lock_timeout restored.
CHANGE_SETTINGS = f"""concat(
    set_config('consumer.lock_timeout', current_setting('lock_timeout'), true),
    set_config('lock_timeout', %(lock_timeout)s, true),
    set_config('application_name', %(tag)s, true),
    set_config('consumer.inserted', '{DUPLICATE}', true)) <> ''"""
RESTORE_SETTINGS = f"""
    set_config('consumer.inserted', '{READY}', true),
    set_config('lock_timeout', current_setting('consumer.lock_timeout'), true)"""


def with_settings(steps: str, *, result: str) -> str:
    """Return a statement that runs `steps` under the settings.

    Args:
        steps: Common table expressions. The first must select from ``settings``.
        result: A query for the `InsertResult`. It must read the steps that can wait for a lock, because
            lock_timeout is restored right after it.
    """
    return f"""
        WITH settings AS MATERIALIZED (
            SELECT current_setting('lock_timeout') AS lock_timeout,
                   set_config('lock_timeout', %(lock_timeout)s, true),
                   set_config('application_name', %(tag)s, true)
        ), {steps}
        SELECT set_config('consumer.inserted', result::text, true), set_config('lock_timeout', lock_timeout, true)
        FROM settings, ({result}) AS r (result)
    """
