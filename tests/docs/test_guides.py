"""Run the marked snippets in the how-to guides."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import psycopg
import pytest
from click.testing import Result
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session, sessionmaker

import consumer.cli
import outbox.cli
from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import StreamInfo
from tests.support import cached_cli, forkserver
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

BRANCHES: list[schema.Branch] = ["outbox", "consumer"]


def page(name: str) -> str:
    return (ROOT / f"docs/how-to/{name}.md").read_text()


def run(guide: str, name: str, **variables: Any) -> dict[str, Any]:
    """Execute a snippet and return its namespace."""
    namespace = {"__name__": f"{guide}_{name}", **variables}
    exec(compile(shown(f"docs/how-to/{guide}.md", name), f"{guide}.md", "exec", dont_inherit=True), namespace)  # noqa: S102  # our own page
    return namespace


ALEMBIC = """
import sys
from pathlib import Path
from alembic import command
from alembic.config import Config

config, first = Config("alembic.ini"), sys.argv[1]
config.print_stdout = lambda *_: None
script = Path(command.revision(config, "outbox", rev_id="1").path)
script.write_text(script.read_text().partition("def upgrade")[0] + first)
command.upgrade(config, "head")
print(Path(command.revision(config, "orders", rev_id="2", autogenerate=True).path).read_text())
command.upgrade(config, "head")
command.check(config)
"""


@pytest.mark.long
def test_alembic_migrates_and_autogenerate_skips_library_tables(empty_database_url: str, tmp_path: Path) -> None:
    """Apply the snippets to a project created by `alembic init`."""
    run_here = partial(forkserver.run, cwd=tmp_path, capture_output=True, text=True)
    run_here([sys.executable, "-m", "alembic", "init", "migrations"], check=True)
    models = (
        "import sqlalchemy as sa\nall = sa.MetaData()\n"
        "sa.Table('orders', all, sa.Column('id', sa.Integer, primary_key=True))"
    )
    (tmp_path / "models.py").write_text(models)
    file = tmp_path / "migrations/env.py"
    text = file.read_text().replace("target_metadata = None", "from models import all as target_metadata")
    imported, configured = shown("docs/how-to/integrations.md", "configure").split("\n\n")
    text, found = re.subn(r"context\.configure\(\s*connection=connection[^)]*\)", configured.strip(), text)
    assert found == 1
    file.write_text(f"{imported}\n{text}")
    url = empty_database_url.replace("postgresql://", "postgresql+psycopg://").replace("%", "%%")
    file = tmp_path / "alembic.ini"
    file.write_text(re.sub("(?m)^sqlalchemy.url = .*", f"sqlalchemy.url = {url}", file.read_text()))

    extra_statement = "    op.execute('CREATE TABLE audit (event uuid)')\n"  # the connection must remain usable
    (tmp_path / "migrate.py").write_text(ALEMBIC)
    result = run_here(
        [sys.executable, "migrate.py", shown("docs/how-to/integrations.md", "revision") + extra_statement],
        env=os.environ | {"PYTHONPATH": f"{ROOT}:{tmp_path}"},
    )
    assert result.returncode == 0, result.stderr
    changes = re.findall(r"op\.(\w+)\('(\w+)'", result.stdout.partition("def downgrade")[0])
    assert changes == [("create_table", "orders"), ("drop_table", "audit")]
    with psycopg.connect(empty_database_url) as connection:
        record(connection, Event(topic="a", type="b", payload=1))
        for branch in BRANCHES:
            schema.check_revision(connection, branch, "public")


# --- databases and outboxes ----------------------------------------------------------------------------------------


@pytest.fixture
def sessions(outbox_engine: Engine) -> sessionmaker[Session]:
    return sessionmaker(outbox_engine)


@pytest.mark.long
def test_migration_from_existing_outbox_applies_each_event_once(
    outbox_engine: Engine, sessions: sessionmaker[Session], outbox_run: Callable[..., Counter[str]]
) -> None:
    """Either pipeline may process an event first."""
    added: list[int] = []

    def add(session: Session, key: str, amount: int) -> None:
        session.execute(text("INSERT INTO balance VALUES (:key, :amount)"), {"key": key, "amount": amount})

    def produce(amount: int) -> None:
        statement = (
            "INSERT INTO old_outbox (topic, type, key, payload) VALUES ('payments', 'payment.received', 'w1', :payload)"
        )
        with sessions.begin() as session:
            session.execute(text(statement), {"payload": json.dumps({"amount_cents": amount})})
        added.append(amount)

    def run_old_pipeline() -> None:
        """Pass unpublished rows to the old consumer."""
        with sessions.begin() as session:
            rows = session.execute(
                text("UPDATE old_outbox SET published = true WHERE NOT published RETURNING id, key, payload")
            ).all()
        for row in rows:
            old["handle_old"](sessions(), *row)

    def total() -> int:
        with sessions() as session:
            return int(session.execute(text("SELECT coalesce(sum(amount), 0) FROM balance")).scalar_one())

    with outbox_engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE balance (wallet text, amount bigint)")
        connection.exec_driver_sql(shown("docs/how-to/existing-outbox.md", "old"))
    old = run("existing-outbox", "old-consumer", add=add)
    new = run("existing-outbox", "new-consumer", add=add, SessionLocal=sessions)["wallet"]
    produce(1)  # predates the trigger, so it is not copied
    with outbox_engine.begin() as connection:
        connection.exec_driver_sql(shown("docs/how-to/existing-outbox.md", "trigger"))
    produce(10)
    run_old_pipeline()
    assert total() == sum(added)
    assert outbox_run(new) == {"applied": 1}
    assert total() == sum(added)
    produce(100)
    assert outbox_run(new) == {"applied": 1}  # the new pipeline runs first
    run_old_pipeline()
    assert total() == sum(added)
    with sessions.begin() as session:  # a migrated producer
        record(session, Event(topic="payments", type="payment.received", key="w1", payload={"amount_cents": 1000}))
    assert outbox_run(new) == {"applied": 1}
    assert total() == sum(added) + 1000 == 1111


def test_every_argument_of_outbox_record_is_described(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        row = connection.execute("SELECT proargnames FROM pg_proc WHERE proname = 'outbox_record'").fetchone()
    assert row
    described = re.findall(r"`(p_\w+)`", page("events").partition("## Record from SQL")[2])
    assert sorted(described) == sorted(row[0])


@pytest.mark.long
def test_producer_and_consumer_use_separate_databases(
    empty_databases: Callable[[], str], redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run the commands for a consumer with its own database and schema, with the relay and worker in-process."""
    shop, billing = empty_databases(), empty_databases()
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)

    def command(line: str) -> Result:
        """Run a command line, which may begin with environment variables."""
        words = shlex.split(line)
        variables = dict(word.split("=", 1) for word in words if re.match("[A-Z_]+=", word))
        app = {"outbox": outbox.cli.app, "consumer": consumer.cli.app}[words[len(variables)]]
        result = cached_cli.invoke(app, words[len(variables) + 1 :], env=variables)
        assert result.exit_code == 0, result.output
        return result

    invoices = Consumer("invoices", topics=["orders"])
    invoices.on("order.placed")(lambda event, session: None)
    module = ModuleType("billing.handlers")
    module.invoices = invoices  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "billing", ModuleType("billing"))
    monkeypatch.setitem(sys.modules, "billing.handlers", module)

    command(f"DATABASE_URL={shop} outbox migrate")
    command(f"DATABASE_URL={billing} consumer migrate --schema ledger")
    with psycopg.connect(shop) as connection:
        record(connection, Event(topic="orders", type="order.placed", key="1", payload={}))
    with closing(Relay(RelaySettings(database_url=shop))) as relay:
        relay.run_once()
    with closing(
        Worker(invoices, ConsumerSettings(database_url=billing, schema_name="ledger", block_seconds=0.01))
    ) as worker:
        assert {str(outcome): number for outcome, number in worker.run_once().items()} == {"applied": 1}
    monkeypatch.setenv("DATABASE_URL", billing)
    monkeypatch.setenv("OUTBOX_DATABASE_URL", shop)
    assert "1 events compared" in command("consumer reconcile billing.handlers:invoices --schema ledger").output


