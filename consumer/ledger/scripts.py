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

    A prepared statement stays on its server connection, under a name that is derived from its text. Whether a script
    can rely on it depends on the script's place in the chain:

    * `first_script` begins a chain, which a pooler may assign to any server connection. It counts uses per driver
      connection, and prepares only on a direct one. The application may still deallocate the statement, but nothing
      precedes this insert, so the caller can then start again.
    * `script` and `statement` rely only on what the current chain has prepared or executed. A chain keeps its server
      connection, even behind a pooler.

    Attributes:
        may_prepare: Whether statements are prepared.
    """

    def __init__(self) -> None:
        self.may_prepare = False
        self.end_chain()

    def end_chain(self) -> None:
        self._chain_length = 0
        self._prepared_in_chain = set[str]()

    def first_script(
        self, insert: Insert, between: str, connection: object, is_pooled: Callable[[], bool]
    ) -> list[str]:
        """Like `script`, for the first statements of a transaction.

        If they fail, call `forget_prepared` and `end_chain`.
        """
        uses = _first_uses.setdefault(connection, Counter())
        if uses is None or not self.may_prepare:
            return self.script(insert, between)
        chains_begun = uses[_STORED_RESULT]  # every script ends with that statement
        if chains_begun == _PREPARE_AFTER and is_pooled():  # asked this late to spare short-lived connections
            forget_prepared(connection, permanently=True)
            return self.script(insert, between)
        self._chain_length += 1
        return [*self._first_statement(uses, insert), between, *self._first_statement(uses, (_STORED_RESULT, {}))]

    def _first_statement(self, uses: Counter[str], insert: Insert) -> list[str]:
        """Count a use of a statement at the start of a chain, and return the SQL that executes it."""
        statement, values = insert
        uses[statement] += 1
        if uses[statement] <= _PREPARE_AFTER:
            return [with_literals(statement, values)]
        self._prepared_in_chain.add(statement)
        return _as_prepared(insert, is_prepared=uses[statement] > _PREPARE_AFTER + 1)

    def script(self, insert: Insert, between: str) -> list[str]:
        """Return the insert, `between`, and a statement whose row count is the `InsertResult`."""
        return [*self.insert(insert), between, *self.statement((_STORED_RESULT, {}))]

    def insert(self, insert: Insert) -> list[str]:
        """Return only the insert, for a driver that can read the result of any statement in a script."""
        self._chain_length += 1
        return self.statement(insert)

    def statement(self, insert: Insert) -> list[str]:
        """Return the SQL that executes a statement in the current chain."""
        statement, values = insert
        is_prepared = statement in self._prepared_in_chain
        is_worth_preparing = self._chain_length > _PREPARE_AFTER
        if not (self.may_prepare and (is_prepared or is_worth_preparing)):
            return [with_literals(statement, values)]
        self._prepared_in_chain.add(statement)
        return _as_prepared(insert, is_prepared=is_prepared)


def forget_prepared(connection: object, *, permanently: bool = False) -> None:
    """Expect a driver connection to have no prepared statements, as after a rollback by psycopg."""
    if permanently:
        _first_uses[connection] = None
        return
    uses = _first_uses.get(connection)
    if uses:
        uses.clear()


def _as_prepared(insert: Insert, *, is_prepared: bool) -> list[str]:
    """Return the EXECUTE of a statement, preceded by its PREPARE if that is still needed."""
    statement, values = insert
    execution = _execute(statement)
    if values:
        execution = with_literals(execution, values)
    if is_prepared:
        return [execution]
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
    prepare = f"PREPARE {_name(statement)} AS {text}"
    block = with_literals("BEGIN EXECUTE %s; EXCEPTION WHEN duplicate_prepared_statement THEN NULL; END", [prepare])
    return with_literals("DO %s", [block])
