"""An application for fault tests of ``Consumer(database=…)``, on each driver."""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from typing import Any

import sqlalchemy
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import await_only, greenlet_spawn

from consumer import Envelope

DRIVERS = ("psycopg2", "psycopg", "asyncpg", "django")
#: The documented options for a pooler that does not track prepared statements.
_POOLED: dict[str, dict[str, Any]] = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"_{uuid.uuid4().hex}",
    },
}


class CommittingService:
    """Stands in for a handler's session, and commits each statement in a new session of the application.

    A handler that fails after a statement therefore repeats its effect, unless the session has joined the event's
    transaction. The pool has no pre-ping, and Django's connections are persistent, so both can be stale.

    Attributes:
        database: The value for ``Consumer(database=…)``.
    """

    def __init__(self, driver: str, url: str, *, pooled: bool = False) -> None:
        self.driver = driver
        options: dict[str, Any] = conninfo_to_dict(url) | (_POOLED.get(driver, {}) if pooled else {})
        self.database: Any
        if driver == "django":
            self.database = _add_alias(options)
        elif driver == "asyncpg":
            options = {name: value for name, value in options.items() if name not in ("sslmode", "gssencmode")}
            options |= {"database": options.pop("dbname"), "ssl": False}
            self.database = async_sessionmaker(create_async_engine("postgresql+asyncpg://", connect_args=options))
        else:
            self.database = sessionmaker(sqlalchemy.create_engine(f"postgresql+{driver}://", connect_args=options))

    def handler(self, function: Callable[[Envelope, Any], None]) -> Callable[[Envelope], Any]:
        """Return a handler that takes only the event, and calls `function` with this object as its session."""

        def handle(event: Envelope) -> None:
            function(event, self)

        async def handle_async(event: Envelope) -> None:
            await greenlet_spawn(handle, event)

        return handle_async if self.driver == "asyncpg" else handle

    def execute(
        self, statement: sqlalchemy.TextClause, values: Any = None, after_commit: Callable[[], object] | None = None
    ) -> Any:
        """Execute and commit a statement. Return its first value, if it has a result."""
        if self.driver == "django":
            from django.db import connections, transaction

            with transaction.atomic(self.database), connections[self.database].cursor() as cursor:
                if after_commit:
                    transaction.on_commit(after_commit, self.database)
                cursor.execute(re.sub(r":(\w+)", r"%(\1)s", statement.text), values)
                return cursor.fetchone()[0] if cursor.description else None

        def in_session(session: Session) -> Any:
            if after_commit:
                sqlalchemy.event.listen(session, "after_commit", lambda _: after_commit())
            result: Any = session.execute(statement, values)
            return result.scalar() if result.returns_rows else None

        async def in_async_session() -> Any:
            session: AsyncSession
            async with self.database.begin() as session:
                return await session.run_sync(in_session)

        if self.driver == "asyncpg":
            return await_only(in_async_session())
        with self.database.begin() as session:
            return in_session(session)

    scalar = execute

    def close(self) -> None:
        """Close the connections of this thread. A worker closes those of an async engine."""
        if self.driver == "django":
            from django.db import connections

            connections[self.database].close()
            del connections[self.database], connections.settings[self.database]
        elif self.driver != "asyncpg":
            self.database.kw["bind"].dispose()


def _add_alias(options: dict[str, Any]) -> str:
    """Add a Django database. Under pytest, `django_database_url` must have set up Django."""
    import django
    from django.conf import settings
    from django.db import connections

    if not settings.configured:
        settings.configure()
        django.setup()
    alias = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "CONN_MAX_AGE": None}
    connections.settings["service"] = connections.configure_settings({"default": alias | {"OPTIONS": options}})[
        "default"
    ]
    return "service"