# --- deploys and retention -----------------------------------------------------------------------------------------


@pytest.mark.long
def test_parked_events_are_applied_after_a_deployment(
    outbox_engine: Engine, outbox_run: Callable[..., Counter[str]], capsys: pytest.CaptureFixture[str]
) -> None:
    new = run("upgrade", "ignore", SessionLocal=sessionmaker(outbox_engine))["wallet"]
    old = Consumer("wallet", topics=["payments"])
    with Session(outbox_engine) as session, session.begin():
        for payload in ({"amount_cents": 1}, {"amount_cents": 2, "currency": "USD", "further": True}):
            record(session, Event(topic="payments", type="payment.received", key="w1", payload=payload))
        record(session, Event(topic="payments", type="payment.printed", key="w1", payload={}))
    assert outbox_run(old) == {"parked": 3}  # the old version has no handlers
    run("upgrade", "fields", wallet=new)
    outcomes: Counter[str] = Counter()
    eventually(lambda: outcomes.update(outbox_run(new)) or sum(outcomes.values()) == 3)
    assert outcomes == {"applied": 2, "ignored": 1}
    assert sorted(capsys.readouterr().out.splitlines()) == ["1 EUR", "2 USD"]


@pytest.mark.long
def test_both_versions_of_an_event_are_applied(
    sessions: sessionmaker[Session], outbox_run: Callable[..., Counter[str]], capsys: pytest.CaptureFixture[str]
) -> None:
    wallet = run("upgrade", "ignore", SessionLocal=sessions)["wallet"]
    names = run("upgrade", "second-version", **run("upgrade", "fields", wallet=wallet))
    with sessions.begin() as session:
        record(session, names["RECEIVED"](names["Payment"](150), key="w1"))
        record(session, names["RECEIVED_V2"](names["PaymentV2"](Decimal("2.50"), "USD"), key="w1"))
    assert outbox_run(wallet) == {"applied": 2}
    assert capsys.readouterr().out.splitlines() == ["150 EUR", "2.50 USD"]


def test_example_ledger_retention_covers_outbox_retention() -> None:
    exported = {name: int(value) for name, value in re.findall(r"export (\w+)=(\d+)", page("retention"))}
    relay = RelaySettings(
        database_url="postgresql://x", redis_url="redis://x", retention_seconds=exported["OUTBOX_RETENTION_SECONDS"]
    )
    info = StreamInfo(lanes=1, keep_seconds=relay.retention_seconds, stays_seconds=relay.stream_keep_seconds)
    assert info.remember_seconds
    assert exported["CONSUMER_LEDGER_RETENTION_DAYS"] * 86_400 >= info.remember_seconds
