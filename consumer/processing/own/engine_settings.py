"""Carry the settings of the application's engine over to handlers, which run on the consumer's connection.

Service functions rely on them: at a lower isolation level they would silently lose updates. Settings can come from the
URL, connect_args or listeners, so they are read from a real connection.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

import sqlalchemy
from psycopg import IsolationLevel
from psycopg.rows import tuple_row
from psycopg.types.json import set_json_dumps, set_json_loads

from consumer.ledger import Connection
from consumer.ledger.session import inherited_settings
from consumer.processing.failures.errors import brief
from outbox.errors import DatabaseUnavailable
from outbox.loggers import Logger
from outbox.postgres.connections import read_separately

_log = Logger("consumer.process")

#: Engines whose driver has been reported. Every handler thread reads the settings; only the one whose token
#: setdefault() stores logs the warning.
_reported: WeakKeyDictionary[sqlalchemy.Engine, object] = WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """The differences between the application's engine and the consumer's connection.

    Attributes:
        local: PostgreSQL settings to apply in each handler's transaction.
        engine: The engine that they were read from.
    """

    isolation_level: IsolationLevel | None = None
    local: dict[str, str] = field(default_factory=dict)
    engine: sqlalchemy.Engine | None = None

    def configure(self, raw: Connection) -> None:
        """Apply the client-side settings to an idle connection."""
        if self.isolation_level:
            raw.isolation_level = self.isolation_level
        dialect = self.engine and self.engine.dialect
        # SQLAlchemy has no public accessors for these arguments of create_engine().
        if dumps := getattr(dialect, "_json_serializer", None):
            set_json_dumps(dumps, raw)
        if loads := getattr(dialect, "_json_deserializer", None):
            set_json_loads(loads, raw)


def read_engine_settings(engine: sqlalchemy.Engine | None, raw: Connection) -> EngineSettings:
    """Compare the engine of ``session_factory`` with the consumer's idle connection.

    Raises:
        DatabaseUnavailable: The engine cannot connect.
    """
    if engine is None:
        return EngineSettings()
    if engine.dialect.name != "postgresql" or engine.url.database not in (None, raw.info.dbname):
        _log.warning(
            "session_factory is bound to database %r, but handlers use the consumer's database %r and its settings; "
            "check DATABASE_URL, or bind session_factory to the same database",
            engine.url.database, raw.info.dbname, extra={"action": "session_factory_mismatch"},
        )  # fmt: skip
        return EngineSettings(engine=engine)
    token = object()
    if engine.driver != "psycopg" and _reported.setdefault(engine, token) is token:
        _log.warning(
            "the application's engine uses %s, but handlers run on psycopg 3, which binds parameters differently, so "
            "queries may fail or match other rows; use Consumer(database=...) to run them on the application's driver",
            engine.driver, extra={"action": "session_factory_driver"},
        )  # fmt: skip
    try:
        if engine.dialect.is_async:
            with ThreadPoolExecutor(1) as thread:  # this thread may have an event loop already
                reading = sqlalchemy.util.greenlet_spawn(read_separately, engine, inherited_settings)
                theirs = thread.submit(asyncio.run, reading).result()
        else:
            theirs = read_separately(engine, inherited_settings)
    except Exception as error:
        raise DatabaseUnavailable(f"cannot read the settings of session_factory's engine: {brief(error)}") from error
    with raw.transaction():
        ours = inherited_settings(raw.cursor(row_factory=tuple_row))
    local = {name: value for name, value in theirs.items() if value != ours[name]}
    levels = (
        local.pop("transaction_isolation", ours["transaction_isolation"]),
        engine.get_execution_options().get("isolation_level", ""),
        ours["transaction_isolation"],
    )
    known = (IsolationLevel.__members__.get(level.upper().replace(" ", "_")) for level in levels)
    return EngineSettings(max(filter(None, known)), local, engine)  # the strictest
