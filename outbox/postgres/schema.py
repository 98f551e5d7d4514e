"""The migration runner and schema revision checks.

The writer imports this module, so slow imports are inside the functions that need them.
"""

from __future__ import annotations

import re
import textwrap
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Literal, cast

import psycopg
from psycopg import sql

from outbox.errors import SchemaError
from outbox.loggers import Logger
from outbox.postgres import isolation, new_objects, search_path
from outbox.postgres.closing import NO_CHOICES, Choices, Closing
from outbox.postgres.drivers import sqlstate, violated_table
from outbox.settings import check_schema
from outbox.table_names import MANAGED_MARK, MANAGED_TABLES

if TYPE_CHECKING:
    from alembic.config import Config

_log = Logger("outbox.schema")

Branch = Literal["outbox", "consumer"]
#: Columns of the outbox that a producer fills, in the order the writer sends them.
COLUMNS: Final = ("event_id", "topic", "type", "key", "version", "data", "content_type", "time", "source", "headers")

#: Producers queue behind a migration that waits for a table lock, so it waits only briefly and is then retried.
LIMIT_LOCK_WAITS: Final = "SET LOCAL lock_timeout = '300ms'"
#: A frozen migration must not keep its table locks.
LIMIT_IDLE_TIME: Final = "SET LOCAL idle_in_transaction_session_timeout = '5s'"
#: How long a migration is retried by default.
WAIT_SECONDS: Final = 60.0
_NO_TABLE = "42P01", "3F000"  # undefined_table, invalid_schema_name
_UNDEFINED_COLUMN = "42703"
_NOT_NULL_VIOLATION = "23502"
#: Matches the start of a signature or a call. The application's own functions may also start with ``outbox_``.
_MANAGED_FUNCTIONS = re.compile(
    r"(_outbox_\w+|_consumer_key|outbox_(json|record|record_changes|rules|stop_recording|wake))\("
)

#: Blocks all other migrations in the database until the transaction ends. There is one lock per database, because
#: branches share a schema and a transaction may migrate several schemas in any order.
MIGRATION_LOCK = "SELECT pg_advisory_xact_lock(hashtextextended('outbox-consumer migrate', 0))"
#: Alembic's `context` and `op` are global. To prevent deadlocks, never wait for `MIGRATION_LOCK` while holding this.
_alembic_lock = threading.RLock()


def migrations_path() -> Path:
    """Return the migration directory."""
    installed = Path(__file__).parents[1] / "migrations"
    return installed if installed.is_dir() else Path(__file__).parents[2] / "migrations"


def _config(branch: Branch, schema: str) -> Config:
    from alembic.config import Config

    scripts = str(migrations_path())
    config = Config()
    config.set_main_option("script_location", scripts.replace("%", "%%"))
    config.set_main_option("path_separator", "newline")
    config.set_main_option("version_locations", f"{scripts}/outbox\n{scripts}/consumer".replace("%", "%%"))
    config.attributes.update(branch=branch, schema=check_schema(schema), choices=NO_CHOICES)
    return config


