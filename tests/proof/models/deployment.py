"""The application, processes and databases on which `restore_machine` operates, and their observable state."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any

import psycopg
from sqlalchemy import text
from sqlalchemy.orm import Session
from typer.testing import CliRunner

from consumer import Consumer, Envelope, Order
from consumer.cli import gaps
from consumer.settings import ConsumerSettings
from outbox import Event, Job, record
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.settings import RelaySettings
from outbox.transport import streams_of
from tests.proof.models.restore_promises import Commit, Results
from tests.proof.models.sandbox import Sandbox
from tests.proof.models.stepped import SteppedRelay, SteppedWorker
from tests.support import forkserver

TOPIC, QUEUE, LANES = "payments", "mail", {"payments": 2}
#: These alternate between the lanes.
KEYS = ("a", "d", "b", "e")
CUSTOMERS = ("customer-1", "customer-2")
#: Databases besides the outbox's: that of the consumers `billing` and `mailer`, and that of the late consumer `audit`.
OWN, LATE = "own", "late"
#: The consumer and database of each worker. `pooled` is behind PgBouncer.
WORKERS = {"direct": ("billing", OWN), "pooled": ("billing", OWN), "jobs": ("mailer", OWN), "late": ("audit", LATE)}
#: Long enough to elapse only when the machine advances time.
TAKEOVER_SECONDS = 600
_PARTITION_ROWS = 1000

_EFFECT = text("INSERT INTO effects (event_id) VALUES (:id)")
_PROJECT = text("INSERT INTO projection VALUES (:key, :id) ON CONFLICT (customer) DO UPDATE SET change = :id")


def create_tables(database_url: str) -> None:
    """Create the business rows, their projection, and an effects table that allows duplicates."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE effects (event_id uuid)")
        connection.execute("CREATE TABLE projection (customer text PRIMARY KEY, change uuid)")
        connection.execute("CREATE TABLE customers (name text PRIMARY KEY, version integer, change uuid)")
        connection.execute("INSERT INTO customers SELECT unnest(%s::text[]), 0", (list(CUSTOMERS),))


def _consumer(name: str, reach: Callable[[str], None], run_job: Callable[[str], None]) -> Consumer:
    def apply(event: Envelope, session: Session) -> None:
        session.execute(_EFFECT, {"id": event.id})
        reach("in a handler")

    def project(event: Envelope, session: Session) -> None:
        session.execute(_PROJECT, {"key": event.key, "id": event.id})
        apply(event, session)

    def send(job: Envelope, session: Session) -> None:
        run_job(str(job.id))
        apply(job, session)

    if name == "mailer":
        created = Consumer(name, queues=[QUEUE])
        created.job("send")(send)
    else:
        created = Consumer(name, topics=[TOPIC])
        created.on("paid")(apply)
        created.on("changed", order=Order.LATEST)(project)
    return created


#: For commands that load the consumer. They run no handler.
billing = _consumer("billing", lambda point: None, lambda job: None)


