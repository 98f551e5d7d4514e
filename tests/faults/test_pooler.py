"""All components work through PgBouncer.

The pool has fewer sessions than clients, which exposes any dependence on session state.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session
from typer.testing import Result

from consumer import Consumer, Envelope, Order
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import doctor as outbox_doctor
from outbox import record
from outbox.diagnostics import monitoring
from outbox.diagnostics.connections import opened
from outbox.errors import SettingsError
from outbox.operations import admin
from outbox.postgres import poolers
from outbox.postgres import schema as schemas
from tests.faults.outages import (
    CONSUMER,
    RETRYING,
    SHORT_INTERVALS,
)
from tests.support import forkserver
from tests.support.bouncer import Bouncer
from tests.support.cached_cli import invoke
from tests.support.commands import APPS
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, RelayHarness, ledger, note
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

ABORTED = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE '%%(aborted)'"
SESSIONS = (
    "SELECT count(*) FROM pg_stat_activity "
    "WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
)


@pytest.fixture
def bouncer(own_bouncer: Callable[..., Bouncer], postgres_url: str) -> Bouncer:
    """A pooler in transaction mode, with three sessions per database."""
    return own_bouncer(postgres_url)


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str, bouncer: Bouncer) -> Iterator[RelayHarness]:
    """Relays and consumers connect through the pooler; `db` connects directly."""
    with RelayHarness(database_url, redis_url, prefix) as harness:
        harness.make_tables()
        harness.database_url = bouncer.through(database_url)
        yield harness


def consumer_settings(harness: RelayHarness, **options: Any) -> ConsumerSettings:
    return ConsumerSettings(
        database_url=harness.database_url,
        redis_url=harness.redis_url,
        key_prefix=harness.prefix,
        block_seconds=0.05,
        **options,
    )


class Writers:
    """Threads that write through the pooler and reconnect after errors.

    `committed` lists confirmed events. Others may have committed if the reply to COMMIT was lost.
    """

    def __init__(self, harness: RelayHarness, threads: int) -> None:
        self.committed: list[str] = []
        self.errors: Counter[str] = Counter()
        self._harness, self._stopping = harness, threading.Event()
        harness.db.execute("CREATE TABLE public.entities (key text PRIMARY KEY, version bigint NOT NULL)")
        self._threads = [threading.Thread(target=self._run, args=(n,)) for n in range(threads)]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _run(self, number: int) -> None:
        while not self._stopping.wait(0.01):
            try:
                with psycopg.connect(self._harness.database_url, prepare_threshold=None) as connection:
                    while not self._stopping.wait(0.01):
                        self._write_event(connection, f"k{number % 2}")
            except psycopg.OperationalError as error:
                self.errors[type(error).__name__] += 1

    def _write_event(self, connection: psycopg.Connection[Any], key: str) -> None:
        row = connection.execute(
            "INSERT INTO public.entities VALUES (%s, 1) "
            "ON CONFLICT (key) DO UPDATE SET version = entities.version + 1 RETURNING version",
            (key,),
        ).fetchone()
        assert row is not None
        kind = ("credited", "limited")[row[0] % 2]
        event = self._harness.event(key=key, type=kind, version=row[0])
        record(connection, event)
        connection.commit()
        self.committed.append(str(event.id))


def test_every_event_is_applied_once_through_a_pooler(harness: RelayHarness, bouncer: Bouncer, tmp_path: Path) -> None:
    """Three writers, two relays and two consumers share three sessions, at first undisturbed, then through kills."""
    log = tmp_path / "log"
    processes = [harness.start(log=log, OUTBOX_BATCH_ROWS="50") for _ in range(2)]
    processes += [harness.start(*CONSUMER, log=log, **SHORT_INTERVALS) for _ in range(2)]
    eventually(lambda: len(re.findall("action=(relay|consumer)_started", log.read_text())) == 4)
    writers = Writers(harness, 3)
    try:
        eventually(lambda: len(writers.committed) > 60 and harness.effects())
        assert harness.one(SESSIONS) <= 3
        assert (re.search(RETRYING, log.read_text()), writers.errors) == (None, {})
        for _ in range(3):
            bouncer.kill()
            bouncer.start()
            seen = len(writers.committed)
            eventually(lambda seen=seen: len(writers.committed) > seen + 20)  # type: ignore[misc]  # bound now
    finally:
        writers.stop()
    recorded = harness.outbox()
    assert set(writers.committed) <= set(recorded)
    credited = {
        row[0] for row in harness.db.execute("SELECT event_id::text FROM public.outbox WHERE type = 'credited'")
    }
    eventually(lambda: harness.effects().keys() == credited, message=f"{len(credited)} effects")
    eventually(lambda: harness.redis.xpending(harness.key(), ledger.name)["pending"] == 0)
    eventually(lambda: harness.violations() == {}, poll_seconds=0.1)  # the last events may be of the other type
    assert [process.poll() for process in processes] == [None] * 4
    eventually(lambda: harness.one(ABORTED) == 0)
    assert harness.dead() == 0
    output = log.read_text()
    assert "prepared statement" not in output
    assert re.search(RETRYING, output)
    assert writers.errors


def test_prepared_statement_names_collide_through_a_pooler(bouncer: Bouncer, database_url: str) -> None:
    """This is why prepared statements are disabled by default."""
    url = bouncer.through(database_url)
    with (
        psycopg.connect(url, autocommit=True, prepare_threshold=0) as one,
        psycopg.connect(url, autocommit=True, prepare_threshold=0) as other,
    ):
        assert one.execute("SELECT 'mine'").fetchone() == ("mine",)
        with pytest.raises(psycopg.errors.DuplicatePreparedStatement):
            other.execute("SELECT 'yours'")


def test_consumer_rejects_prepared_statements_that_the_pooler_does_not_support(
    harness: RelayHarness, bouncer: Bouncer, own_bouncer: Callable[..., Bouncer], database_url: str
) -> None:
    def level(**options: Any) -> str:
        findings = consumer_doctor.examine(ledger, consumer_settings(harness, **options))
        return next(found.level for found in findings if found.code == "prepared-statements")

    assert (level(), level(prepare_threshold=5)) == ("ok", "error")
    with pytest.raises(SettingsError, match="CONSUMER_PREPARE_THRESHOLD"):
        Worker(ledger, consumer_settings(harness, prepare_threshold=5)).run_once()
    engine = create_engine(harness.database_url.replace("postgresql://", "postgresql+psycopg://"))
    with pytest.raises(SettingsError, match="engine"):
        Worker(ledger, consumer_settings(harness), engine=engine).run_once()
    engine.dispose()
    with closing(Worker(ledger, consumer_settings(harness))) as worker:
        for _ in range(8):
            worker.run_once()
    assert harness.one("SELECT count(*) FROM pg_prepared_statements") == 0
    with psycopg.connect(harness.database_url) as connection:  # the probe left no statement behind
        assert connection.execute("SELECT count(*) FROM pg_prepared_statements").fetchone() == (0,)
    harness.database_url = database_url
    assert level(prepare_threshold=5) == "ok", "not through a pooler"
    if bouncer.version >= (1, 21):
        harness.database_url = own_bouncer(database_url, prepared=100).through(database_url)
        assert level(prepare_threshold=5) == "ok"
        with closing(Worker(ledger, consumer_settings(harness, prepare_threshold=0))) as worker:
            worker.run_once()


def publish_event(harness: RelayHarness) -> None:
    """Record an event and wait until it is in the stream."""
    (event_id,) = harness.write()
    eventually(lambda: harness.ids()[-1:] == [event_id], message="published")


def test_idle_relay_detects_events_without_listen(harness: RelayHarness, bouncer: Bouncer, tmp_path: Path) -> None:
    harness.start(log=tmp_path / "log")
    publish_event(harness)
    for _ in range(2):
        time.sleep(0.3)  # lets the poll interval reach its maximum
        publish_event(harness)
    findings = outbox_doctor.examine(harness.settings())
    found = next(found for found in findings if found.code == "database-pooler")
    assert (found.level, "in transaction mode" in found.what) == ("ok", True)
    assert monitoring.status(harness.settings()).relays is None, "relays cannot be counted through a pooler"
    for _ in range(3):
        with psycopg.connect(harness.database_url) as connection:
            assert connection.execute("SELECT count(*) FROM pg_listening_channels()").fetchone() == (0,)


def test_idle_relay_reconnects_after_losing_its_connection(
    database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    with RelayHarness(database_url, redis_url, prefix) as harness, Proxy(port_of(database_url)) as proxy:
        harness.database_url = through(proxy, database_url)
        harness.start(log=log)
        publish_event(harness)
        for number in range(1, 3):
            time.sleep(0.3)  # idle
            if number % 2:
                assert harness.one(
                    "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity "
                    "WHERE application_name = 'outbox relay' AND datname = current_database()"
                )
            else:
                proxy.cut()
            publish_event(harness)
            eventually(lambda n=number: log.read_text().count("action=relay_goes_on") == n)  # type: ignore[misc]  # bound now
        assert log.read_text().count("action=relay_waits") == 2
        assert harness.ids() == harness.outbox()


def test_standby_replaces_a_relay_with_a_half_open_connection(database_url: str, redis_url: str, prefix: str) -> None:
    with RelayHarness(database_url, redis_url, prefix) as harness, Proxy(port_of(database_url)) as proxy:
        direct, harness.database_url = harness.database_url, through(proxy, database_url)
        harness.start()
        publish_event(harness)
        harness.database_url = direct
        harness.start()
        eventually(lambda: harness.relays_connected() == 2)
        assert proxy.forget() >= 1
        publish_event(harness)


slow = Consumer("slow", topics=[TOPIC])


@slow.on("credited", order=Order.ANY)
def credit_slowly(event: Envelope, session: Session) -> None:
    """Idle in the first event's transaction, unless the table `repaired` exists."""
    note(event, session)
    if event.version == 1 and not session.scalar(text("SELECT to_regclass('public.repaired') IS NOT NULL")):
        time.sleep(1.3)