def upgrade(
    url: str,
    branch: Branch,
    *,
    schema: str = "public",
    wait_seconds: float = WAIT_SECONDS,
    choices: Choices = NO_CHOICES,
) -> str:
    """Migrate the outbox or consumer tables and return their revision.

    Any migrations may run concurrently. Tables at a newer, compatible revision are left unchanged.

    Args:
        wait_seconds: How long to retry while other transactions lock the tables. Each attempt waits only 0.3 s, because
            new queries queue behind it.
        choices: The roles that keep or lose their default privileges. They apply even if no revision is missing.

    Raises:
        SettingsError: The URL or schema name is malformed, PostgreSQL is too old, or a pooler is in statement mode.
        SchemaError: The tables stayed locked or have no revision, a role needs a choice, or a recorded table cannot be
            converted. The revision is unchanged.
        psycopg.Error, sqlalchemy.exc.SQLAlchemyError: PostgreSQL reported an error. The revision is unchanged.
    """
    import sqlalchemy

    from outbox.postgres import connections, poolers

    config = _config(branch, schema)
    config.attributes["choices"] = choices
    database = connections.engine(url, f"{branch} migrate", poolclass=sqlalchemy.NullPool)

    def migrate() -> bool:
        warnings: list[str] = []
        with poolers.refusing_statement_pooling(), database.begin() as connection:
            driver: Any = connection.connection.driver_connection
            connections.check_server(driver.info.server_version)
            driver.add_notice_handler(partial(_collect_warning, warnings))
            connection.exec_driver_sql(isolation.READ_COMMITTED)
            connection.exec_driver_sql(MIGRATION_LOCK)
            config.attributes["connection"] = connection
            _upgrade(config, f"{branch}@head")
        if not config.attributes["is_finished"]:
            return False
        for warning in dict.fromkeys(warnings):  # now that they are committed; a choice is applied twice
            _log.warning("%s", warning, extra={"action": "migrate"})
        return True

    retry_while_locked(migrate, schema, _migrate_command(branch, schema), wait_seconds)
    return str(config.attributes["revision"])


def _collect_warning(warnings: list[str], notice: psycopg.errors.Diagnostic) -> None:
    if notice.severity_nonlocalized == "WARNING" and notice.message_primary:
        warnings.append(notice.message_primary)


def retry_while_locked(migrate: Callable[[], bool], schema: str, command: str, wait_seconds: float) -> None:
    """Repeat a migration's transaction until it returns True. Each may end with lock timeouts for `wait_seconds`.

    Raises:
        SchemaError: A table stayed locked for that long, and the message says to run `command` again. See also
            `translating_refusal`.
    """
    import tenacity

    def log_retry(state: tenacity.RetryCallState) -> None:
        blocked = _blocked_table(state.outcome.exception() if state.outcome else None)
        _log.warning(
            "another transaction holds a lock on %s; retrying the migration", blocked, extra={"action": "migrate"}
        )

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(_is_lock_timeout),
        wait=tenacity.wait_random(0.5, 1.0),
        stop=tenacity.stop_after_delay(wait_seconds),
        before_sleep=log_retry,
    )
    is_finished = False
    try:
        while not is_finished:
            with translating_refusal():
                is_finished = retrying(migrate)
    except tenacity.RetryError as error:
        cause = error.last_attempt.exception()
        raise SchemaError(
            f"another transaction held a table lock for {wait_seconds:g} s, blocking the migration of schema "
            f"{schema!r} at {_blocked_table(cause)}; find it in pg_stat_activity (oldest xact_start), and run "
            f"{command} again"
        ) from cause


@contextmanager
def translating_refusal() -> Iterator[None]:
    """Raise `SchemaError` if a migration refuses a recorded table. Its message names the table and the remedy."""
    try:
        yield
    except Exception as error:
        diagnostics: Any = _diagnostics(error)
        if getattr(diagnostics, "constraint_name", None) == "outbox_convertible":
            raise SchemaError(diagnostics.message_primary) from None  # the cause would quote the whole statement
        raise


def _diagnostics(error: BaseException | None) -> object:
    """Return the fields of PostgreSQL's error, which SQLAlchemy may have wrapped, or None."""
    return getattr(getattr(error, "orig", error), "diag", None)


def _blocked_table(error: BaseException | None) -> str:
    """Describe what a lock timeout waited for. PostgreSQL does not name the table, but a conversion does."""
    if table := getattr(_diagnostics(error), "table_name", None):
        return f"table {table}"
    statement = getattr(error, "statement", None) or "".join(getattr(error, "__notes__", ()))
    return f"the table of `{textwrap.shorten(statement, 100)}`" if statement else "a table"


def _is_lock_timeout(error: BaseException) -> bool:
    return sqlstate(error) == psycopg.errors.LockNotAvailable.sqlstate


