"""Migrations under concurrency and crashes, and with unusual schema names."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import alembic.command
import psycopg
import pytest
from psycopg import sql
from sqlalchemy.pool import NullPool

from consumer.ledger import Ledger
from outbox import Event, SettingsError, Writer, record
from outbox.embedded import PostgresServer, postgres_servers
from outbox.errors import SchemaError
from outbox.migrate import migrate
from outbox.postgres import connections, schema
from outbox.store import Store
from tests.migrations.definitions import Definitions, read_definitions
from tests.support.forkserver import Child
from tests.support.migrations import NAMES, OUTBOX, tables
from tests.support.paths import ROOT
from tests.support.waiting import eventually

BRANCHES: list[schema.Branch] = ["outbox", "consumer"]

#: Runs one migration per input line. Processes start in advance, so that they migrate simultaneously.
_MIGRATOR = """
import sys
from outbox.postgres import schema
print("ready", flush=True)
for line in sys.stdin:
    url, branch, name = line.rstrip("\\n").split("\\t")
    try:
        print(schema.upgrade(url, branch, schema=name), flush=True)
    except Exception as error:
        print(f"{type(error).__name__}: {error}".replace("\\n", " "), flush=True)
"""


@contextmanager
def migrators(count: int) -> Iterator[list[subprocess.Popen[str]]]:
    command = [sys.executable, "-c", _MIGRATOR]
    processes = [
        subprocess.Popen(command, cwd=ROOT, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for _ in range(count)
    ]
    try:
        for process in processes:
            assert read_reply(process) == "ready"
        yield processes
    finally:
        for process in processes:
            process.kill()
            process.communicate()


def send_request(process: subprocess.Popen[str], *words: str) -> None:
    assert process.stdin is not None
    process.stdin.write("\t".join(words) + "\n")
    process.stdin.flush()


def read_reply(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().rstrip("\n")


def shape(url: str, name: str) -> Definitions:
    with psycopg.connect(url) as connection:
        return read_definitions(connection, name)


@pytest.mark.extended
def test_eight_processes_migrate_concurrently(empty_database_url: str) -> None:
    """The processes are reused, and the schema is dropped after each iteration."""
    with migrators(8) as processes, psycopg.connect(empty_database_url, autocommit=True) as connection:
        for number in range(6):
            name = ["public", "Round é"][number % 2]
            for branch in BRANCHES:
                for process in processes:
                    send_request(process, empty_database_url, branch, name)
                assert [read_reply(process) for process in processes] == [schema.head(branch)] * 8
                schema.check_revision(connection, branch, name)
            found = tables(empty_database_url)
            assert set(found) - {"public"} == {name} - {"public"}
            assert found[name] >= OUTBOX
            connection.execute(sql.SQL("DROP SCHEMA {} CASCADE").format(sql.Identifier(name)))


@pytest.mark.long
def test_eight_commands_migrate_concurrently(empty_database_url: str) -> None:
    command = [sys.executable, "-m", "outbox", "migrate"]
    processes = [
        Child(
            command, cwd=ROOT, text=True, env=os.environ | {"DATABASE_URL": empty_database_url},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        for _ in range(8)
    ]  # fmt: skip
    output = [process.communicate(timeout=60)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * 8, output
    # A slow command prints progress lines first.
    assert all(schema.head("outbox") in each.splitlines()[-1] for each in output)
    assert tables(empty_database_url) == {"public": OUTBOX}


@pytest.mark.long
def test_tables_are_created_only_in_the_named_schema(empty_database_url: str) -> None:
    for name in NAMES:
        for branch in BRANCHES:
            assert schema.upgrade(empty_database_url, branch, schema=name) == schema.head(branch)
        with psycopg.connect(empty_database_url) as connection:
            Writer(schema=name).record(connection, Event(topic="a", type="b", payload=name))
    found = tables(empty_database_url)
    assert set(found) == set(NAMES)
    assert len({frozenset(names) for names in found.values()}) == 1
    with psycopg.connect(empty_database_url) as connection:
        for name in NAMES:
            view = sql.Identifier(name, "outbox_events")
            assert connection.execute(sql.SQL("SELECT payload FROM {}").format(view)).fetchall() == [(name,)]


@pytest.mark.parametrize("name", ['x"; DROP TABLE accounts; -- ', "x'); SELECT pg_sleep(5)--", "", "pg_x", "a%s"])
def test_a_name_that_cannot_be_used_is_refused_before_any_sql(empty_database_url: str, name: str) -> None:
    with pytest.raises(SettingsError):
        schema.upgrade(empty_database_url, "outbox", schema=name)
    with pytest.raises(SettingsError):
        schema.upgrade_sql("outbox", schema=name)
    with pytest.raises(SettingsError):
        Writer(schema=name)
    assert tables(empty_database_url) == {}


@pytest.mark.long
def test_a_name_that_cannot_be_used_is_refused_by_every_command(empty_database_url: str, tmp_path: Path) -> None:
    name = "x'); SELECT pg_sleep(5)--\"; DROP TABLE accounts; --"
    (tmp_path / "shop.py").write_text("from consumer import Consumer\nwallet = Consumer('wallet', topics=['a'])\n")
    with psycopg.connect(empty_database_url) as connection:
        connection.execute("CREATE TABLE public.accounts ()")
    commands = [["outbox", "migrate"], ["outbox", "relay"], ["consumer", "migrate"], ["consumer", "run", "shop:wallet"]]
    environment = {
        "DATABASE_URL": empty_database_url,
        "REDIS_URL": "redis://127.0.0.1:1",
        "PYTHONPATH": f"{ROOT}:{tmp_path}",
    }
    processes = [
        Child(
            [sys.executable, "-m", *command, "--schema", name], cwd=tmp_path, text=True, env=os.environ | environment,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        for command in commands
    ]  # fmt: skip
    for command, process in zip(commands, processes, strict=True):
        output = process.communicate(timeout=60)[0]
        assert (process.returncode, output.count("\n")) == (1, 1), (command, output)
        assert "schema" in output.lower(), (command, output)
    assert tables(empty_database_url) == {"public": {"accounts"}}


@pytest.mark.long
def test_migrating_again_changes_nothing(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        record(connection, Event(topic="a", type="b", payload=1))
    before = shape(database_url, "public")
    for branch in BRANCHES:
        assert schema.upgrade(database_url, branch) == schema.head(branch)
    assert shape(database_url, "public") == before
    with psycopg.connect(database_url) as connection:
        assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (1,)


@pytest.mark.long
@pytest.mark.parametrize("name", ["public", "Tenant é"])
def test_sql_script_creates_the_same_tables(
    empty_database_url: str, postgres_url: str, name: str, database_url: str
) -> None:
    for branch in BRANCHES:
        schema.upgrade(database_url, branch, schema=name)
        with psycopg.connect(empty_database_url, autocommit=True) as connection:
            connection.execute(schema.upgrade_sql(branch, schema=name).encode())
            schema.check_revision(connection, branch, name)
        assert schema.upgrade(empty_database_url, branch, schema=name) == schema.head(branch)
    assert shape(empty_database_url, name) == shape(database_url, name)
    assert set(shape(empty_database_url, name)) >= OUTBOX
    assert set(tables(empty_database_url)) == {name}


@pytest.mark.long
def test_incompatible_revision_error_names_the_remedy(empty_database_url: str) -> None:
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        with pytest.raises(SchemaError, match="run: outbox migrate"):
            schema.check_revision(connection, "outbox", "public")
        schema.upgrade(empty_database_url, "outbox")
        schema.check_revision(connection, "outbox", "public")
        with pytest.raises(SchemaError, match="run: consumer migrate"):
            schema.check_revision(connection, "consumer", "public")
        connection.execute("UPDATE outbox_schema_version SET version_num = 'outbox_0001'")
        with pytest.raises(SchemaError, match=r"outbox_0001.*run: outbox migrate"):
            schema.check_revision(connection, "outbox", "public")
        connection.execute("UPDATE outbox_schema_version SET version_num = 'outbox_9999'")
        with pytest.raises(SchemaError, match=r"outbox_9999.*newer"):
            schema.check_revision(connection, "outbox", "public")


@pytest.mark.long
def test_consumer_database_is_distinguished_from_an_unmigrated_one(empty_database_url: str) -> None:
    schema.upgrade(empty_database_url, "consumer")
    expected = "DATABASE_URL.*run: outbox migrate"
    with psycopg.connect(empty_database_url) as connection, pytest.raises(SchemaError, match=expected):
        schema.check_revision(connection, "outbox", "public")


def test_newer_compatible_schema_is_accepted_unchanged(database_url: str) -> None:
    """Old processes see a newer schema during a deployment or after a rollback."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("UPDATE outbox_schema_version SET version_num = 'outbox_0999'")
        schema.check_revision(connection, "outbox", "public")
        assert schema.upgrade(database_url, "outbox") == "outbox_0999"
        with connection.transaction():
            migrate(connection, "outbox")
        assert connection.execute("SELECT version_num FROM outbox_schema_version").fetchall() == [("outbox_0999",)]