@pytest.mark.parametrize("pooled", [True, pytest.param(False, marks=pytest.mark.extended)], ids=["pooler", "direct"])
def test_idle_transaction_timeout_affects_only_the_slow_handler(
    harness: RelayHarness, database_url: str, bouncer: Bouncer, pooled: bool, tmp_path: Path
) -> None:
    """Redis replies and one handler both take longer than `idle_in_transaction_session_timeout`.

    The relay waits outside a transaction. The slow event is retried, the others are applied, and no process exits.
    """
    if not pooled:
        harness.database_url = database_url
    name = harness.one("SELECT current_database()")
    harness.db.execute(f"ALTER DATABASE \"{name}\" SET idle_in_transaction_session_timeout = '1s'")
    with Proxy(port_of(harness.redis_url)) as proxy:
        relay = harness.start(
            log=tmp_path / "relay",
            REDIS_URL=through(proxy, harness.redis_url),
            **{f"OUTBOX_{name}_SECONDS": "60" for name in ("CHECK", "TRIM", "REDIS_TIMEOUT")},
        )
        ids: list[str] = []
        for delay in (0, 1.2, 1.2):  # the third batch is published after the delayed reply to the second
            proxy.delay_seconds = delay
            ids.extend(harness.write(5))
            eventually(lambda: set(harness.ids()) == set(ids))
        assert not re.search(RETRYING, (tmp_path / "relay").read_text()), "the relay's session was not terminated"
    log = tmp_path / "log"
    consumer = harness.start("consumer", "run", "tests.faults.test_pooler:slow", log=log, **SHORT_INTERVALS)
    eventually(lambda: harness.effects().keys() == set(ids[1:]))
    eventually(lambda: log.read_text().count("action=handler_failed") >= 2)
    assert harness.effects() == Counter(dict.fromkeys(ids[1:], 1))
    harness.db.execute("CREATE TABLE public.repaired ()")
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    eventually(lambda: harness.redis.xpending(harness.key(), slow.name)["pending"] == 0)
    assert (relay.poll(), consumer.poll()) == (None, None)