def upgrade_sql(branch: Branch, *, schema: str = "public", choices: Choices = NO_CHOICES) -> str:
    """Return a psql script equivalent to one attempt of `upgrade`. It skips the revisions that are already applied."""
    create_version_table, *statements = _statements(branch, schema, None)
    table = f'"{schema}".{branch}_schema_version'
    revisions: dict[str, list[str]] = {}
    for statement in statements:
        if heading := re.fullmatch(r"-- Running upgrade .*-> (\w+)\s*", statement):
            body = revisions[heading[1]] = []
        else:  # PL/pgSQL rejects a result that has no destination
            body.append(re.sub(r" RETURNING [^\n]+\.version_num;", ";", statement))
    closing = Closing(branch, schema)
    no_revision = sql.quote(str(missing_revision_error(branch, schema)))
    revisions[head(branch)] += [*choice_statements(branch, schema, choices), statement_after(branch, schema)]

    def if_missing(revision: str, statements: str) -> str:
        return _only_if(f"NOT EXISTS (SELECT FROM {table} WHERE version_num >= '{revision}')", statements)

    steps = [
        f"{MIGRATION_LOCK};",
        f"{LIMIT_LOCK_WAITS};",
        _only_if(
            has_tables_sql(branch, schema),
            f"IF NOT EXISTS (SELECT FROM {table}) THEN RAISE USING MESSAGE = {no_revision}; END IF;",
        ),
        _only_if(f"NOT {exists_sql(schema)}", f'CREATE SCHEMA "{schema}";'),
        _only_if(f"NOT {exists_sql(schema, f'{branch}_schema_version')}", create_version_table),
        *choice_statements(branch, schema, choices),
        if_missing(head(branch), closing.refuse() + "\n" + statement_before(branch, schema)),
        *(if_missing(revision, "".join(body)) for revision, body in revisions.items()),
        _only_if(
            f"EXISTS ({closing.reopened_query()})", closing.refuse() + closing.suspend_partitioning() + closing.close()
        ),
    ]
    return re.sub(r"[ \t]+\n", "\n", "\n\n".join(["BEGIN;", f"{isolation.READ_COMMITTED};", *steps, "COMMIT;\n"]))


def choice_statements(branch: Branch, schema: str, choices: Choices) -> list[str]:
    """Return the statements that apply an operator's choices if the tables exist.

    They run before the check for undecided roles, and again after the revisions, which may have created the tables.
    """
    body = Closing(branch, schema).apply(choices)
    return [_only_if(has_tables_sql(branch, schema), body)] if body else []


def check_choices(execute: Callable[[str], list[tuple[Any, ...]]], branch: Branch, schema: str) -> None:
    """Check that closing the tables can stop no application. Call this before a migration changes anything.

    Args:
        execute: Runs a statement in the migration's transaction, and returns its rows.

    Raises:
        SchemaError: An operator must first choose to keep or to revoke a role's default privileges.
    """
    for (refusal,) in execute(Closing(branch, schema).refusal_query()):
        raise SchemaError(refusal)


def close_if_reopened(execute: Callable[[str], list[tuple[Any, ...]]], branch: Branch, schema: str) -> None:
    """Close tables that need no revision, if a restore has opened them. See `check_choices` for arguments and error."""
    closing = Closing(branch, schema)
    if execute(closing.reopened_query()):
        check_choices(execute, branch, schema)
        execute(do_block(closing.suspend_partitioning() + closing.close()))


def without_new_access(branch: Branch, schema: str, statements: Sequence[str]) -> list[str]:
    """Surround a migration's statements with those that limit default privileges. `check_choices` must have passed."""
    return [statement_before(branch, schema), *statements, statement_after(branch, schema)]


def statement_before(branch: Branch, schema: str) -> str:
    """Return the statement that precedes a transaction's revisions."""
    return do_block(Closing(branch, schema).suspend_partitioning() + new_objects.list_earlier(branch, schema))


def statement_after(branch: Branch, schema: str) -> str:
    """Return the statement that follows them; see `outbox.postgres.new_objects` and `outbox.postgres.closing`."""
    return do_block(new_objects.restrict_new(branch, schema) + Closing(branch, schema).close())


