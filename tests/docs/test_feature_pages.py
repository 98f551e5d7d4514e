"""Run the opening example of each feature page, the snippets about tasks and schedules, and the comparison of forms."""

from __future__ import annotations

import re
import runpy
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import psycopg
import pytest
from sqlalchemy import Engine, event, text
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, record
from tests.support.paths import ROOT
from tests.support.snippets import blocks, shown
from tests.support.waiting import eventually

CHOOSING, SCHEDULES, TASKS = (f"docs/how-to/{name}.md" for name in ("choosing", "schedules", "tasks"))


def run(code: str, **names: Any) -> dict[str, Any]:
    exec(compile(code, "snippet", "exec", dont_inherit=True), names)  # noqa: S102  # our own pages
    return names


@pytest.fixture
def environment(outbox_engine: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set DATABASE_URL, and close the connections of the engines that a snippet creates."""
    engines: set[Engine] = set()

    def remember(connection: Any) -> None:
        engines.add(connection.engine)

    monkeypatch.setenv("DATABASE_URL", outbox_engine.url.render_as_string(hide_password=False))
    event.listen(Engine, "engine_connect", remember)
    yield
    event.remove(Engine, "engine_connect", remember)
    for engine in engines:
        if not engine.dialect.is_async:
            engine.dispose()


@pytest.mark.long
@pytest.mark.usefixtures("environment")
@pytest.mark.parametrize("name", ["handlers", "tasks", "retries", "order"])
def test_example_prints_the_documented_output(
    name: str, outbox_run: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = f"docs/how-to/{name}.md"
    prose = (ROOT / page).read_text()
    module, consumer = prose.partition("$ outbox dev ")[2].split()[0].split(":")
    assert f"`{module}.py`" in prose
    assert re.search(rf"^\$ (.* && )?python {module}\.py$", prose, re.MULTILINE)
    file = tmp_path / f"{module}.py"
    file.write_text(shown(page, "example"))

    runpy.run_path(str(file), run_name="__main__")
    imported = run(file.read_text(), __name__=__name__)
    expected, printed = shown(page, "output").splitlines(), []

    def has_finished() -> bool:
        outbox_run(imported[consumer])
        printed.extend(capsys.readouterr().out.splitlines())
        return len(printed) >= len(expected)

    eventually(has_finished)
    assert printed == expected


@pytest.mark.long
def test_unique_snippet_runs_one_of_two_calls(database_url: str, outbox_run: Any) -> None:
    app, indexed = Consumer("articles", queues=["articles"]), []
    reindex = app.task(type="reindex")(lambda article_id: indexed.append(article_id))
    notify = app.task(type="notify")(lambda article_id, title: None)
    article_saved = run(shown(TASKS, "unique"), reindex=reindex, notify=notify, timedelta=timedelta)["article_saved"]
    with psycopg.connect(database_url) as connection:
        for title in "Draft", "Final":
            article_saved(connection, SimpleNamespace(id=7, title=title))
    assert (outbox_run(app), indexed) == ({"applied": 1, "duplicate": 1}, [7])


@pytest.mark.long
@pytest.mark.usefixtures("environment")
def test_each_schedule_runs_its_latest_missed_tick(
    database_url: str, redis_url: str, prefix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    reports = run("".join(block.text for block in blocks(ROOT / SCHEDULES) if block.language == "python"))["reports"]
    with psycopg.connect(database_url) as connection:
        for schedule in reports.schedules:
            connection.execute(
                "INSERT INTO consumer_schedules VALUES ('reports', %s, '', '2020-01-01', now())", (schedule.type,)
            )
    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    printed: list[str] = []

    def has_finished() -> bool:
        worker.run_once()
        printed.extend(capsys.readouterr().out.splitlines())
        return len(printed) >= 5

    with closing(Worker(reports, ConsumerSettings(**settings, block_seconds=0.05))) as worker:
        eventually(has_finished)
    billing, hourly, weekly, digests, heartbeat, *_ = sorted(printed)
    assert billing.startswith("billing the day before")
    assert hourly == weekly == "deleting reports older than 30 days"
    assert datetime.fromisoformat(digests.partition(" up to ")[2]).astimezone(ZoneInfo("Europe/Berlin")).hour == 3
    assert heartbeat == "ten seconds have passed"


@pytest.fixture
def factory(outbox_engine: Engine) -> sessionmaker[Session]:
    """A sessionmaker for a database with the table `fees`."""
    with outbox_engine.begin() as connection:
        connection.execute(text("CREATE TABLE fees (name text)"))
    return sessionmaker(outbox_engine)


def fees(factory: sessionmaker[Session]) -> set[str]:
    with factory() as session:
        return set(session.scalars(text("SELECT name FROM fees")))


@pytest.mark.long
def test_only_the_plain_job_keeps_its_row(factory: sessionmaker[Session], outbox_run: Any) -> None:
    def add_fee_and_fail(job: Any) -> None:
        with factory.begin() as session:
            session.execute(text("INSERT INTO fees VALUES (:name)"), {"name": job.type})
        raise ConnectionError

    billing = Consumer("billing", queues=["billing"], database=factory)
    billing.job("plain_job", transaction=False)(add_fee_and_fail)
    billing.job("job_in_transaction", transaction=True)(add_fee_and_fail)
    with factory.begin() as session:
        record(session, *(Job(queue="billing", type=type, payload={}) for type in billing.types))
    assert outbox_run(billing)["retry"] >= 2
    assert fees(factory) == {"plain_job"}


@pytest.mark.long
@pytest.mark.parametrize("has_database", [True, False])
def test_comparison_says_which_forms_roll_back(
    has_database: bool, factory: sessionmaker[Session], outbox_run: Any
) -> None:
    called = set()

    def write_and_fail(name: str, given: Session | None = None) -> None:
        called.add(name)
        with factory() as own:
            session = own if has_database or given is None else given
            session.execute(text("INSERT INTO fees VALUES (:name)"), {"name": name})
            session.commit()
        raise ConnectionError

    database = factory if has_database else None
    events = Consumer("events", topics=["events"], database=database)
    jobs = Consumer("jobs", queues=["jobs"], database=database)
    events.on("on")(lambda event, session: write_and_fail("on", session))
    events.on_batch("on_batch")(lambda events, session: write_and_fail("on_batch", session))
    jobs.task(type="task")(lambda: write_and_fail("task"))
    jobs.task(type="direct_task", transaction=False)(lambda: write_and_fail("direct_task"))
    jobs.job("job")(lambda job, session: write_and_fail("job", session))
    jobs.job("direct_job", transaction=False)(lambda job: write_and_fail("direct_job"))
    jobs.periodic(type="periodic", cron="0 0 * * *")(lambda job: write_and_fail("periodic"))
    with factory.begin() as session:
        record(session, *(Event(topic="events", type=type, payload={}) for type in events.types))
        record(session, *(Job(queue="jobs", type=type, payload={}) for type in jobs.types))
    outbox_run(events, jobs)

    forms = [*events.types, *jobs.types]  # in the order of the table, whose last row is Django's
    rows = [line.split(" | ") for line in (ROOT / CHOOSING).read_text().splitlines() if line.startswith("| [")][:-1]
    cells = [row[1] for row in rows]
    rolls_back = ("Yes", "If the consumer has a") if has_database else "Yes"
    assert called == set(forms)
    assert fees(factory) == {form for form, cell in zip(forms, cells, strict=True) if not cell.startswith(rolls_back)}
