"""A search path that selects another schema is refused, unless the schema of the tables is set."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable
from contextlib import closing, nullcontext
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker
from typer.testing import Result

import consumer.cli
import outbox.cli
from consumer import Consumer, first_time
from consumer.operations.doctor import examine
from consumer.operations.startup import examine_all
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import SettingsError, doctor
from outbox.doctor.search_path import check_search_path
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import cached_cli
from tests.support.snippets import shown

PAGE = "docs/reference/settings.md"
STAGING = {"options": "-c search_path=staging,public"}


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Configure the environment for a database that has the schema ``staging``, but does not select it."""
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)
    execute(database_url, "CREATE SCHEMA staging")


def execute(url: str, statement: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement.format(database=connection.info.dbname).encode())


def run(line: str) -> Result:
    program, *arguments = shlex.split(line)
    return cached_cli.invoke({"outbox": outbox.cli.app, "consumer": consumer.cli.app}[program], arguments)


def level(findings: list[doctor.Finding]) -> str:
    (finding,) = [finding for finding in findings if finding.code == "search-path"]
    return finding.level


def engine_url(url: str, driver: str = "psycopg") -> sqlalchemy.URL:
    return sqlalchemy.make_url(url).set(drivername=f"postgresql+{driver}")


def billing(database: Any) -> Consumer:
    app = Consumer("billing", queues=["billing"], database=database)
    app.job("charge")(lambda job, session: None)
    return app


def worker_of(database: Any) -> Worker:
    return Worker(billing(database), ConsumerSettings(block_seconds=0.01))


@pytest.mark.parametrize(
    ("path", "is_schema_set", "expected"),
    [
        ("pg_catalog, public", False, "error"),
        ("pg_catalog, public", True, "ok"),
        ("DEFAULT", False, "ok"),
        ("public, pg_catalog", False, "ok"),
        ("missing, public", False, "ok"),
        ("''", False, "ok"),
    ],
)
def test_the_server_names_the_schema(postgres_url: str, path: str, is_schema_set: bool, expected: str) -> None:
    with psycopg.connect(postgres_url) as connection:
        connection.execute(f"SET search_path = {path}".encode())
        assert level(list(check_search_path(connection, "outbox", is_schema_set=is_schema_set))) == expected


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize("program", ["outbox", "consumer"])
def test_migrate_refuses_until_the_schema_is_set(
    program: str, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    variable = f"{program.upper()}_SCHEMA"
    assert run(f"{program} migrate").exit_code == 0

    monkeypatch.setenv("DATABASE_URL", f"{database_url}?options=-csearch_path%3Dstaging")
    result = run(f"{program} migrate --json")
    assert isinstance(result.exception, SettingsError)
    assert f"{variable}=public" in str(result.exception)

    assert run(f"{program} migrate --schema public").exit_code == 0
    monkeypatch.setenv(variable, "public")
    assert run(f"{program} migrate").exit_code == 0


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("variable", "check", "create"),
    [
        ("OUTBOX_SCHEMA", lambda: doctor.examine(RelaySettings()), lambda: Relay(RelaySettings())),
        ("CONSUMER_SCHEMA", lambda: examine_all([billing(None)], ConsumerSettings()), lambda: worker_of(None)),
    ],
    ids=["relay", "worker"],
)
@pytest.mark.parametrize("owner", ["DATABASE", "ROLE CURRENT_USER IN DATABASE"])
def test_process_does_not_start_and_its_doctor_says_so(
    variable: str,
    check: Callable[[], list[doctor.Finding]],
    create: Callable[[], Relay | Worker],
    owner: str,
    database_url: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert level(check()) == "ok"

    execute(database_url, f'ALTER {owner} "{{database}}" SET search_path = staging')
    assert level(check()) == "error"
    with closing(create()) as process, pytest.raises(SettingsError, match=f"{variable}=public"):
        process.run_once()

    monkeypatch.setenv(variable, "public")
    assert level(check()) == "ok"
    with closing(create()) as process:
        process.run_once()


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("create", "driver", "arguments", "expected"),
    [
        (sqlalchemy.create_engine, "psycopg", {}, "ok"),
        (sqlalchemy.create_engine, "psycopg", STAGING, "error"),
        (sqlalchemy.create_engine, "psycopg2", STAGING, "error"),
        (create_async_engine, "asyncpg", {"server_settings": {"search_path": "staging"}}, "error"),
    ],
)
def test_doctor_asks_the_applications_engine(
    create: Callable[..., Any], driver: str, arguments: dict[str, Any], expected: str, database_url: str
) -> None:
    app = Consumer(
        "billing", queues=["billing"], database=create(engine_url(database_url, driver), connect_args=arguments)
    )
    assert level(examine(app, ConsumerSettings())) == expected
    assert level(examine(app, ConsumerSettings(schema_name="public"))) == "ok"


