"""Make the execution options of a handler's Session last for the event.

A Session gets a new Connection for each transaction, and would lose the tenant in its ``schema_translate_map``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

#: The execution options that describe one transaction.
_TRANSACTION_OPTIONS = ("isolation_level", "postgresql_readonly", "postgresql_deferrable")
_UNSET = object()


class EventOptions:
    """The options with which the connections of one event's transaction start.

    They follow the latest Connection of the handler's Session, until `freeze` is called. They replace only defaults, so
    an option that the application has chosen for another engine, Session or Connection stays.
    """

    def __init__(self, engine: Engine, session: Session, test_connection: Connection | None) -> None:
        self._engine = engine
        self._session_defaults: Mapping[str, Any] = getattr(session, "execution_options", {})  # since SQLAlchemy 2.1
        self._latest: Connection | None = None
        self._frozen: dict[str, Any] | None = None
        self._test_connection = test_connection
        self._test_options: Any = test_connection and test_connection.get_execution_options()

    def follow(self, connection: Connection) -> None:
        self._latest = connection

    def freeze(self) -> None:
        """Keep the current options. Those that are set later end with their Connection."""
        self._frozen = self._current()

    def on_connect(self, connection: Connection) -> None:
        """Apply the options to a Connection that the application has not yet received."""
        self._replace(self._engine.get_execution_options(), connection)

    def on_begin(self, connection: Connection, *, has_connected: bool) -> None:
        """Apply the options to a Connection that a Session has configured.

        Args:
            has_connected: `on_connect` has seen it, so if it has a default of the engine, that was chosen explicitly.
        """
        engine_defaults = {} if has_connected else self._engine.get_execution_options()
        self._replace({**engine_defaults, **self._session_defaults}, connection)

    def close(self) -> None:
        """Restore a test's Connection, which the next event will use. No public method removes an option."""
        if self._test_connection:
            self._test_connection._execution_options = self._test_options

    def _current(self) -> dict[str, Any]:
        if self._frozen is not None:
            return self._frozen
        if self._latest is None:
            return {}
        defaults = {**self._latest.engine.get_execution_options(), **self._session_defaults}
        changed = {}
        for name, value in self._latest.get_execution_options().items():
            if name not in _TRANSACTION_OPTIONS and value is not defaults.get(name, _UNSET):
                changed[name] = value
        return changed

    def _replace(self, defaults: Mapping[str, Any], connection: Connection) -> None:
        own = connection.get_execution_options()
        inherited = {}
        for name, value in self._current().items():
            if name not in own or own[name] is defaults.get(name, _UNSET):
                inherited[name] = value
        if inherited:
            connection.execution_options(**inherited)
