"""Run the snippets in docs/how-to/jobs.md against real servers."""

from __future__ import annotations

import time
import uuid
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import ListTransport
from tests.support.concurrency import harness  # noqa: F401
from tests.support.snippets import shown
from tests.support.waiting import eventually


def run(name: str, **names: Any) -> dict[str, Any]:
    exec(compile(shown("docs/how-to/jobs.md", name), "jobs.md", "exec"), names)  # noqa: S102  # our own page
    return names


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
        assert jobs.state(lists, "mail", uuid.uuid4()) is None
        added = Job(queue="mail", type="send_receipt", payload={"to": "b@shop.example"})
        assert [jobs.enqueue(lists, added), jobs.enqueue(lists, added)] == [[True], [False]]
        (survey, by_sql) = sorted(lists.jobs("mail", "delayed"), key=lambda job: job.id == later)
        assert (survey.fields[b"type"], survey.priority) == (b"send_survey", "low")
        assert survey.due_at is not None
        assert before - 1 <= survey.due_at.timestamp() - 3 * 86_400 <= time.time() + 1
        assert (by_sql.id, by_sql.priority, by_sql.due_at and by_sql.due_at.isoformat()) == (
            later, "low", "2030-01-31T09:00:00+00:00",
        )  # fmt: skip
    finally:
        lists.close()
        worker.close()
        relay.close()
        engine.dispose()