def run_command(harness: RelayHarness, package: str, *words: str) -> Result:
    environment = {
        "DATABASE_URL": harness.database_url,
        "REDIS_URL": harness.redis_url,
        "OUTBOX_KEY_PREFIX": harness.prefix,
    }
    return invoke(APPS[package], words, env=environment)


def command(harness: RelayHarness, package: str, *words: str) -> tuple[int, str]:
    """Return the exit code and standard output, or standard error if there was no output."""
    result = run_command(harness, package, *words)
    return result.exit_code, result.stdout or result.stderr


def test_every_command_through_a_pooler(harness: RelayHarness) -> None:
    target = "tests.support.relay_harness:ledger"
    for package in ("outbox", "consumer"):
        code, output = command(harness, package, "migrate", "--schema", "another")
        assert (code, schemas.head(package) in output) == (0, True)  # type: ignore[arg-type]
    ids = harness.write(30)
    relay = harness.start()
    consumer = harness.start(*CONSUMER, **SHORT_INTERVALS)
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    eventually(lambda: harness.redis.xpending(harness.key(), ledger.name)["pending"] == 0)

    code, output = command(harness, "outbox", "status", "--json")
    (stream,) = json.loads(output)["streams"]
    assert (code, stream["stream"], stream["unpublished"], stream["entries"]) == (0, TOPIC, 0, 30)
    for package, *more in (("outbox",), ("consumer", target)):
        code, output = command(harness, package, "doctor", "--json", *more)
        found = {finding["code"]: finding for finding in json.loads(output)}
        assert found["database-pooler"]["level"] == "ok"
        assert "pooler" in found["database-pooler"]["what"]
        assert found["schema-revision"]["level"] == found["database-rights"]["level"] == "ok"

    code, output = command(harness, "outbox", "replay", "--topic", TOPIC, "--yes")
    assert (code, "30" in output.splitlines()[-1]) == (0, True)
    assert harness.length() == 60
    # A replayed entry that is still undelivered would restore the rows that are deleted below.
    eventually(lambda: [(g["lag"], g["pending"]) for g in harness.redis.xinfo_groups(harness.key())] == [(0, 0)])
    code, output = command(harness, "consumer", "reconcile", target, "--json")
    assert (code, json.loads(output)["compared"], json.loads(output)["missing"]) == (0, 30, [])
    harness.db.execute("DELETE FROM public.processed_messages WHERE event_id = %s", (ids[3],))
    harness.db.execute("DELETE FROM public.effects WHERE event_id = %s", (ids[3],))
    code, output = command(harness, "consumer", "reconcile", target, "--repair")
    assert (code, ids[3] in output) == (3, True)
    eventually(lambda: harness.effects() == Counter(dict.fromkeys(ids, 1)))
    for process in (consumer, relay):
        process.terminate()
        assert process.wait(60) == 0
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, event_id, reason, error, fields) "
        "SELECT %s, %s, i || '-0', gen_random_uuid(), 'attempts', '', '{}' FROM generate_series(1, 3) i",
        (ledger.name, TOPIC),
    )
    for arguments, pattern in (
        ("dead list", r"3\s+attempts"),
        ("dead show 1", "ledger"),
        ("dead export", '"number": 3'),
        ("dead requeue --id 1 --yes", r"\b1\b"),
        ("waiting", r"1\s+retrying"),
        ("dead discard --all --yes", r"\b2\b"),
        ("status", r"1\W+retrying"),
    ):
        what, *more = arguments.split()
        words = [what, more.pop(0)] if what == "dead" else [what]
        code, output = command(harness, "consumer", *words, ledger.name, *more)
        assert (code, bool(re.search(pattern, output))) == (0, True), output
    code, output = command(harness, "outbox", "drop-group", ledger.name, "--yes")
    assert code == 0
    assert harness.one("SELECT count(*) FROM public.outbox_group") == 0


