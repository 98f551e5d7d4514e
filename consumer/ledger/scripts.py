"""The ledger insert of a single event as part of a script, which every driver can send in one round trip."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from weakref import WeakKeyDictionary

from consumer.ledger.processed import Insert
from consumer.ledger.statements import numbered, with_literals

#: Follows an insert, and yields as many rows as the value of its `InsertResult`. Some drivers report only the row
#: count of a script's last statement.
_STORED_RESULT = "SELECT FROM generate_series(1, current_setting('consumer.inserted')::int)"
#: Inserts in a chain, or on a connection, before the rest are prepared, which costs as much as planning a few.
_PREPARE_AFTER = 4
#: By driver connection, how often each statement has begun a chain. None if it cannot keep prepared statements.
_first_uses: WeakKeyDictionary[object, Counter[str] | None] = WeakKeyDictionary()


class InsertScripts:
    """The inserts of a chain of transactions (``COMMIT AND CHAIN``).

    A chain keeps its server connection, even behind a pooler, so it can rely on the statements that it has prepared.
    They stay on that connection for later chains, under a name that is derived from their text.

    The first insert of a chain, such as that of a lone event, is prepared only on a direct connection. The application
    may still deallocate it, but nothing precedes that insert, so the caller can then start again.

    Attributes:
        may_prepare: Whether statements are prepared.
    """

    def __init__(self) -> None:
        self.may_prepare = False
        self.end_chain()

    def end_chain(self) -> None:
        self._length = 0
        self._prepared = set[str]()

    def first_script(self, first: Insert, between: str, connection: object, is_pooled: Callable[[], bool]) -> list[str]:
        """Like `script`, for the first statements of a transaction. If they fail, call `forget_prepared`."""
        uses = _first_uses.setdefault(connection, Counter())
        if uses is None or not self.may_prepare:
            return self.script(first, between)
        if uses[_STORED_RESULT] == _PREPARE_AFTER and is_pooled():  # asked this late to spare short-lived connections
            forget_prepared(connection, permanently=True)
            return self.script(first, between)
        self._length += 1
        return [*_counted(uses, first), between, *_counted(uses, (_STORED_RESULT, {}))]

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


def forget_prepared(connection: object, *, permanently: bool = False) -> None:
    """Expect a driver connection to have no prepared statements, as after a rollback by psycopg."""
    if permanently:
        _first_uses[connection] = None
    elif uses := _first_uses.get(connection):
        uses.clear()


def _counted(uses: Counter[str], insert: Insert) -> list[str]:
    """Count a use of a statement, and return the SQL that executes it."""
    statement, values = insert
    uses[statement] += 1
    if uses[statement] <= _PREPARE_AFTER:
        return [with_literals(statement, values)]
    execution = with_literals(_execute(statement), values)
    if uses[statement] == _PREPARE_AFTER + 1:
        return [_prepare(statement), execution]
    return [execution]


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