def _only_if(condition: str, statements: str) -> str:
    return do_block(f"IF {condition} THEN\n\n{statements.strip()}\n\nEND IF;")


def do_block(body: str) -> str:
    """Wrap `body` in a DO block whose quote tag does not occur in it. Schema names may contain dollar signs."""
    tag = "do"
    while f"${tag}$" in body:
        tag += "_"
    return f"DO ${tag}$ BEGIN {body} END ${tag}$;"


def exists_sql(schema: str, table: str | None = None) -> str:
    """Return a condition: the schema or table exists, even if it was created after the transaction's snapshot.

    The subquery locks a catalog, which makes the session discard cached misses. An advisory lock does not.
    """
    name = f'"{check_schema(schema)}"'
    lookup = f"to_regclass('{name}.{table}')" if table else f"to_regnamespace('{name}')"
    return f"(SELECT pg_catalog.{lookup} IS NOT NULL FROM pg_catalog.pg_database LIMIT 1)"  # noqa: S608 - checked


def has_tables_sql(branch: Branch, schema: str) -> str:
    """Return a condition: the branch's tables exist. The version table alone remains after a complete downgrade."""
    first_table = "outbox_epoch" if branch == "outbox" else "processed_messages"
    return f"{exists_sql(schema, f'{branch}_schema_version')} AND {exists_sql(schema, first_table)}"


def has_only_consumers(connection: psycopg.Connection[Any], outbox_schema: str, consumer_schema: str) -> bool:
    """Return whether the consumer tables exist, and the outbox's neither exist nor are expected.

    An outbox schema that is neither the default nor the consumers' was configured for an outbox, and may be misspelt.
    """
    if outbox_schema not in ("public", consumer_schema):
        return False
    has_outbox = exists_sql(outbox_schema, "outbox_epoch")
    query = f"SELECT WHERE {has_tables_sql('consumer', consumer_schema)} AND NOT {has_outbox}"
    return bool(connection.execute(query.encode()).rowcount)


def upgrade_statements(branch: Branch, *, schema: str = "public", since: str | None = None) -> list[str]:
    """Return the statements of `upgrade`, to run in the caller's transaction on an existing schema.

    Args:
        since: The current revision, or None if the tables do not exist.
    """
    written = _statements(branch, schema, since)
    return [text for text in written if any(line and not line.startswith("--") for line in text.splitlines())]


def _statements(branch: Branch, schema: str, since: str | None) -> list[str]:
    written: list[str] = []  # Alembic writes each statement separately
    config = _config(branch, schema)
    config.output_buffer = cast(Any, SimpleNamespace(write=written.append, flush=lambda: None))
    _upgrade(config, f"{since}:{branch}@head" if since else f"{branch}@head", sql=True)
    return written


def _upgrade(config: Config, revision: str, *, sql: bool = False) -> None:
    """Run an Alembic upgrade. Alembic is imported lazily, because few processes migrate."""
    import alembic.command

    with _alembic_lock, _preserve_alembic_context():
        alembic.command.upgrade(config, revision, sql=sql)


@contextmanager
def _preserve_alembic_context() -> Iterator[None]:
    """Restore Alembic's global `context` and `op`, in case an application's migration is the caller.

    A nested run clears both, and Alembic has no public way to restore them. Its private API is used only here.
    """
    import alembic.context
    import alembic.op

    proxies = [vars(module).get("_proxy") for module in (alembic.context, alembic.op)]
    try:
        yield
    finally:
        for proxy in filter(None, proxies):
            proxy._install_proxy()


@lru_cache(maxsize=2)
def head(branch: Branch) -> str:
    """Return the revision that this version requires, from the name of the last migration file."""
    return max(file.name for file in (migrations_path() / branch).glob(f"{branch}_*.py"))[: len(f"{branch}_0000")]


