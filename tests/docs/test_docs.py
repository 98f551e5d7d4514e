"""Check the manual's examples, links, commands and generated sections against the code."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, create_engine, make_url
from sqlalchemy.dialects import registry
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from consumer.cli import app
from docs.site import reference
from outbox.cli import app as outbox_app
from outbox.cli import development
from outbox.doctor import examine
from outbox.embedded.binaries import POSTGRES_WHEEL
from outbox.postgres import schema
from outbox.settings import RelaySettings
from tests.support import cached_cli, forkserver
from tests.support.snippets import PAGES, ROOT, blocks, shown
from tests.support.terminal import run, terminal, wait_for_startup
from tests.support.waiting import eventually


def defined(code: str, name: str, **namespace: object) -> Any:
    """Execute a snippet and return the object that it defines as `name`."""
    exec(compile(code, "snippet", "exec"), namespace)  # noqa: S102  # our own pages
    return namespace[name]


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallet"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int] = mapped_column(default=0)
    version: Mapped[int] = mapped_column(default=0)
    closed: Mapped[bool] = mapped_column(default=False)


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    """A database with a wallet."""
    engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://"))
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Wallet(id="w1"))
    yield engine
    engine.dispose()


@pytest.mark.long
@pytest.mark.xdist_group("dev")  # `outbox dev` prefers fixed ports
def test_readme_example_runs_verbatim(tmp_path: Path) -> None:
    (file,) = (block for block in blocks(ROOT / "README.md") if block.mark == "file")
    (tmp_path / file.name).write_text(file.text)
    services, producer = re.findall(r"^\$ (.*)", shown("README.md", "run"), re.MULTILINE)
    log, expected = tmp_path / "services.log", shown("README.md", "output").splitlines()
    with terminal(f"exec {services}", tmp_path, log) as dev:
        wait_for_startup(dev, log, "action=consumer_started", count=2)
        run(producer, tmp_path)
        eventually(lambda: all(line in log.read_text() for line in expected))
        # A second order follows the duplicate in the stream, so the balance shows that the duplicate was skipped.
        run(producer, tmp_path)
        url = run('. ./.outbox.env && echo "$DATABASE_URL"', tmp_path).strip().replace("+psycopg", "")
        with psycopg.connect(url, autocommit=True) as connection:
            eventually(lambda: connection.execute("SELECT FROM processed_messages").rowcount == 4)
            assert connection.execute("SELECT * FROM wallets").fetchall() == [("w1", 100)]
    assert [log.read_text().count(line) for line in expected] == [1, 2]


def test_documented_ledger_insert_detects_a_duplicate(database_url: str) -> None:
    transaction = shown("docs/explanation/architecture.md", "ledger")
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE wallets AS SELECT 'w1' AS id, 0 AS points")
        connection.execute(transaction.encode())
        assert connection.execute("SELECT points FROM wallets").fetchall() == [(50,)]
        _, ledger_insert, *_ = transaction.split(";")
        assert connection.execute(ledger_insert.encode()).rowcount == 0


def test_readme_begins_with_its_example() -> None:
    assert next(blocks(ROOT / "README.md")).name == "shop.py"


def test_readme_code_fits_the_site_width() -> None:
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / "README.md").read_text(), re.DOTALL | re.MULTILINE)
    assert [line for block in blocks for line in block.splitlines() if len(line) > 100] == []


@pytest.mark.long
def test_event_snippets_record_events(engine: Engine, database_url: str) -> None:
    page = "docs/how-to/events.md"
    schema.upgrade(database_url, "outbox", schema="events")
    with Session(engine) as session, session.begin():
        defined(shown(page, "record"), "close", Wallet=Wallet)(session, "w1")
        defined(shown(page, "schema"), "reopen")(session, "w1")
        session.connection().exec_driver_sql(shown(page, "sql"))
        defined(shown(page, "delayed"), "place")(session, "o1")
    with engine.connect() as connection:
        query = "SELECT type, key, version, payload::text FROM {}.outbox_events ORDER BY position"
        assert connection.exec_driver_sql(query.format("public")).fetchall() == [
            ("wallet.closed", "w1", 1, '{"by":"owner"}'),
            ("wallet.closed", "w1", 3, '{"by": "clerk"}'),
            ("order.placed", "o1", None, "{}"),
        ]
        assert connection.exec_driver_sql("SELECT type FROM public.outbox_delayed").fetchall() == [("order.overdue",)]
        assert connection.exec_driver_sql(query.format("events")).fetchall() == [("wallet.reopened", "w1", None, "{}")]


@pytest.mark.long
@pytest.mark.xdist_group("dev")  # the command prefers fixed ports
def test_outbox_dev_starts_healthy_servers_at_stable_urls() -> None:
    folder = Path(tempfile.mkdtemp(dir="/tmp"))
    folder.chmod(0o755)  # under root, PostgreSQL runs as another user
    command = [sys.executable, "-m", "outbox", "dev", "--data", str(folder)]
    urls = []
    for _ in range(2):
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as program:
            assert program.stdout is not None
            exported = dict(program.stdout.readline().strip().removeprefix("export ").split("=", 1) for _ in range(2))
            urls.append(exported)
            try:
                psql = [POSTGRES_WHEEL.program().with_name("psql"), "-XAtc", "SELECT 1", exported["DATABASE_URL"]]
                if make_url("postgresql://").get_driver_name() == "psycopg":  # SQLAlchemy 2.1 or later
                    assert subprocess.run(psql, capture_output=True, text=True).stdout == "1\n"
                assert create_engine(exported["DATABASE_URL"]).dialect.driver == "psycopg"
                schema.upgrade(exported["DATABASE_URL"], "outbox")
                findings = examine(
                    RelaySettings(database_url=exported["DATABASE_URL"], redis_url=exported["REDIS_URL"])
                )
            finally:
                program.send_signal(signal.SIGINT)
        assert program.returncode == 0
        assert [found for found in findings if found.level != "ok"] == []
    assert urls[0] == urls[1], "the URLs must survive a restart"
    shutil.rmtree(folder)


def test_outbox_dev_prints_a_second_url_if_sqlalchemy_defaults_to_psycopg2(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(registry.impls, "postgresql", lambda: registry.load("postgresql.psycopg2"))  # as in 2.0
    url = "postgresql://postgres@127.0.0.1:25432/postgres"
    assert make_url(development._database_url(url)).get_driver_name() == "psycopg"
    assert capsys.readouterr().err.split()[-1] == url


def test_embedded_postgresql_has_the_documented_extensions() -> None:
    folder = POSTGRES_WHEEL.program().parents[1] / "share/extension"
    section = (ROOT / "docs/operations/running.md").read_text().partition("The embedded PostgreSQL includes")[2]
    included, _, lacking = section.partition(". ")[0].partition("but not")
    for text, exists in ((included, True), (lacking, False)):
        assert {(folder / f"{name}.control").exists() for name in re.findall(r"`(.+?)`", text)} == {exists}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_link_targets_exist(page: Path) -> None:
    prose = re.sub(r"`[^`\n]+`", "", page.read_text())  # code such as `EventType[A](…)` resembles a link
    for target in re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", prose):
        if "://" not in target:
            assert (page.parent / target).exists(), f"{page.name} links to {target}, which does not exist"


@pytest.mark.long
@pytest.mark.parametrize("of_log", [False, True], ids=["others", "log-actions"])
def test_generated_reference_is_current(of_log: bool) -> None:
    """The page of log actions is slow to generate, because every module that logs is parsed."""
    for page in reference.pages():
        if (page.name == "log-actions.md") == of_log:
            text = page.read_text()
            assert reference.refreshed(text) == text, f"{page.name} is outdated; run: make reference"


@pytest.mark.parametrize(
    "command",
    [
        "outbox",
        "outbox migrate",
        "outbox relay",
        "outbox doctor",
        "outbox queues",
        "outbox dashboard",
        "consumer",
        "consumer migrate",
        "consumer run",
        "consumer doctor",
        "consumer dead requeue",
        "consumer waiting",
        "consumer jobs cancel",
    ],
)
def test_command_has_help(command: str) -> None:
    package, *rest = command.split()
    result = cached_cli.invoke({"outbox": outbox_app, "consumer": app}[package], [*rest, "--help"])
    assert (result.exit_code, "Usage" in result.stdout) == (0, True)


@pytest.mark.long
def test_help_wraps_at_the_terminal_width() -> None:
    result = forkserver.run(
        [sys.executable, "-m", "consumer", "run", "--help"],
        capture_output=True, text=True, check=True, cwd=ROOT, env=os.environ | {"COLUMNS": "160"},
    )  # fmt: skip
    assert "timed out and unfinished deliveries were released." in result.stdout


@pytest.mark.parametrize(
    ("module", "heading"),
    [("soak", "Soak test"), ("fire", "Job crash test")],
)
def test_documented_fault_injection_options_exist(module: str, heading: str) -> None:
    page = (ROOT / "tests/results.md").read_text()
    section = page.partition(f"### {heading}\n")[2].partition("\n### ")[0]
    documented = set(re.findall(r"--[a-z]+", section))
    program = [sys.executable, "-m", f"tests.faults.{module}", "--help"]
    result = forkserver.run(program, capture_output=True, text=True, check=True, cwd=ROOT)
    assert documented
    assert documented <= set(re.findall(r"--[a-z]+", result.stdout))


def test_dead_letter_commands_match_their_page() -> None:
    page = (ROOT / "docs/operations/dead-letters.md").read_text()
    group: Any = cached_cli.get_command(app)
    dead = group.commands["dead"]
    assert set(re.findall(r"consumer dead (\w+)", page)) == dead.commands.keys()
    commands = {"waiting": group.commands["waiting"], "status": group.commands["status"], **dead.commands}
    options = {name: {o for p in command.params for o in p.opts} for name, command in commands.items()}
    for name, used in re.findall(r"`consumer (?:dead )?(\w+) ([^`]*)`", page):
        assert set(re.findall(r"--[a-z-]+", used)) <= options.get(name, set()), (name, used)
    assert set(re.findall(r"`(--[a-z-]+)", page)) - {"--schema"} <= set().union(*options.values())


@pytest.mark.long
def test_cited_tests_exist() -> None:
    named = {name for page in PAGES for name in re.findall(r"`(test_\w+)`", page.read_text())}
    tests = "\n".join(file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))
    assert len(named) > 20
    assert {name for name in named if f"def {name}(" not in tests} == set()


def test_source_layout_names_directories_that_exist() -> None:
    for line in shown("INTERNALS.md", "folders").splitlines():
        assert (ROOT / line.split()[0]).is_dir(), line


def test_path_of_an_event_names_functions_in_their_files() -> None:
    steps = re.findall(r"\| `(\S+\.py)` \| `(\w+)\.(\w+)` \|", (ROOT / "CONTRIBUTING.md").read_text())
    assert steps
    for path, owner, function in steps:
        source = (ROOT / path).read_text()
        assert re.search(rf"^class {owner}\b.*^    def {function}\(", source, re.MULTILINE | re.DOTALL), path


@pytest.mark.parametrize("name", ["CONTRIBUTING.md", "INTERNALS.md", "tests/README.md"])
def test_contributor_page_names_files_that_exist(name: str) -> None:
    page = (ROOT / name).read_text()
    for path in re.findall(r"`((?:outbox|consumer|migrations|tests)/[\w/.]+)`", page):
        assert (ROOT / path).exists(), path