@pytest.mark.long
@pytest.mark.parametrize("name", ["public", "Odd é"])
def test_migrate_runs_in_the_callers_transaction(empty_databases: Callable[[], str], name: str) -> None:
    """Covers an empty database, an older revision and a rollback."""
    ours, theirs = empty_databases(), empty_databases()
    for branch in BRANCHES:
        schema.upgrade(ours, branch, schema=name)
    config = schema._config("outbox", name)
    with connections.engine(theirs, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, "outbox_0002")
    before = tables(theirs)
    with psycopg.connect(theirs) as connection:
        migrate(connection, schema=name)
        connection.rollback()
        assert tables(theirs) == before
        migrate(connection, "outbox", schema=name)
        connection.commit()
    with connections.engine(theirs, "test", poolclass=NullPool).begin() as opened:
        for _ in range(2):  # the second call changes nothing
            migrate(opened, schema=name)
    assert tables(theirs) == tables(ours)
    assert shape(theirs, name) == shape(ours, name)


@pytest.mark.long
def test_a_migration_killed_midway_leaves_nothing_and_can_be_run_again(empty_database_url: str) -> None:
    def migrating(connection: psycopg.Connection[Any]) -> list[Any]:
        return connection.execute(
            "SELECT wait_event_type FROM pg_stat_activity WHERE application_name = 'outbox migrate' "
            "AND datname = current_database()"
        ).fetchall()

    with psycopg.connect(empty_database_url) as blocker, psycopg.connect(empty_database_url, autocommit=True) as watch:
        blocker.execute("CREATE TABLE outbox_stream (x int)")  # uncommitted, so a concurrent creator blocks
        command, environment = [sys.executable, "-m", "outbox", "migrate"], {"DATABASE_URL": empty_database_url}
        with Child(command, cwd=ROOT, env=os.environ | environment) as process:
            try:
                eventually(lambda: migrating(watch) == [("Lock",)])
            finally:
                process.kill()
        assert tables(empty_database_url) == {}
        blocker.rollback()
        eventually(lambda: migrating(watch) == [])
    assert tables(empty_database_url) == {}
    assert schema.upgrade(empty_database_url, "outbox") == schema.head("outbox")
    assert tables(empty_database_url) == {"public": OUTBOX}
    with psycopg.connect(empty_database_url) as connection:
        assert connection.execute("SELECT count(*) FROM pg_index WHERE NOT indisvalid").fetchone() == (0,)


