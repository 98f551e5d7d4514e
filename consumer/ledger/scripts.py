"""The ledger insert of a single event as part of a script, which every driver can send in one round trip."""

from __future__ import annotations

import hashlib
from functools import lru_cache

from consumer.ledger.processed import Insert
from consumer.ledger.statements import numbered, with_literals

#: Follows an insert, and yields as many rows as the value of its `InsertResult`. Some drivers report only the row
#: count of a script's last statement.
_STORED_RESULT = "SELECT FROM generate_series(1, current_setting('consumer.inserted')::int)"
#: Inserts in a chain before the rest are prepared, which costs as much as planning a few.
_PREPARE_AFTER = 4


class InsertScripts:
    """The inserts of a chain of transactions (``COMMIT AND CHAIN``).

    A chain keeps its server connection, even behind a pooler, so it can rely on the statements that it has prepared.
    They stay on that connection for later chains, under a name that is derived from their text.

    Attributes:
        may_prepare: Whether a long chain prepares its statements.
    """

    def __init__(self) -> None:
        self.may_prepare = False
        self.end_chain()

    def end_chain(self) -> None:
        self._length = 0
        self._prepared = set[str]()

    def script(self, first: Insert, between: str) -> list[str]:
        """Return the insert, `between`, and a statement whose row count is the `InsertResult`."""
        self._length += 1
        return [*self.statement(first), between, *self.statement((_STORED_RESULT, {}))]

    def statement(self, insert: Insert) -> list[str]:
        """Return the SQL that executes a statement in the current chain."""
        if not (self.may_prepare and self._length > _PREPARE_AFTER):
            return [with_literals(*insert)]
        statement, values = insert
        execution = with_literals(_execute(statement), values)
        if statement in self._prepared:
            return [execution]
        self._prepared.add(statement)
        return [_prepare(statement), execution]


@lru_cache(maxsize=64)
def _execute(statement: str) -> str:
    """Return the EXECUTE of a prepared statement, with the same named placeholders."""
    _, names = numbered(statement)
    if not names:
        return f"EXECUTE {_name(statement)}"
    arguments = ", ".join(f"%({name})s" for name in names)
    return f"EXECUTE {_name(statement)}({arguments})"


def _name(statement: str) -> str:
    return f"consumer_{hashlib.sha256(statement.encode()).hexdigest()[:16]}"


def _prepare(statement: str) -> str:
    """Return SQL that prepares a statement unless the connection already has it."""
    text, _ = numbered(statement)
    block = "BEGIN EXECUTE %s; EXCEPTION WHEN duplicate_prepared_statement THEN NULL; END"
    return with_literals("DO %s", [with_literals(block, [f"PREPARE {_name(statement)} AS {text}"])])