def is_compatible(revision: str | None, branch: Branch) -> bool:
    """Return whether `revision` is the required revision or a newer one in the same block of a thousand.

    This lets old processes continue and restart during a deployment.
    """
    required = head(branch)
    return revision is not None and revision >= required and revision[:-3] == required[:-3]


def check_revision(connection: psycopg.Connection[Any], branch: Branch, schema: str) -> str:
    """Check that the tables are compatible and transactions are available, and return the revision.

    Raises:
        SchemaError: The tables are missing or incompatible. The message gives the remedy.
        SettingsError: PostgreSQL is too old, or a pooler is in statement mode.
    """
    found, required = read_revision(connection, branch, schema), head(branch)
    if found is None:
        if connection.execute(f"SELECT WHERE {has_tables_sql(branch, schema)}".encode()).rowcount:
            raise missing_revision_error(branch, schema)
        other: Branch = "consumer" if branch == "outbox" else "outbox"
        if connection.execute(f"SELECT WHERE {has_tables_sql(other, schema)}".encode()).rowcount:
            raise _other_database_error(branch, schema)
        raise missing_tables_error(branch, schema)
    if not is_compatible(found, branch):
        remedy = (
            f"run: {_migrate_command(branch, schema)}"
            if found < required
            else "the schema is newer than this version supports: upgrade outbox-consumer"
        )
        raise SchemaError(f"schema {schema!r} is at revision {found}, this version needs {required}; {remedy}")
    return found


def read_revision(connection: psycopg.Connection[Any], branch: Branch, schema: str) -> str | None:
    """Return the revision of the tables, or None if there is none. Raises `SettingsError` like `check_revision`."""
    from outbox.postgres import connections, poolers

    connections.check_server(connection.info.server_version)
    table = sql.Identifier(schema, f"{branch}_schema_version")
    try:
        with poolers.refusing_statement_pooling(), connection.transaction():
            row = connection.execute(sql.SQL("SELECT version_num FROM {}").format(table)).fetchone()
    except (psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName):
        return None
    return str(row[0]) if row else None


def missing_tables_error(branch: Branch, schema: str) -> SchemaError:
    """Build the error for missing tables."""
    return SchemaError(f"schema {schema!r} has no {branch} tables; run: {_migrate_command(branch, schema)}")


class MissingTablesTranslator:
    """Translate a missing-table error into one that names the migration command.

    This is a class because a generator-based context manager costs ten times as much on the write path.

    Args:
        schema: None if it is not stated, so that the statement uses ``public`` and `search_path.guarded`.

    Raises:
        SchemaError: The tables of `branch` do not exist, or are too old for a delayed event or a key's tenant.
        SettingsError: The search path is ambiguous.
    """

    __slots__ = ("branch", "schema")

    def __init__(self, branch: Branch, schema: str | None) -> None:
        self.branch, self.schema = branch, schema

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is None:
            return
        if sqlstate(error) in _NO_TABLE:
            raise missing_tables_error(self.branch, self.schema or "public") from error
        if sqlstate(error) == search_path.REFUSAL_SQLSTATE and self.schema is None:
            raise search_path.ambiguity_error(self.branch) from error
        if sqlstate(error) == _UNDEFINED_COLUMN and self.branch == "consumer":
            schema = self.schema or "public"
            command = _migrate_command(self.branch, schema)
            raise SchemaError(f"the consumer tables in schema {schema!r} are too old; run: {command}") from error
        # Before revision 28, created_at has no default there. The cause is omitted because it quotes the row.
        if sqlstate(error) == _NOT_NULL_VIOLATION and violated_table(error) == "outbox_delayed":
            schema = self.schema or "public"
            command = _migrate_command(self.branch, schema)
            message = f"the tables in schema {schema!r} are too old for delayed events; run: {command}"
            raise SchemaError(message) from None