@pytest.mark.long
def test_upgrade_replaces_constraints_with_a_trigger_on_all_partitions(empty_database_url: str) -> None:
    """Includes a detached partition, and producers without EXECUTE privileges."""
    config = schema._config("outbox", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as connection:
        config.attributes["connection"] = connection
        alembic.command.upgrade(config, "outbox_0005")
        connection.exec_driver_sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
    with connections.connect(empty_database_url, "test", autocommit=True) as database:
        assert Store().partitions.create(database, 1000, 1) == 2
        database.execute("ALTER TABLE outbox DETACH PARTITION outbox_0_1000")
        schema.upgrade(empty_database_url, "outbox")
        database.execute("ALTER TABLE outbox ATTACH PARTITION outbox_0_1000 FOR VALUES FROM (0) TO (1000)")
        found = database.execute("""
            SELECT count(*), count(*) FILTER (WHERE EXISTS (SELECT FROM pg_trigger
                WHERE tgrelid = relid AND tgname = 'outbox_rules'))
            FROM pg_partition_tree('outbox')
        """).fetchone()
        assert found == (4, 4)
        database.execute("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
        with database.transaction(force_rollback=True):
            database.execute("CREATE ROLE a_producer; GRANT INSERT ON outbox TO a_producer; SET LOCAL ROLE a_producer")
            record(database, Event(topic="a", type="b", payload=1))
            with pytest.raises(psycopg.errors.CheckViolation, match="outbox_version_not_negative"):
                database.execute(
                    "INSERT INTO outbox (event_id, topic, type, version, data) "
                    "VALUES (gen_random_uuid(), 'a', 'b', -1, '')"
                )


@pytest.mark.long
def test_upgrade_preserves_dead_letters(empty_database_url: str) -> None:
    """Old rows record truncation only in their text. They must not be requeued."""
    config = schema._config("consumer", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, "consumer_0003")
    with psycopg.connect(empty_database_url) as connection:
        for number, error in enumerate(
            ["id: is missing", "id: is missing; only the beginning of its 2000000 bytes is kept"]
        ):
            connection.execute(
                "INSERT INTO dead_letters (consumer, stream, stream_id, reason, error, fields) "
                "VALUES ('c', 's', %s, 'undecodable', %s, '{}')",
                (f"{number}-0", error),
            )
    schema.upgrade(empty_database_url, "consumer")
    with psycopg.connect(empty_database_url) as connection:
        assert connection.execute("SELECT cut FROM dead_letters ORDER BY id").fetchall() == [(False,), (True,)]


@pytest.mark.long
@pytest.mark.parametrize("revision", ["consumer_0005", "consumer_0009"])
def test_upgrade_preserves_scheduled_retries(empty_database_url: str, revision: str) -> None:
    config = schema._config("consumer", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, revision)
    old_insert = (
        "INSERT INTO message_failures (consumer, stream, stream_id, topic, fields, reason) "
        "VALUES ('c', 'queue/q', %s, 'queue/q', '{priority,low}', 'failed')"
    )
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        connection.execute(old_insert, ("before",))
        schema.upgrade(empty_database_url, "consumer")
        connection.execute(old_insert, ("after",))
        leased, _ = Ledger("c").retries.lease(connection, 60, 9)
    assert [row.receipt for row in leased] == ["before", "after"]
    assert [row.fields for row in leased] == [{b"priority": b"low"}] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("grant", "expected"),
    [
        ("SELECT ON dead_letters", {"SELECT"}),
        ("SELECT, UPDATE, DELETE ON dead_letters", {"SELECT", "INSERT"}),
        ("DELETE ON entity_versions", {"SELECT", "UPDATE", "DELETE"}),
        ("SELECT ON consumer_retention", set()),
    ],
)
def test_upgrade_grants_existing_roles_the_failure_history(
    empty_database_url: str, grant: str, expected: set[str]
) -> None:
    config = schema._config("consumer", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, "consumer_0009")
        opened.exec_driver_sql(f"GRANT {grant} TO PUBLIC")
    schema.upgrade(empty_database_url, "consumer")
    with psycopg.connect(empty_database_url) as connection:
        granted = connection.execute(
            "SELECT privilege_type FROM pg_class, aclexplode(relacl) WHERE relname = 'failure_history' AND grantee = 0"
        )
        assert {privilege for (privilege,) in granted} == expected


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "table"), [("consumer_0009", "consumer_schedules"), ("consumer_0015", "consumer_unique_calls")]
)
def test_upgrade_grants_existing_roles_a_new_table(empty_database_url: str, release: str, table: str) -> None:
    config = schema._config("consumer", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as opened:
        config.attributes["connection"] = opened
        alembic.command.upgrade(config, release)
        opened.exec_driver_sql("GRANT SELECT, INSERT, UPDATE, DELETE ON consumer_lanes TO PUBLIC")
    schema.upgrade(empty_database_url, "consumer")
    with psycopg.connect(empty_database_url) as connection:
        granted = connection.execute(
            "SELECT privilege_type FROM pg_class, aclexplode(relacl) WHERE relname = %s AND grantee = 0", (table,)
        )
        assert {privilege for (privilege,) in granted} == {"SELECT", "INSERT", "UPDATE", "DELETE"}


@pytest.mark.long
def test_migrations_run_on_postgresql_15(own_postgres: Callable[..., PostgresServer]) -> None:
    found = postgres_servers().get("postgres15")
    if found is None:
        pytest.skip("no PostgreSQL 15 here: apt-get install postgresql-15")
    url = own_postgres(binaries=found).url
    for branch in BRANCHES:
        schema.upgrade(url, branch)
    with psycopg.connect(url) as connection:
        assert connection.info.server_version // 10_000 == 15
        record(connection, Event(topic="a", type="b", payload={"n": 1}, headers={"a": "b"}))
        connection.execute("""SELECT outbox_record('a', 'c', '{"n":2}', p_headers => '{"a": "b"}')""")
    with connections.connect(url, "test", autocommit=True) as connection:
        assert Store().partitions.create(connection, 1000, 1) == 2
        found_rows = connection.execute("SELECT payload FROM outbox_events ORDER BY position").fetchall()
        with pytest.raises(psycopg.errors.CheckViolation):
            connection.execute("SELECT outbox_record('a', 'c', '1', p_headers => '{\"a\": 1}')")
    assert found_rows == [({"n": 1},), ({"n": 2},)]
