"""Run the steps of docs/how-to/retention.md that erase a person's task calls."""

from __future__ import annotations

import json
import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis
import sqlalchemy

import consumer.cli
from consumer import Consumer, Reject, Retry
from outbox import Event, Job, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import cached_cli
from tests.support.django_project import DjangoProject
from tests.support.snippets import ROOT, shown
from tests.support.stored_values import tables_containing
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

PAGE = "docs/how-to/retention.md"
ERASED = "erase-me@example.com"
KEPT = "keep-me@example.com"


@pytest.fixture
def db(
    database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[psycopg.Connection[Any]]:
    """The operator's session. The commands use the same servers."""
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


def found_calls(db: psycopg.Connection[Any]) -> list[str]:
    return [str(call) for (call,) in db.execute("TABLE calls")]


def cancel_and_discard(ids: list[str], consumer_name: str) -> None:
    cancel, discard = shown(PAGE, "cancel-calls").replace("mailer", consumer_name).splitlines()
    cancel = cancel.replace("ID", " ".join(ids))
    discard = discard.replace("--id ID", " ".join(f"--id {each}" for each in ids))
    for line in (cancel, discard):
        result = cached_cli.invoke(consumer.cli.app, shlex.split(line.removeprefix("$ consumer")))
        assert result.exit_code in (0, 3), result.output


def count_in_redis(redis_url: str, prefix: str, value: str) -> int:
    """Count the hashes that contain a value. A queue's other keys hold only IDs."""
    with redis.Redis.from_url(redis_url) as client:
        return sum(value in str(client.hgetall(key)) for key in client.scan_iter(f"{prefix}*", _type="hash"))


@pytest.mark.parametrize("outbox_rows_expired", [False, True])
def test_calls_are_erased_in_every_state(
    outbox_rows_expired: bool,
    db: psycopg.Connection[Any],
    database_url: str,
    redis_url: str,
    prefix: str,
    outbox_run: Callable[..., Counter[str]],
) -> None:
    url = sqlalchemy.make_url(database_url).set(drivername="postgresql+psycopg")
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    mailer = Consumer("mailer", queues=["mail"], database=engine, retry=Retry(first_seconds=3600, longest_seconds=3600))
    sent = []

    @mailer.task
    def remind(customer: Any, address: str, error: str = "") -> None:
        if error:
            raise {"retry": OSError, "reject": Reject}[error]("no mail was sent")
        sent.append(address)

    with engine.begin() as connection:
        for customer, address in (("c42", ERASED), ("c421", KEPT)):
            remind.enqueue(connection, customer, address)
            remind.enqueue(connection, customer={"ids": [customer], "note": "\0\\u0000"}, address=address)
            remind.enqueue(connection, customer, address, "retry")
            remind.enqueue(connection, customer, address, "reject")
            remind.using(run_at=timedelta(days=30)).enqueue(connection, (customer,), address)
        record(connection, Event(topic="files", type="stored", payload=b"\xff", content_type="image/png"))
    assert outbox_run(mailer) == {"applied": 4, "retry": 2, "dead": 2}
    with closing(Relay(RelaySettings(trim_seconds=0.01))) as relay:

        def has_copied_delayed_calls() -> bool:
            relay.run_once()
            return db.execute("TABLE outbox_delayed").rowcount == 2

        def has_published_ready_calls() -> bool:
            relay.run_once()
            return count_in_redis(redis_url, prefix, KEPT) == 2

        eventually(has_copied_delayed_calls)
        if outbox_rows_expired:
            db.execute("TRUNCATE outbox")
        with engine.begin() as connection:
            remind.enqueue(connection, "c42", ERASED)
            remind.enqueue(connection, "c421", KEPT)
        eventually(has_published_ready_calls)
    tables = {"outbox", "outbox_delayed", "message_failures", "dead_letters"}
    assert tables_containing(db, ERASED) == tables
    assert count_in_redis(redis_url, prefix, ERASED) == 2  # the delayed call and the ready one

    db.execute(shown(PAGE, "find-calls").encode())
    cancel_and_discard(found_calls(db), "mailer")
    db.execute(shown(PAGE, "erase-calls").encode())

    assert tables_containing(db, ERASED) == set()
    assert count_in_redis(redis_url, prefix, ERASED) == 0
    assert tables_containing(db, KEPT) == tables
    assert count_in_redis(redis_url, prefix, KEPT) == 2

    # After a loss of Redis, the relay republishes the overwritten rows, which must not become failures.
    sent.clear()
    with redis.Redis.from_url(redis_url) as client:
        client.delete(*client.scan_iter(f"{prefix}*"))
    assert outbox_run(mailer).keys() <= {"applied", "duplicate"}
    assert sent == [KEPT]
    assert count_in_redis(redis_url, prefix, ERASED) == 0


def test_a_number_is_found_by_its_parameter(db: psycopg.Connection[Any]) -> None:
    theirs = Job(queue="mail", type="remind", payload={"customer_id": 42, "cents": 7})
    other = Job(queue="mail", type="remind", payload={"customer_id": 7, "cents": 42})
    binary = Job(queue="mail", type="store", payload=b"\xff", content_type="image/png")
    with db.transaction():
        record(db, theirs, other, binary)
    path = "'$.customer_id ? (@ == 42)'"
    assert path in (ROOT / PAGE).read_text()
    db.execute(shown(PAGE, "find-calls").replace("""'strict $.** ? (@ == "c42")'""", path).encode())
    assert found_calls(db) == [str(theirs.id)]


def test_django_calls_are_erased_with_their_results(
    db: psycopg.Connection[Any], tmp_path: Path, database_url: str, redis_url: str, prefix: str
) -> None:
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.configure("TASKS['default']['QUEUES'] = ['mail']")
        project.module(
            "work",
            """
            @task(queue_name="mail")
            def remind(customer, address, fails=False):
                if fails:
                    raise OSError
            """,
        )
        project.manage("migrate")
        project.start("outbox_worker")
        project.shell(f"""
            from datetime import timedelta
            from django.utils import timezone
            from shop.work import remind
            for customer, address in {json.dumps([["c42", ERASED], ["c421", KEPT]])}:
                remind.using(run_after=timezone.now() + timedelta(days=30)).enqueue(customer, address)
                finished(remind.enqueue(customer=customer, address=address, fails=True))
                finished(remind.enqueue(customer, address))
        """)
    # A successful call's result outlives its outbox row.
    db.execute("""
        UPDATE outbox SET data = '{}'
        WHERE event_id IN (SELECT id FROM outbox_consumer_taskcall WHERE return_value IS NOT NULL)
    """)

    db.execute(shown(PAGE, "find-calls").encode())
    db.execute(shown(PAGE, "find-django-calls").encode())
    assert len(found_calls(db)) == 3
    cancel_and_discard(found_calls(db), "tasks.mail")
    db.execute(shown(PAGE, "erase-calls").encode())
    db.execute(shown(PAGE, "erase-django-calls").encode())

    assert tables_containing(db, ERASED) == set()
    assert count_in_redis(redis_url, prefix, ERASED) == 0
    assert tables_containing(db, KEPT) >= {"outbox", "dead_letters", "outbox_consumer_taskcall"}
    assert db.execute("TABLE outbox_consumer_taskcall").rowcount == 3
