"""Run the snippets in docs/how-to/jobs.md against real servers."""

from __future__ import annotations

import re
import time
import uuid
from contextlib import closing
from datetime import timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import psycopg
from sqlalchemy import Integer, Numeric, create_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, sessionmaker

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from outbox.postgres import connections
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import JobState, ListTransport
from tests.support.concurrency import harness  # noqa: F401
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

PAGE = (ROOT / "docs/how-to/jobs.md").read_text()


def run(name: str, **names: Any) -> dict[str, Any]:
    exec(compile(shown("docs/how-to/jobs.md", name), "jobs.md", "exec"), names)  # noqa: S102  # our own page
    return names


def test_job_without_a_transaction_passes_its_id(harness) -> None:  # noqa: F811
    sent, mailer = [], Consumer("mailer", queues=["mail"])

    async def post(path, json, headers):
        sent.append(headers["Idempotency-Key"])

    run("direct", mailer=mailer, client=SimpleNamespace(post=post))
    submitted = harness.jobs(1, "send_reminder")
    harness.start(mailer, concurrency=2)
    harness.completed(submitted)
    assert sent == [str(submitted[0].id)]


def test_task_snippet_enqueues_two_calls_and_runs_the_due_one(database_url: str, outbox_run: Any) -> None:
    class Base(DeclarativeBase):
        pass

    class Fee(Base):
        __tablename__ = "fee"
        order_id = mapped_column(Integer, primary_key=True)
        amount = mapped_column(Numeric)

    engine = create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    Base.metadata.create_all(engine)
    factory = sessionmaker(engine)
    names = run("task", Consumer=Consumer, Session=factory, Fee=Fee, Decimal=Decimal, timedelta=timedelta)
    with factory.begin() as session:
        names["close_order"](session, SimpleNamespace(id=7))
    assert outbox_run(names["billing"]) == {"applied": 1}
    with factory() as session:
        assert [(fee.order_id, fee.amount) for fee in session.query(Fee)] == [(7, Decimal("2.50"))]
    engine.dispose()


def test_unique_snippet_runs_one_of_two_calls(database_url: str, outbox_run: Any) -> None:
    app, indexed = Consumer("articles", queues=["articles"]), []
    reindex = app.task(type="reindex")(lambda article_id: indexed.append(article_id))
    notify = app.task(type="notify")(lambda article_id, title: None)
    article_saved = run("unique", reindex=reindex, notify=notify, timedelta=timedelta)["article_saved"]
    with psycopg.connect(database_url) as connection:
        for title in "Draft", "Final":
            article_saved(connection, SimpleNamespace(id=7, title=title))
    assert (outbox_run(app), indexed) == ({"applied": 1, "duplicate": 1}, [7])


def test_job_snippets_record_run_and_schedule_jobs(database_url: str, redis_url: str, prefix: str) -> None:
    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    sent: list[tuple[str, str]] = []
    producer = run("record")
    mailer = run("work", deliver=lambda to, idempotency_key: sent.append((to, idempotency_key)) or len(sent))["mailer"]
    assert isinstance(mailer, Consumer)
    engine = connections.engine(database_url, "shop")
    before = time.time()
    with Session(engine) as session, session.begin():
        receipt = producer["pay"](session, SimpleNamespace(id="o1", email="a@shop.example"))
    engine.dispose()
    with psycopg.connect(database_url) as connection:
        row = connection.execute(shown("docs/how-to/jobs.md", "sql").encode()).fetchone()
    assert row is not None
    later: uuid.UUID = row[0]

    relay, worker = Relay(RelaySettings(**settings)), Worker(mailer, ConsumerSettings(**settings, block_seconds=0.05))
    lists = ListTransport.from_url(redis_url, prefix=prefix)
    try:
        relay.run_once()
        eventually(lambda: worker.run_once() and bool(sent))
        assert sent == [("a@shop.example", str(receipt))]
        done = jobs.state(lists, "mail", receipt)
        assert done is not None
        assert (done.status, done.result) == ("completed", b'{"message_id":1}')
        status = run("status")["receipt"]
        if not prefix:
            assert status(redis_url, receipt) == ("completed", {"message_id": 1})
        assert status(redis_url, uuid.uuid4()) == "not published yet, or expired"
        added = Job(queue="mail", type="send_receipt", payload={"to": "b@shop.example"})
        assert [jobs.enqueue(lists, added), jobs.enqueue(lists, added)] == [[True], [False]]
        (survey, by_sql) = sorted(lists.jobs("mail", "delayed"), key=lambda job: job.id == later)
        assert (survey.fields[b"type"], survey.priority) == (b"send_survey", "low")
        assert survey.due_at is not None
        assert before - 1 <= survey.due_at.timestamp() - 3 * 86_400 <= time.time() + 1
        assert (by_sql.id, by_sql.priority, by_sql.due_at and by_sql.due_at.isoformat()) == (
            later, "low", "2030-01-31T09:00:00+00:00",
        )  # fmt: skip
        absent = set(JobState.__dataclass_fields__) - set(re.findall(r"`(\w+)`", PAGE.partition("A `JobState`")[2]))
        assert not absent
    finally:
        lists.close()
        worker.close()
        relay.close()


def test_periodic_job_runs_at_three_in_berlin(database_url: str, redis_url: str, prefix: str) -> None:
    times, mailer = [], Consumer("mailer", queues=["mail"])
    run("periodic", mailer=mailer, queue_digests=lambda session, until: times.append(until))
    with psycopg.connect(database_url) as connection:
        connection.execute("INSERT INTO consumer_schedules VALUES ('mailer', 'send_digests', '', '2020-01-01', now())")
    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    with closing(Worker(mailer, ConsumerSettings(**settings))) as worker:
        eventually(worker.run_once)
    assert [each.astimezone(ZoneInfo("Europe/Berlin")).hour for each in times] == [3]
