"""Keep what an event leaves in the session of a Django connection from reaching the next event.

With ``CONN_MAX_AGE = 0``, Django closes a connection after each request, so its code may leave settings, temporary
tables, locks or prepared statements behind. Reconnecting takes several times as long as an event, so the worker reads
each statement, and acts only after an event that may have changed a session:

* If a few statements restore the session exactly, they follow the event's COMMIT in the same round trip.
* Otherwise, or if no transaction is chained to the event's, the connections are closed after the event's hooks.

A job without a transaction needs none of this, because `RequestCycle` surrounds each call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from consumer.ledger.catalog import Catalog
from consumer.processing.django_support.requests import RequestCycle, closes_after_request
from consumer.processing.lending.connection import LentConnection
from consumer.processing.lending.loan import Loan
from consumer.processing.sql.text import ParsedSql, parse, text_of

#: RESET would lose a value that was set after connecting, as Django's time zone is. This view also omits the role, and
#: custom settings, which RESET leaves defined. The characteristics of a transaction cannot be reset.
_RESETTABLE_SETTINGS = """
    SELECT lower(name) FROM pg_catalog.pg_settings WHERE source <> 'session' AND name !~ '^transaction_'
"""
#: The functions whose source may change the session, and those that call them. A comment can match too.
#: A body in standard SQL is stored as a tree, and printing it would lock its tables, so any set_config in it counts.
_SESSION_FUNCTIONS = r"""
    WITH RECURSIVE functions AS MATERIALIZED (
        SELECT lower(proname)::text AS name, lower(prosrc) AS source, prosqlbody::text AS tree
        FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_language l ON l.oid = prolang
        WHERE lanname NOT IN ('c', 'internal') AND pronamespace <> 'pg_catalog'::regnamespace
    ), changing AS (
        SELECT name FROM functions
        WHERE source ~ E'set_config\\s*\\((?![^;]*,\\s*true\\s*\\))|set_config[^;]*false|advisory_lock'
            OR source ~ E'\\mtemp(orary)?\\s+table(?![^;]*on\\s+commit\\s+drop)'
            OR source ~ E'(^|[;'']|\\m(begin|then|else|loop))(\\s|--[^\\n]*\\n)*'
                '(set|reset|listen)\\s+(?!\\s|local|constraints)'
            OR strpos(tree, concat(':funcid ', 'pg_catalog.set_config'::regproc::oid, ' ')) > 0
        UNION
        SELECT caller.name FROM changing JOIN functions caller ON strpos(caller.source, changing.name || '(') > 0
    )
    SELECT name FROM changing
"""
_RELEASE_LOCKS = "SELECT pg_catalog.pg_advisory_unlock_all()"

#: By driver connection, the result of `_RESETTABLE_SETTINGS` before a handler first changed a setting.
_resettable: WeakKeyDictionary[object, frozenset[str]] = WeakKeyDictionary()
_thread = threading.local()


class SessionChanges:
    """What the events of one thread have left on its Django connections.

    Attributes:
        resets: The statements that restore the lent connection.
        to_close: The driver connections that only closing restores.
    """

    def __init__(self) -> None:
        self.resets: set[str] = set()
        self.to_close: WeakSet[object] = WeakSet()
        self._catalog = Catalog()
        self._session_functions: frozenset[str] | None = None  # read on demand, and kept as long as `_catalog`

    def use_catalog(self, catalog: Catalog) -> None:
        if catalog is not self._catalog:
            self._catalog = catalog
            self._session_functions = None

    def note_lent(self, loan: Loan, statement: ParsedSql) -> None:
        """Note a statement before the lent connection executes it."""
        if statement.has_other_session_state or self._calls_session_function(loan, statement):
            self.to_close.add(loan.driver.native)
            return
        if statement.takes_session_lock:
            self.resets.add(_RELEASE_LOCKS)
        for name in statement.session_settings:
            if name in _resettable_settings(loan):
                self.resets.add(f"RESET {name}")
            else:
                self.to_close.add(loan.driver.native)

    def note_other(self, native: object, statement: ParsedSql) -> None:
        """Note a statement of a hook, or on another alias."""
        has_state = statement.session_settings or statement.takes_session_lock or statement.has_other_session_state
        if has_state or self._calls_volatile_function(statement):
            self.to_close.add(native)

    def close_connections(self) -> None:
        """End a request. Django must have its lent connection back."""
        from django.db import Error

        with suppress(Error), RequestCycle():
            pass
        self.resets.clear()
        self.to_close.clear()

    def _calls_volatile_function(self, statement: ParsedSql) -> bool:
        return not statement.calls.isdisjoint(self._catalog.writing_functions)

    def _calls_session_function(self, loan: Loan, statement: ParsedSql) -> bool:
        if not self._calls_volatile_function(statement):  # reading every function's source takes milliseconds
            return False
        if self._session_functions is None:
            self._session_functions = frozenset(name for (name,) in loan.query(_SESSION_FUNCTIONS))
        return not statement.calls.isdisjoint(self._session_functions)


def watch_thread() -> SessionChanges:
    """Observe this thread's Django connections from now on, and return the record of their changes."""
    from django.db import connections
    from django.db.backends.signals import connection_created

    if not hasattr(_thread, "changes"):
        _thread.changes = SessionChanges()
        connection_created.connect(_watch_new)  # Django ignores a repeated receiver
        for connection in connections.all(initialized_only=True):
            _watch(connection)
    changes: SessionChanges = _thread.changes
    return changes


def _resettable_settings(loan: Loan) -> frozenset[str]:
    native = loan.driver.native
    if native not in _resettable:
        _resettable[native] = frozenset(name for (name,) in loan.query(_RESETTABLE_SETTINGS))
    return _resettable[native]


def _watch_new(connection: Any, **_: object) -> None:
    if connection.vendor == "postgresql" and hasattr(_thread, "changes"):
        _thread.changes.to_close.discard(connection.connection)  # the earlier receivers prepare every connection
        _watch(connection)


def _watch(connection: Any) -> None:
    if connection.vendor == "postgresql" and _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # Django removes temporary wrappers from the end


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    connection = context["connection"]
    native = connection.connection
    is_other = native is not None and not isinstance(native, LentConnection)
    if is_other and hasattr(_thread, "changes") and closes_after_request(connection):
        text = text_of(sql, native)
        _thread.changes.note_other(native, parse(text, None if many else params))
    return execute(sql, params, many, context)
