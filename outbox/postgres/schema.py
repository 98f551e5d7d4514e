"""Connections and migrations for the outbox and consumer databases."""

from __future__ import annotations

import io
import logging
import os
import re
import secrets
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from functools import lru_cache
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Literal

import psycopg
import tenacity
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from outbox.errors import SchemaError, SettingsError
from outbox.settings import check_schema, database_address

if TYPE_CHECKING:
    import sqlalchemy
    from alembic.config import Config

_log = logging.getLogger("outbox.schema")

Branch = Literal["outbox", "consumer"]
#: Columns of the outbox that a producer fills, in the order the writer sends them.
COLUMNS: Final = ("event_id", "topic", "type", "key", "version", "data", "content_type", "time", "source", "headers")


def connect(
    url: str, application: str, prepare_threshold: int | Literal["direct"] | None = None, **options: Any
) -> psycopg.Connection[Any]:
    """Open a psycopg connection that also works through a transaction pooler.

    Args:
        url: See `outbox.settings.database_address`.
        application: The ``application_name`` in ``pg_stat_activity``.
        prepare_threshold: Executions before a statement is prepared, or None for never. ``direct`` uses psycopg's
            default of 5, but never prepares through a pooler.
    """
    address = database_address(url)
    given = conninfo_to_dict(address)
    # Divide the timeout among the hosts, to reach a new primary before the caller appears stalled.
    hosts = str(given.get("host") or given.get("hostaddr") or "").count(",") + 1
    defaults: dict[str, Any] = {"connect_timeout": max(2, _CONNECT_SECONDS // hosts)} | _CONNECTION
    defaults = {name: value for name, value in defaults.items() if name not in given}
    direct = prepare_threshold == "direct"
    defaults |= {"application_name": application, "prepare_threshold": None if direct else prepare_threshold}
    connection = psycopg.connect(address, **(defaults | options))
    if direct:
        try:
            before, connection.autocommit = connection.autocommit, True
            connection.prepare_threshold = None if is_pooled(connection) else _PREPARE_THRESHOLD
            connection.autocommit = before
        except BaseException:
            connection.close()
            raise
    return connection


_PREPARE_THRESHOLD: Final = 5
#: Total connection timeout for all hosts in a URL.
_CONNECT_SECONDS: Final = 10
#: Detect a dead server within a minute. The URL can override these options.
_CONNECTION: dict[str, Any] = {
    "keepalives_idle": 15,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
}


@contextmanager
def answering(connection: psycopg.Connection[Any], seconds: float) -> Iterator[None]:
    """Abort the connection if the block takes longer than `seconds`.

    A frozen server keeps its connections open, so neither server-side nor TCP timeouts fire.

    Raises:
        psycopg.OperationalError: The block timed out. The connection is closed.
    """
    guard, late, done = threading.Lock(), False, False

    def cut() -> None:
        nonlocal late
        with guard:
            if not done:
                late = True
                with socket.socket(fileno=os.dup(connection.fileno())) as line:
                    line.shutdown(socket.SHUT_RDWR)

    timer = threading.Timer(seconds, cut)
    timer.daemon = True
    timer.start()
    try:
        yield
    except psycopg.Error as error:
        if late:
            connection.close()
            raise psycopg.OperationalError(
                f"PostgreSQL has not answered within {seconds:g} s: it hangs, or is far too busy"
            ) from error
        raise
    finally:
        with guard:
            done = True
        timer.cancel()


def engine(
    url: str, application: str, connection: Mapping[str, Any] = MappingProxyType({}), **options: Any
) -> sqlalchemy.Engine:
    """Create an engine that calls `connect` with the options in `connection`. Errors and logs omit parameters."""
    import sqlalchemy

    return sqlalchemy.create_engine(
        "postgresql+psycopg://",
        creator=lambda: connect(url, application, **connection),
        hide_parameters=True,
        **options,
    )


# --- poolers -------------------------------------------------------------------------------------------------------

#: No component supports statement pooling.
STATEMENT_POOLING: Final = (
    "PostgreSQL is reached through a pooler in statement mode, in which there are no transactions"
)
CHANGE_POOLING: Final = "set pool_mode = transaction (or session) in its configuration, for this database"


@contextmanager
def refusing_statement_pooling() -> Iterator[None]:
    """Translate a pooler's refusal to begin a transaction.

    Raises:
        SettingsError: The pooler is in statement mode.
    """
    try:
        yield
    except Exception as error:
        if is_statement_pooling(error):
            raise SettingsError(f"DATABASE_URL: {STATEMENT_POOLING}; {CHANGE_POOLING}") from error
        raise


def is_statement_pooling(error: Exception) -> bool:
    """Return whether PgBouncer refused a transaction because of its pool mode.

    PgBouncer uses one SQLSTATE for all errors, including outages, so this matches the message, which is never
    localized.
    """
    cause = getattr(error, "orig", error)  # unwrap SQLAlchemy errors
    return isinstance(cause, psycopg.errors.ProtocolViolation) and "statement pooling" in str(cause)


def is_pooled(connection: psycopg.Connection[Any]) -> bool:
    """Return whether the connection goes through a pooler such as PgBouncer."""
    row = connection.execute("SELECT pg_backend_pid()", prepare=False).fetchone()
    return row is None or row[0] != connection.info.backend_pid


def shares_prepared(connection: psycopg.Connection[Any]) -> bool:
    """Return whether a pooler passes prepared statement names through unchanged.

    Clients share backends, and psycopg numbers statements from 0 on every connection, so one client could execute
    another's statement with its own parameters. A pooler that supports prepared statements (PgBouncer 1.21 or newer
    with ``max_prepared_statements``) renames them.

    Args:
        connection: Must be in autocommit mode. On a supporting pooler, the probe leaves one prepared statement behind.
    """
    if not is_pooled(connection):
        return False
    name = f"outbox_{secrets.token_hex(8)}"
    with connection.transaction():
        connection.pgconn.prepare(name.encode(), b"SELECT 1")
        known = "SELECT FROM pg_catalog.pg_prepared_statements WHERE name = %s"
        if connection.execute(known, (name,), prepare=False).fetchone() is None:
            return False
        connection.execute(sql.SQL("DEALLOCATE {}").format(sql.Identifier(name)), prepare=False)
    return True


# --- versions ------------------------------------------------------------------------------------------------------

#: Oldest and newest tested PostgreSQL major versions.
TRIED: Final = (14, 18)


def check_server(version: int) -> None:
    """Check that the PostgreSQL version is supported.

    Args:
        version: ``server_version_num``: 180001 is 18.1.

    Raises:
        SettingsError: The server is too old.
    """
    oldest, newest = TRIED
    if version < oldest * 10_000:
        raise SettingsError(
            f"DATABASE_URL: leads to PostgreSQL {version // 10_000}, which is too old; upgrade it: {oldest} to {newest} are supported"
        )


# --- migrations ----------------------------------------------------------------------------------------------------


def migrations_path() -> Path:
    """Return the migration directory, for `version_locations` in your own Alembic configuration."""
    installed = Path(__file__).parents[1] / "migrations"
    return installed if installed.is_dir() else Path(__file__).parents[2] / "migrations"


def _config(branch: Branch, schema: str) -> Config:
    from alembic.config import Config

    scripts = str(migrations_path())
    config = Config()
    config.set_main_option("script_location", scripts.replace("%", "%%"))
    config.set_main_option("path_separator", "newline")
    config.set_main_option("version_locations", f"{scripts}/outbox\n{scripts}/consumer".replace("%", "%%"))
    config.attributes.update(branch=branch, schema=check_schema(schema))
    return config


def upgrade(url: str, branch: Branch, *, schema: str = "public", wait_seconds: float = 60.0) -> str:
    """Migrate the outbox or consumer tables and return their revision.

    Concurrent calls are safe. Tables at a newer, compatible revision are left unchanged.

    Args:
        wait_seconds: How long to retry while other transactions lock the tables. Each attempt waits only 0.3 s, because
            new queries queue behind it.

    Raises:
        SettingsError: The URL or schema name is malformed, PostgreSQL is too old, or a pooler is in statement mode.
        SchemaError: The tables stayed locked. Nothing was changed.
        psycopg.Error, sqlalchemy.exc.SQLAlchemyError: PostgreSQL reported an error. Nothing was changed.
    """
    import sqlalchemy

    config = _config(branch, schema)
    database = engine(url, f"{branch} migrate", poolclass=sqlalchemy.NullPool)
    tries = tenacity.Retrying(
        retry=tenacity.retry_if_exception(_is_held),
        wait=tenacity.wait_random(0.5, 1.0),
        stop=tenacity.stop_after_delay(wait_seconds),
        before_sleep=lambda _: _log.warning(
            "another transaction holds a table; trying again", extra={"action": "migrate"}
        ),
        reraise=True,
    )

    def migrate() -> None:
        with refusing_statement_pooling(), database.begin() as connection:
            driver: Any = connection.connection.driver_connection
            check_server(driver.info.server_version)
            config.attributes["connection"] = connection
            _upgrade(config, f"{branch}@head")

    try:
        tries(migrate)
    except sqlalchemy.exc.OperationalError as error:
        if not _is_held(error):
            raise
        raise SchemaError(
            f"another transaction has held a table of schema {schema!r} for {wait_seconds:g} s, so that it could not be changed; "
            f"see who is at work in pg_stat_activity (the oldest xact_start), and run {_migrate(branch, schema)} again"
        ) from error
    return str(config.attributes["revision"])


def _is_held(error: BaseException) -> bool:
    return isinstance(getattr(error, "orig", None), psycopg.errors.LockNotAvailable)


def upgrade_sql(branch: Branch, *, schema: str = "public") -> str:
    """Return a psql script equivalent to `upgrade` on an empty database."""
    return re.sub(r"[ \t]+\n", "\n", "".join(_statements(branch, schema, None, script=True)))


def upgrade_statements(branch: Branch, *, schema: str = "public", since: str | None = None) -> list[str]:
    """Return the statements of `upgrade`, to run in the caller's transaction on an existing schema.

    Args:
        since: The current revision, or None if the tables do not exist.
    """
    written = _statements(branch, schema, since, script=False)
    return [text for text in written if any(line and not line.startswith("--") for line in text.splitlines())]


def migration_lock(branch: Branch, schema: str) -> str:
    """Return a statement that blocks other migrations of the same tables until the transaction ends."""
    name = f"outbox-consumer migrate {branch} {check_schema(schema)}"
    return f"SELECT pg_advisory_xact_lock(hashtextextended('{name}', 0))"  # check_schema rejects quotes


class _Written(io.StringIO):
    """Collects Alembic's output as separate statements."""

    def __init__(self) -> None:
        super().__init__()
        self.parts: list[str] = []

    def write(self, text: str) -> int:
        self.parts.append(text)
        return len(text)


def _statements(branch: Branch, schema: str, since: str | None, *, script: bool) -> list[str]:
    config, written = _config(branch, schema), _Written()
    config.output_buffer = written
    config.attributes["script"] = script
    with redirect_stdout(written):
        _upgrade(config, f"{since}:{branch}@head" if since else f"{branch}@head", sql=True)
    return written.parts


def _upgrade(config: Config, revision: str, *, sql: bool = False) -> None:
    """Run an Alembic upgrade.

    Alembic is imported lazily, because few processes migrate. Its context is global, so it is restored afterwards in
    case an application's migration is the caller.
    """
    import alembic.command
    import alembic.context
    import alembic.op

    had = [vars(module).get("_proxy") for module in (alembic.context, alembic.op)]
    try:
        alembic.command.upgrade(config, revision, sql=sql)
    finally:
        for proxy in filter(None, had):
            proxy._install_proxy()


@lru_cache(maxsize=2)
def head(branch: Branch) -> str:
    """Return the revision that this version requires, from the name of the last migration file."""
    return max(file.name for file in (migrations_path() / branch).glob(f"{branch}_*.py"))[: len(f"{branch}_0000")]


def serves(revision: str | None, branch: Branch) -> bool:
    """Return whether `revision` is the required revision or a newer one in the same block of a thousand.

    This lets old processes continue and restart during a deployment (docs/explanation/decisions.md).
    """
    wanted = head(branch)
    return revision is not None and revision >= wanted and revision[:-3] == wanted[:-3]


def check_revision(connection: psycopg.Connection[Any], branch: Branch, schema: str) -> str:
    """Check that the tables are compatible and transactions are available, and return the revision.

    Raises:
        SchemaError: The tables are missing or incompatible. The message gives the remedy.
        SettingsError: PostgreSQL is too old, or a pooler is in statement mode.
    """
    check_server(connection.info.server_version)
    table = sql.Identifier(schema, f"{branch}_schema_version")
    wanted = head(branch)
    try:
        with refusing_statement_pooling(), connection.transaction():
            row = connection.execute(sql.SQL("SELECT version_num FROM {}").format(table)).fetchone()
    except (psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName):
        row = None
    found = row[0] if row else None
    if found is None:
        missing = no_tables(branch, schema)
        theirs = f'"{schema}".consumer_schema_version'
        if branch == "outbox" and connection.execute("SELECT to_regclass(%s)", (theirs,)).fetchone() != (None,):
            raise SchemaError(
                f"{missing}; or DATABASE_URL leads to a consumer's database, and the outbox is in another"
            )
        raise missing
    if not serves(found, branch):
        do = (
            f"run: {_migrate(branch, schema)}"
            if found < wanted
            else "it is newer than this program can work with: update that"
        )
        raise SchemaError(f"schema {schema!r} is at revision {found}, this version needs {wanted}; {do}")
    return str(found)


def no_tables(branch: Branch, schema: str) -> SchemaError:
    """Build the error for missing tables."""
    return SchemaError(f"schema {schema!r} has no {branch} tables; run: {_migrate(branch, schema)}")


def _migrate(branch: Branch, schema: str) -> str:
    return f"{branch} migrate" if schema == "public" else f"{branch} migrate --schema {schema!r}"


_OURS = re.compile(
    r"outbox(_batch|_stream|_epoch|_group|_pause|_default|_schema_version|_\d+_\d+)?|consumer_schema_version|consumer_retention"
    r"|entity_versions|dead_letters|message_failures|processed_messages(_default|_\d+_\d+)?"
)


def include_object(item: Any, name: str | None, kind: str, _reflected: bool = True, _compared: Any = None) -> bool:
    """Exclude the outbox and consumer tables from Alembic autogenerate.

    Pass this as ``context.configure(include_object=…)``. It also excludes partitions, version tables and indexes, all
    of which `outbox migrate` and `consumer migrate` manage.
    """
    table = name if kind == "table" else getattr(getattr(item, "table", None), "name", None)
    return table is None or not _OURS.fullmatch(table)