class Deployment:
    """Creates processes, acts as the producer and the operator, and reads results.

    Args:
        run_job: Receives the ID of each job that starts, as an effect outside the database.
    """

    def __init__(self, sandbox: Sandbox, run_job: Callable[[str], None]) -> None:
        self._sandbox, self._run_job = sandbox, run_job

    # --- processes

    def relay(self, database: str = "") -> SteppedRelay:
        return SteppedRelay(self._relay_settings(database))

    def _relay_settings(self, database: str = "") -> RelaySettings:
        return RelaySettings(
            database_url=self._sandbox.url(database),
            redis_url=self._sandbox.redis_url,
            lanes=LANES,
            batch_rows=3,
            stream_keep_seconds=0,
            partition_rows=_PARTITION_ROWS,
            partitions_ahead=1,
        )

    def worker(self, name: str, *, renews: bool = False, **overrides: Any) -> SteppedWorker:
        consumer, database = WORKERS[name]
        settings: dict[str, Any] = {
            "database_url": self._sandbox.url(database, pooled=name == "pooled"),
            "redis_url": self._sandbox.redis_url,
            "lanes": LANES,
            "batch_size": 4,
            "takeover_seconds": TAKEOVER_SECONDS,
            "ledger_partitions_ahead": 1,
        }
        return SteppedWorker(
            ConsumerSettings(**settings | overrides),
            lambda reach: _consumer(consumer, reach, self._run_job),
            renews=renews,
        )

    # --- the producer

    def record_events(self, number: int) -> Commit:
        """Commit `number` events, and a new version of the customer that its parity selects."""
        events = [Event(topic=TOPIC, type="paid", key=key, payload=0) for key in KEYS[:number]]
        customer = CUSTOMERS[number % 2]
        with self._sandbox.connect() as connection, connection.transaction():
            [(version,)] = connection.execute("SELECT version + 1 FROM customers WHERE name = %s", (customer,))
            change = Event(topic=TOPIC, type="changed", key=customer, version=version, payload=0)
            connection.execute(
                "UPDATE customers SET version = %s, change = %s WHERE name = %s", (version, change.id, customer)
            )
            record(connection, *events, change)
        return Commit([str(event.id) for event in events], customer, str(change.id))

    def record_job(self) -> str:
        job = Job(queue=QUEUE, type="send", payload=0)
        with self._sandbox.connect() as connection, connection.transaction():
            record(connection, job)
        return str(job.id)

    def age_outbox(self) -> None:
        """Move every event and batch past the retention age, and continue in the next partition."""
        past = {"past": self._relay_settings().retention_seconds + 1}
        with self._sandbox.connect() as connection:
            connection.execute("UPDATE outbox SET created_at = created_at - make_interval(secs => %(past)s)", past)
            # A batch whose sealed_by differs from its xmin shows a move. This must neither cause nor conceal one.
            connection.execute(
                "UPDATE outbox_batch SET sealed_at = sealed_at - make_interval(secs => %(past)s), "
                "sealed_by = CASE WHEN sealed_by::xid = xmin THEN pg_current_xact_id() ELSE sealed_by END",
                past,
            )
            connection.execute(
                "SELECT setval(name, (nextval(name) / %(rows)s + 1) * %(rows)s) "
                "FROM pg_get_serial_sequence('outbox', 'position') AS name",
                {"rows": _PARTITION_ROWS},
            )

    # --- the operator

    def dismiss_gaps(self, consumer: str, database: str) -> None:
        environment = {"DATABASE_URL": self._sandbox.url(database), "REDIS_URL": self._sandbox.redis_url}
        result = CliRunner().invoke(gaps.app, ["dismiss", consumer, "--yes"], env=environment, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    def repair(self) -> None:
        """Run ``consumer reconcile --repair``, in a process of its own because it installs signal handlers."""
        environment = {
            "DATABASE_URL": self._sandbox.url(OWN),
            "OUTBOX_DATABASE_URL": self._sandbox.url(),
            "REDIS_URL": self._sandbox.redis_url,
            "OUTBOX_LANES": f"{TOPIC}={LANES[TOPIC]}",
        }
        command = [sys.executable, "-m", "consumer", "reconcile", f"{__name__}:billing", "--repair"]
        done = forkserver.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
        assert done.returncode == 3, f"reconcile found no difference, or failed: {done.stdout}{done.stderr}"

    def problems(self) -> list[tuple[str, str]]:
        """Return the code and text of each problem in `outbox status`."""
        overview = monitoring.detailed_overview(self._relay_settings(), redis_seconds=30)
        return [(found.code, found.what) for found in problems(overview)]

    # --- results

    def results(self, database: str) -> Results:
        with self._sandbox.connect(database) as connection:
            return Results(
                Counter(event for (event,) in connection.execute("SELECT event_id::text FROM effects")),
                dict(connection.execute("SELECT customer, change::text FROM projection").fetchall()),
                connection.execute("SELECT event_id::text, reason FROM dead_letters").fetchall(),
                set(connection.execute("SELECT state, cause FROM consumer_gaps")),
            )

    def consumers_with_expired_gaps(self) -> list[str]:
        with self._sandbox.connect(OWN) as connection:
            query = "SELECT DISTINCT consumer FROM consumer_gaps WHERE state = 'expired'"
            return [name for (name,) in connection.execute(query)]

    def business_rows(self) -> dict[str, str]:
        """Return the ID of each customer's last change."""
        with self._sandbox.connect() as connection:
            return dict(connection.execute("SELECT name, change::text FROM customers WHERE version > 0").fetchall())

    def unread(self, consumer: str) -> set[str]:
        """Return the IDs in the topic's streams that Redis has not delivered to the consumer."""
        client, found = self._sandbox.redis, set[str]()
        for key in filter(client.exists, (f"{{{stream}}}" for stream in streams_of(TOPIC, LANES[TOPIC]))):
            delivered = {group["name"].decode(): group["last-delivered-id"] for group in client.xinfo_groups(key)}
            entries = client.xrange(key, b"(" + delivered.get(consumer, b"0-0"))
            found |= {fields[b"id"].decode() for _, fields in entries}
        return found
