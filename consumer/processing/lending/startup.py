"""Read and check ``Consumer(database=…)`` when a worker starts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from psycopg import sql

from consumer.handlers import Consumer
from consumer.ledger import Connection
from consumer.ledger.roles import COPYING, HANDLING
from consumer.ledger.session import describe
from consumer.processing.django_support.aliases import alias_of
from consumer.processing.django_support.requests import is_configured
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase
from consumer.processing.lending.database import Database
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.postgres.drivers import is_instance
from outbox.postgres.roles import missing_privileges
from outbox.settings.environment import is_address_set


def open_database(target: Any) -> Database:
    """Return the adapter for a value that `Consumer` has accepted, without connecting.

    Raises:
        SettingsError: The application has not configured it, or it uses an unsupported driver.
    """
    if isinstance(target, str):
        try:
            from consumer.processing.lending.adapters.django_alias import DjangoDatabase
        except ImportError:
            raise SettingsError(f"database: {target!r} would be a Django alias, but Django is not installed") from None
        return DjangoDatabase(target)
    db = getattr(getattr(target, "session_factory", None), "kw", {}).get("db", target)  # db.session stands for db
    if is_instance(db, "flask_sqlalchemy", "SQLAlchemy"):
        from consumer.processing.lending.adapters.flask_extension import FlaskDatabase

        return FlaskDatabase(db)
    return EngineDatabase(target)


def default_settings(consumers: Iterable[Consumer]) -> dict[str, Any]:
    """Return the first consumer's database as the ``database_url`` setting, unless the environment has one."""
    if is_address_set("DATABASE_URL"):
        return {}
    target = next((consumer.database for consumer in consumers if consumer.database is not None), None)
    if target is None:
        return {}
    return {"database_url": open_database(target).url()}


def check_handlers(consumer: Consumer, database: Database) -> None:
    """Raise SettingsError unless the handlers can use the database."""
    if isinstance(consumer.database, str):
        _refuse_session_annotations(consumer)
    unfit = [each.function for each in consumer.application_functions if each.asynchronous != database.is_async]
    if not unfit or database.serves_async_handlers:
        return
    names = ", ".join(map(_name, unfit))
    if database.is_async:
        raise SettingsError(f"consumer {consumer.name}: its database is async, so {names} must be `async def`")
    # A statement that waits for another handler's lock would block the shared loop, and with it that handler.
    raise SettingsError(
        f"consumer {consumer.name}: its database is synchronous, so {names} must be a plain `def`, which can call "
        "async code with asyncio.run(). A task or job that needs no transaction can have transaction=False instead"
    )


def _name(function: object) -> str:
    return getattr(function, "__qualname__", repr(function))


def _refuse_session_annotations(consumer: Consumer) -> None:
    """With an alias, a handler that expects a Session would fail at every event."""
    for each in consumer.application_functions:
        bases = each.session_class.__mro__ if each.session_class else ()
        if any(base.__module__.startswith("sqlalchemy.") for base in bases):
            raise SettingsError(
                f"consumer {consumer.name}: its database is a Django alias, so {_name(each.function)} would "
                "receive Django's connection instead of the annotated SQLAlchemy class. Use Django's ORM in it, or "
                "pass a SQLAlchemy engine as database"
            )


def check_django(consumer: Consumer, ours: Connection) -> None:
    """Raise SettingsError if a consumer without ``database`` would leave Django's ORM out of its transactions."""
    if consumer.database is not None or not (consumer.application_functions and is_configured()):
        return
    if alias := alias_of(describe(ours).identity):
        raise SettingsError(
            f"consumer {consumer.name}: Django's database {alias!r} is the consumer's, but its ORM would commit apart "
            f'from the event. If the handlers use the ORM, write Consumer(…, database="{alias}"). If they use their '
            "session or return an Execute, pass a SQLAlchemy engine as database instead. Either also gives "
            "tasks and schedules a transaction, unless they have transaction=False"
        )


def check_database(consumer: Consumer, theirs: Connection, ours: Connection, schema: str) -> None:
    """Check that the application's connection reaches the ledger that the consumer's own connection does.

    Raises:
        SettingsError: It reaches another database, or its role lacks a privilege.
        DatabaseUnavailable: The server restarted or failed over during the check.
    """
    name = consumer.name
    before = describe(ours)
    application = describe(theirs)
    if describe(ours).identity != before.identity:
        raise DatabaseUnavailable("PostgreSQL changed while the application's database was being identified")
    if application.identity != before.identity:
        raise SettingsError(
            f"consumer {name}: its database is {application.address}, but DATABASE_URL is {before.address}, and the "
            "ledger must be where handlers write. Unset DATABASE_URL, or set it to the application's database and run "
            "`consumer migrate`. In tests, bind a sessionmaker to the outbox_engine fixture, or connect an engine to "
            "that fixture's URL with a do_connect listener"
        )
    needed = {**HANDLING, **COPYING} if consumer.copies else HANDLING
    if missing := missing_privileges(theirs, schema, needed):
        role = sql.Identifier(application.role).as_string(None)
        grants = [f"GRANT USAGE ON SCHEMA {sql.Identifier(schema).as_string(None)} TO {role};"]
        grants += [
            f"GRANT {privileges} ON {sql.Identifier(schema, table).as_string(None)} TO {role};"
            for table, privileges in needed.items()
            if any(each.endswith(f" on {table}") for each in missing)
        ]
        raise SettingsError(
            f"consumer {name}: the application's role {role} lacks privileges on the ledger, which is written in the "
            f"handler's transaction. As the tables' owner, run: {' '.join(grants)}"
        )