def _other_database_error(branch: Branch, schema: str) -> SchemaError:
    """Build the error for a schema that has only the other branch's tables. The doctor splits it at the semicolon."""
    command = _migrate_command(branch, schema)
    if branch == "consumer":
        return SchemaError(
            f"this looks like the producer's database: schema {schema!r} has no consumer tables, only an outbox; "
            "set DATABASE_URL to the consumer's database. "
            f"If the consumer should share this database, run: {command}"
        )
    return SchemaError(
        f"this looks like a consumer's database: schema {schema!r} has no outbox tables, only a consumer's; "
        "set DATABASE_URL to the producer's database, where its relay also runs, or OUTBOX_DATABASE_URL for "
        f"`consumer reconcile`. If this service also records events or enqueues tasks, run: {command}"
    )


def missing_revision_error(branch: Branch, schema: str) -> SchemaError:
    """Build the error for tables that lack the rows which the migrations insert.

    Nothing repairs this automatically: only the source knows the revision, and a restore may yet load the rows. The
    first epoch is new instead of copied, because its time identifies the outbox.
    """
    table = f'"{schema}".{branch}_schema_version'
    inserts = f"INSERT INTO {table} VALUES ('REVISION')"  # noqa: S608 - a message
    if branch == "outbox":
        inserts += f'; INSERT INTO "{schema}".outbox_epoch (epoch) VALUES (1) ON CONFLICT DO NOTHING'  # noqa: S608 - a message
    return SchemaError(
        f"the {branch} tables in schema {schema!r} have no revision, as after loading a schema-only dump; "
        f"unless their rows are still to be restored, read REVISION with `TABLE {table}` in the dumped database, "
        f"run `{inserts}` in this one, and migrate"
    )


def _migrate_command(branch: Branch, schema: str) -> str:
    return f"{branch} migrate" if schema == "public" else f"{branch} migrate --schema {schema!r}"


def include_object(item: Any, name: str | None, kind: str, _reflected: bool = True, _compared: Any = None) -> bool:
    """Exclude the library's database objects from Alembic autogenerate.

    Pass this as ``context.configure(include_object=…)``. It excludes the outbox and consumer tables with their
    partitions and indexes. For extensions that compare them, such as alembic_utils, it also excludes the library's
    functions, views and triggers, and the grants on its tables and views that the application does not declare.
    The tables and functions of later releases, which remain after a rollback, are recognized by a mark in the database.
    """
    if kind in ("function", "view", "trigger", "grant_table"):
        return not (_reflected and _is_managed_entity(item, kind))
    if kind == "table" and (_has_mark(item) or _has_mark(_compared)):
        return False
    table = name if kind == "table" else getattr(getattr(item, "table", None), "name", None)
    return table is None or not MANAGED_TABLES.fullmatch(table)


def _has_mark(table: Any) -> bool:
    comment = getattr(table, "comment", None) or ""
    return comment.startswith(MANAGED_MARK)


def _is_managed_entity(entity: Any, kind: str) -> bool:
    """Return whether a function, view, trigger or grant is the library's. Another extension's may lack an attribute."""
    if kind == "trigger":  # identified by its function, because the application's tables have triggers of both owners
        call = re.search(r' EXECUTE FUNCTION (?:(?:"[^"]+"|[^.(]+)\.)?(\w+\()', getattr(entity, "definition", ""))
        return bool(call and _MANAGED_FUNCTIONS.match(call[1]))
    if kind == "function":
        has_mark = f"-- {MANAGED_MARK}" in getattr(entity, "definition", "")
        return has_mark or bool(_MANAGED_FUNCTIONS.match(getattr(entity, "signature", "")))
    relation = getattr(entity, "signature" if kind == "view" else "table", "")
    return relation == "outbox_events" or bool(MANAGED_TABLES.fullmatch(relation))


def is_readable(connection: psycopg.Connection[Any], schema: str, *tables: str) -> bool:
    """Return whether all the tables exist and are readable. Avoids to_regclass, which fails without schema USAGE."""
    rows = connection.execute(
        "SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace "
        "WHERE n.nspname = %s AND c.relname = ANY (%s::name[]) "
        "AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')",
        (schema, list(tables)),
    ).fetchall()
    return len(rows) == len(set(tables))
