"""Run the snippets in docs/how-to/jobs.md against real servers."""

from __future__ import annotations

import re
import time
import uuid
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import JobState, ListTransport
from tests.support.concurrency import harness  # noqa: F401
from tests.support.paths import ROOT
from tests.support.snippets import shown
from tests.support.waiting import eventually

PAGE = (ROOT / "docs/how-to/jobs.md").read_text()


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Report(Base):
    __tablename__ = "reports"
    job_id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    orders: Mapped[int]


def run(name: str, **names: Any) -> dict[str, Any]:
    exec(compile(shown("docs/how-to/jobs.md", name), "jobs.md", "exec"), names)  # noqa: S102  # our own page
    return names


@pytest.mark.long
def test_task_result_is_read_from_a_table(database_url: str, redis_url: str, prefix: str) -> None:
    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://"))
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([Order(id=1), Order(id=2)])
    page = run("result", SessionLocal=sessionmaker(engine), Order=Order, Report=Report)
    job_id = page["start_report"]()
    assert page["read_report"](job_id) is None
    with (
        closing(Relay(RelaySettings(**settings))) as relay,
        closing(Worker(page["reports"], ConsumerSettings(**settings, block_seconds=0.05))) as worker,
    ):
        relay.run_once()
        eventually(worker.run_once)
    assert page["read_report"](job_id) == 2
    engine.dispose()


@pytest.mark.long
def test_job_snippets_record_run_and_schedule_jobs(database_url: str, redis_url: str, prefix: str) -> None:
    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    sent: list[tuple[str, str]] = []
    producer = run("record")
    engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://"))

    def deliver(to: str, idempotency_key: str) -> int:
        sent.append((to, idempotency_key))
        return len(sent)

    mailer = run("work", deliver=deliver, SessionLocal=sessionmaker(engine))["mailer"]
    assert isinstance(mailer, Consumer)
    before = time.time()
    with Session(engine) as session, session.begin():
        receipt = producer["pay"](session, SimpleNamespace(id="o1", email="a@shop.example"))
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
        engine.dispose()
