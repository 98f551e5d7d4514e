"""Run the schema migrations from an application's own migrations, such as Alembic's or Django's."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox.loggers import Logger
from outbox.postgres import drivers
from outbox.postgres import schema as schemas
from outbox.postgres.caller_migration import schema_to_migrate, upgrade_in_transaction

if TYPE_CHECKING:
    from outbox.postgres.drivers import Caller

_log = Logger("outbox.schema")


def migrate(session: Caller, *branches: schemas.Branch, schema: str | None = None) -> None:
    """Create or upgrade the tables in the transaction of `session`. Up-to-date tables are unchanged.

    While this waits for a table lock, other sessions queue behind it. If the tables are in use, set ``lock_timeout``
    first, or use `outbox migrate`, which retries.

    On SQLite this does nothing, so that tests can run the application's migrations.

    Args:
        session: Anything `outbox.record` accepts, such as Alembic's ``op.get_bind()`` or the ``connection`` of Django's
            schema editor.
        branches: ``outbox`` for producers, ``consumer`` for consumers. Defaults to both.
        schema: Schema of the tables. Defaults to ``OUTBOX_SCHEMA`` and ``CONSUMER_SCHEMA`` in Django's ``OUTBOX``
            setting or the environment, and to ``public`` for a variable that neither has.

    Raises:
        NoTransaction: The connection is in autocommit mode.
        SchemaError: The tables have no revision, as after loading a schema-only dump, an application may depend on
            default privileges that the upgrade would revoke, or a recorded table cannot be converted. The message gives
            the remedy.
        SettingsError: The schema name is invalid, PostgreSQL is too old, or no schema is stated and ``search_path``
            selects one other than ``public``.
    """
    if drivers.is_sqlite(session):
        _log.info("the outbox and consumer tables are not created on SQLite", extra={"action": "migrate"})
        return
    connection = drivers.connection_of(session, "migrate")
    if not drivers.is_postgresql(connection):
        raise drivers.other_database_error(session, connection, "migrate")
    targets = {branch: schema_to_migrate(connection, branch, schema) for branch in branches or ("outbox", "consumer")}
    upgrade_in_transaction(connection, targets)