@pytest.mark.long
@pytest.mark.usefixtures("site")
def test_doctor_accepts_a_database_that_the_lifespan_configures() -> None:
    assert level(examine(billing(sessionmaker()), ConsumerSettings())) == "ok"


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("arguments", "variables", "is_refused"),
    [(STAGING, {}, True), (STAGING, {"CONSUMER_SCHEMA": "public"}, False), ({}, {}, False)],
)
def test_worker_asks_the_applications_engine(
    arguments: dict[str, str],
    variables: dict[str, str],
    is_refused: bool,
    database_url: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    engine = sqlalchemy.create_engine(engine_url(database_url), connect_args=arguments, poolclass=sqlalchemy.NullPool)
    refusal = pytest.raises(SettingsError, match="search_path") if is_refused else nullcontext()
    with closing(worker_of(engine)) as worker, refusal:
        worker.run_once()


@pytest.mark.long
@pytest.mark.usefixtures("site")
def test_the_documented_remedy_separates_environments(
    database_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch, outbox_run: Callable[..., Counter[str]]
) -> None:
    engine = sqlalchemy.create_engine(engine_url(database_url), connect_args=STAGING, poolclass=sqlalchemy.NullPool)
    app = Consumer("shop", queues=["mail"], database=scoped_session(sessionmaker(engine)))
    sent = []

    @app.task
    def send_receipt(order_id: int) -> None:
        sent.append(order_id)

    with psycopg.connect(database_url) as production:
        send_receipt.enqueue(production, 1)
    with pytest.raises(SettingsError, match="search_path"):
        send_receipt.delay(1)

    exports, commands = shown(PAGE, "schemas").replace("$ ", "").splitlines()
    for assignment in exports.split()[1:]:
        monkeypatch.setenv(*assignment.replace("staging:", prefix).split("="))
    for command in commands.split(" && "):
        assert run(command).exit_code == 0
    with engine.begin() as connection:
        send_receipt.enqueue(connection, 2)
    send_receipt.delay(3)

    assert outbox_run(app) == {"applied": 2}
    assert sent == [2, 3]


@pytest.mark.usefixtures("site")
@pytest.mark.long
def test_doctor_reports_keys_that_first_time_no_longer_reads(database_url: str, monkeypatch: pytest.MonkeyPatch):
    def is_reported() -> bool:
        return "first-time-keys" in [finding.code for finding in examine(billing(None), ConsumerSettings())]

    monkeypatch.setenv("CONSUMER_SCHEMA", "staging")
    assert run("consumer migrate").exit_code == 0
    execute(database_url, "INSERT INTO processed_messages (consumer, event_id) VALUES ('billing', gen_random_uuid())")
    assert not is_reported()
    with psycopg.connect(database_url) as connection:
        assert first_time(connection, "payments", 1, schema="public")
    assert is_reported()
    with psycopg.connect(database_url) as connection:
        assert first_time(connection, "payments", 2)
    assert not is_reported()
