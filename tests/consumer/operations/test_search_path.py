"""A search path that selects another schema is reported, unless the schema of the tables is set."""

from __future__ import annotations

import json
import shlex
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker
from typer.testing import Result

import consumer.cli
import outbox.cli
from consumer import Consumer
from consumer.operations.doctor import examine
from consumer.operations.startup import examine_all
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import doctor
from outbox.doctor import preflight
from outbox.doctor.search_path import check_search_path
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


def logged(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [vars(record)["action"] for record in caplog.records if getattr(record, "code", "") == "search-path"]


def engine_url(url: str, driver: str = "psycopg") -> sqlalchemy.URL:
    return sqlalchemy.make_url(url).set(drivername=f"postgresql+{driver}")


def billing(database: Any) -> Consumer:
    app = Consumer("billing", queues=["billing"], database=database)
    app.job("charge")(lambda job, session: None)
    return app


@pytest.mark.parametrize(
    ("path", "is_schema_set", "expected"),
    [
        ("pg_catalog, public", False, "warning"),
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
def test_migrate_warns_and_succeeds(program: str, database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    variable = f"{program.upper()}_SCHEMA"
    assert run(f"{program} migrate").stderr == ""

    monkeypatch.setenv("DATABASE_URL", f"{database_url}?options=-csearch_path%3Dstaging")
    result = run(f"{program} migrate --json")
    assert result.exit_code == 0
    assert json.loads(result.stdout)["schema"] == "public"
    assert "search_path" in result.stderr
    assert f"{variable}=public" in result.stderr

    assert run(f"{program} migrate --schema public").stderr == ""
    monkeypatch.setenv(variable, "public")
    assert run(f"{program} migrate").stderr == ""


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("variable", "check"),
    [
        ("OUTBOX_SCHEMA", lambda: doctor.examine(RelaySettings())),
        ("CONSUMER_SCHEMA", lambda: examine_all([billing(None)], ConsumerSettings())),
    ],
    ids=["relay", "worker"],
)
@pytest.mark.parametrize("owner", ["DATABASE", "ROLE CURRENT_USER IN DATABASE"])
def test_a_strict_start_warns_and_continues(
    variable: str,
    check: Callable[[], list[doctor.Finding]],
    owner: str,
    database_url: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert level(check()) == "ok"

    execute(database_url, f'ALTER {owner} "{{database}}" SET search_path = staging')
    findings = [finding for finding in check() if finding.code == "search-path"]
    preflight.examine(lambda: findings, strict=True, stopping=threading.Event())
    assert logged(caplog) == ["start_danger"]

    monkeypatch.setenv(variable, "public")
    assert level(check()) == "ok"


@pytest.mark.long
@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(
    ("create", "driver", "arguments", "expected"),
    [
        (sqlalchemy.create_engine, "psycopg", {}, "ok"),
        (sqlalchemy.create_engine, "psycopg", STAGING, "warning"),
        (sqlalchemy.create_engine, "psycopg2", STAGING, "warning"),
        (create_async_engine, "asyncpg", {"server_settings": {"search_path": "staging"}}, "warning"),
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
    ("arguments", "variables", "expected"),
    [
        (STAGING, {}, ["start_danger"]),
        (STAGING, {"CONSUMER_SCHEMA": "public"}, []),
        (STAGING, {"PGOPTIONS": STAGING["options"]}, []),  # the startup checks report our own connection's
        ({}, {}, []),
    ],
)
def test_worker_asks_the_applications_engine_once(
    arguments: dict[str, str],
    variables: dict[str, str],
    expected: list[str],
    database_url: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    engine = sqlalchemy.create_engine(engine_url(database_url), connect_args=arguments, poolclass=sqlalchemy.NullPool)
    with closing(Worker(billing(engine), ConsumerSettings(block_seconds=0.01))) as worker:
        worker.run_once()
        worker.run_once()
    assert logged(caplog) == expected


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

    with engine.begin() as connection:
        send_receipt.enqueue(connection, 1)  # production's, in public

    exports, commands = shown(PAGE, "schemas").replace("$ ", "").splitlines()
    for assignment in exports.split()[1:]:
        monkeypatch.setenv(*assignment.replace("staging:", prefix).split("="))
    for command in commands.split(" && "):
        assert run(command).exit_code == 0
    names: dict[str, Any] = {"send_receipt": send_receipt}
    exec(shown(PAGE, "writer"), names)  # noqa: S102  # trusted documentation snippet
    with engine.begin() as connection:
        names["order_placed"](connection, 2)
    send_receipt.delay(3)

    assert outbox_run(app) == {"applied": 2}
    assert sent == [2, 3]