def test_concurrent_migrations_succeed_through_a_pooler(bouncer: Bouncer, empty_database_url: str) -> None:
    """Four processes compete for three sessions and one transaction-level lock."""
    url = bouncer.through(empty_database_url)
    for package in ("outbox", "consumer"):
        arguments, environment = [sys.executable, "-m", package, "migrate"], os.environ | {"DATABASE_URL": url}
        processes = [forkserver.Child(arguments, env=environment, stdout=subprocess.PIPE) for _ in range(4)]
        for process in processes:
            assert schemas.head(package) in process.communicate(timeout=90)[0].decode()
            assert process.returncode == 0


def test_statement_pooling_is_refused(
    harness: RelayHarness, own_bouncer: Callable[..., Bouncer], postgres_url: str, database_url: str
) -> None:
    harness.database_url = own_bouncer(postgres_url, pool_mode="statement").through(database_url)
    harness.write()
    url, relay_settings, worker_settings = harness.database_url, harness.settings(), consumer_settings(harness)
    refused: list[Callable[[], Any]] = [
        lambda: schemas.upgrade(url, "outbox"),
        lambda: schemas.upgrade(url, "consumer"),
        harness.relay().run_once,
        Worker(ledger, worker_settings).run_once,
        lambda: monitoring.status(relay_settings),
        lambda: admin.drop_group(relay_settings, "x"),
        opened(relay_settings).__enter__,
    ]
    for number, work in enumerate(refused):
        with pytest.raises(SettingsError) as caught:
            work()
        assert str(caught.value) == f"DATABASE_URL: {poolers.STATEMENT_POOLING}; {poolers.CHANGE_POOLING}", number
    assert harness.length() == 0
    result = run_command(harness, "consumer", "reconcile", "tests.support.relay_harness:ledger")
    assert (type(result.exception), str(result.exception)) == (SettingsError, str(caught.value))
    for findings in (outbox_doctor.examine(relay_settings), consumer_doctor.examine(ledger, worker_settings)):
        (pooler,) = (found for found in findings if found.code == "database-pooler")
        assert (pooler.level, pooler.what) == ("error", poolers.STATEMENT_POOLING)
        assert "pool_mode" in pooler.do
        assert "database-unavailable" not in {found.code for found in findings}


def test_commit_in_a_handler_is_detected_through_a_pooler(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Detection relies on `application_name`, which the pooler forwards."""
    committing = Consumer("committing", topics=[TOPIC])

    @committing.on("credited", order=Order.ANY)
    def handler(event: Envelope, session: Session) -> None:
        note(event, session)
        if event.version == 2:
            psycopg.Cursor(session.connection().connection.driver_connection).execute("COMMIT")
            session.execute(text("SELECT 1"))  # begins another transaction

    ids = harness.write(4)
    with closing(harness.relay()) as relay:
        relay.run_once()
    with closing(Worker(committing, consumer_settings(harness))) as worker:
        worker.run_once()
        assert "transaction_ended" in [getattr(entry, "action", None) for entry in caplog.records]
        assert harness.effects() == Counter(ids)
        processed = "SELECT event_id::text FROM public.processed_messages WHERE consumer = 'committing'"
        assert {row[0] for row in harness.db.execute(processed)} == set(ids)
