"""What Prometheus sees of real relays and workers, beside what the servers themselves say."""

from __future__ import annotations

import importlib.metadata
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import psycopg
import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Reject
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.shared_state import notes
from outbox import Event, Job, operations, record
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.metrics import Metrics, gauges
from outbox.postgres import schema
from outbox.telemetry import LIMITS_SECONDS
from outbox.transport import Router
from outbox.transport.redis.servers import Server
from tests.support.probing import asked, free_port
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually, fault_seconds

Labels = frozenset[tuple[str, str]]

#: Every label that there may be, with all the values that it may have in these tests. What has others has a series for each event,
#: job, batch or process one day.
BOUNDED = {
    "code": set[str](),
    "consumer": {"wallet", "mailer", "ledger"},
    "group": {"wallet", "mailer", "ledger"},
    "kind": {"new", "again"},
    "le": {*map(str, LIMITS_SECONDS), "+Inf"},
    "loop": {"relay", "worker-0", "worker-1"},
    "outcome": set(Outcome),
    "queue": {"mail"},
    "reason": {"dead_letters", "waiting"},
    "server": {"postgresql", "redis"},
    "status": {"ready", "delayed", "running", "orphaned"},
    "stream": {"payments", "accounts", "queue/mail"},
    "table": {"outbox", "outbox_batch", "outbox_stream"}
    | {"processed_messages", "entity_versions", "message_failures", "dead_letters"},
    "topic": {"payments", "accounts", "queue/mail"},
    "version": {importlib.metadata.version("outbox-consumer")},
}


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


@pytest.fixture(autouse=True)
def _looks_every_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gauges, "FRESH_SECONDS", 0.0)


def scraped(metrics: Metrics) -> dict[tuple[str, Labels], float]:
    """Every series, by name and labels."""
    return series(metrics.render()[0])


def series(shown: bytes) -> dict[tuple[str, Labels], float]:
    text = shown.decode()
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def unbounded(seen: Iterable[tuple[str, Labels]]) -> set[tuple[str, str, str]]:
    """Labels that are not `BOUNDED`, with the metric that has them."""
    return {(name, *label) for name, labels in seen for label in labels if label[1] not in BOUNDED.get(label[0], ())}


def value(metrics: Metrics, name: str, **labels: str) -> float | None:
    return scraped(metrics).get((name, frozenset(labels.items())))


def settings(bench: RelayHarness, **options: Any) -> ConsumerSettings:
    given = {"database_url": bench.database_url, "redis_url": bench.redis_url, "key_prefix": bench.prefix}
    return ConsumerSettings(**(given | {"block_seconds": 0.01} | options))


def work(consumer: Consumer, bench: RelayHarness, observer: Metrics | None = None) -> None:
    """A worker begins, does what there is, and ends."""
    worker = Worker(consumer, settings(bench), observer=observer)
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


def test_o_97_restarts_and_events_make_no_new_series(bench: RelayHarness) -> None:
    """Of each consumer one worker after the other applies what there is; the second has all the series that the last one has."""
    wallet, mailer = Consumer("wallet", topics=["payments"]), Consumer("mailer", queues=["mail"])
    restarts = int(fault_seconds(20, 200))
    applied = 0

    @wallet.on("paid")
    @mailer.job("send")
    def count(_event: Envelope, _session: Session) -> None:
        nonlocal applied
        applied += 1

    relays, workers = Metrics(bench.settings()), Metrics(settings(bench))
    relay = bench.relay(observer=relays, trim_seconds=0.001, check_seconds=0.001, stream_keep_seconds=0)
    (note,), engine = notes(1), schema.engine(bench.database_url, "wallet")  # what a start costs is not the matter here
    seen = []
    for number in range(1, restarts + 1):
        bench.write(50, topic="payments", type="paid")
        with bench.db.transaction():
            record(bench.db, Job(queue="mail", type="send", payload={}))
        drain(relay)
        for consumer, expected in ((wallet, 51 * number - 1), (mailer, 51 * number)):
            worker = Worker(consumer, settings(bench), observer=workers, note=note, engine=engine)
            while applied < expected:
                worker.run_once()
            worker.close()
        if number in (2, restarts):
            relay.run_once()
            seen.append(set(scraped(relays)) | set(scraped(workers)))
    assert unbounded(seen[1]) == set()
    assert seen[0] ^ seen[1] == set()
    assert value(workers, "outbox_consumer_deliveries_total", consumer="wallet", outcome="applied") == 50 * restarts
    assert value(workers, "outbox_consumer_latency_seconds_count", consumer="wallet") == 50 * restarts
    assert value(relays, "outbox_relay_published_events_total", stream="payments", kind="new") == 50 * restarts


def test_o_98_deaths_and_backlogs_are_what_the_servers_say(
    bench: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    ledger, mailer = Consumer("ledger", topics=["payments"]), Consumer("mailer", queues=["mail"])

    @ledger.on("paid")
    @mailer.job("send")
    def refuse(event: Envelope, _session: Session) -> None:
        raise Reject("no such account")

    metrics = Metrics(bench.settings())
    relay = bench.relay(observer=metrics, trim_seconds=0.001, check_seconds=0.001)
    dying = [Event(topic="payments", type="paid", payload={"secret": "s3cret"}) for _ in range(3)]
    jobs = [Job(queue="mail", type="send", payload={"secret": "s3cret"}) for _ in range(2)]
    with bench.db.transaction():
        record(bench.db, *dying, *jobs)
    drain(relay)
    work(ledger, bench)
    work(mailer, bench)
    errors = [entry for entry in caplog.records if entry.levelno >= logging.ERROR]
    assert sorted(getattr(entry, "event_id", "") for entry in errors) == sorted(str(e.id) for e in (*dying, *jobs))
    assert "s3cret" not in caplog.text

    bench.redis.set(bench.key("blocked"), "no stream")
    bench.write(5, topic="blocked")
    with bench.db.transaction():
        record(bench.db, *(Job(queue="mail", type="send", payload={}) for _ in range(4)))
    drain(relay)
    with_jobs = Router.from_url(bench.redis_url, prefix=bench.prefix, timeout_seconds=2)
    assert len(with_jobs.read("mailer", "dead", ["queue/mail"], 10, 0)) == 4
    with_jobs.close()
    claims = f"{bench.key('queue/mail')}:claims"
    for job_id in bench.redis.zrange(claims, 0, -1):  # their time is over
        bench.redis.zadd(claims, {job_id: 0})

    assert bench.redis.type(bench.key("blocked")) == b"string"
    seen = scraped(metrics)
    dead = bench.db.execute("SELECT consumer, topic, count(*) FROM public.dead_letters GROUP BY 1, 2").fetchall()
    assert sorted(dead) == [("ledger", "payments", 3), ("mailer", "queue/mail", 2)]
    for consumer, topic, number in dead:
        assert seen["outbox_dead_letters", frozenset({("consumer", consumer), ("topic", topic)})] == number
    backlog = ("outbox_backlog_events", frozenset({("topic", "blocked")}))
    assert seen[backlog] == bench.one("SELECT count(*) FROM public.outbox WHERE topic = 'blocked'") == 5
    orphaned = ("outbox_queue_jobs", frozenset({("queue", "mail"), ("status", "orphaned")}))
    assert seen[orphaned] == bench.redis.zcount(claims, 0, 0) == 4
    assert seen["outbox_queue_jobs", frozenset({("queue", "mail"), ("status", "running")})] == 0
    # How long jobs have been running is not known, and so not said to be nothing.
    pending = {dict(labels)["topic"] for name, labels in seen if name == "outbox_group_pending_seconds"}
    assert pending == {"payments"}
    assert seen["outbox_group_pending_events", frozenset({("topic", "queue/mail"), ("group", "mailer")})] == 4
    age = ("outbox_backlog_seconds", frozenset({("topic", "blocked")}))
    assert 0 < seen[age] < scraped(metrics)[age]
    # The consumer's own process says the same of its database.
    theirs = Metrics(settings(bench))
    assert value(theirs, "outbox_dead_letters", consumer="ledger", topic="payments") == 3
    assert value(theirs, "outbox_waiting_events", consumer="ledger", topic="payments") == 0


def test_many_topics_take_no_more_questions_than_few(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    asked_for = Counter[str]()
    for kind, name in ((psycopg.Connection, "execute"), (Server, "run")):
        was = getattr(kind, name)

        def counting(self: object, *given: Any, was: Any = was, name: str = name, **more: Any) -> Any:
            asked_for[name] += 1
            return was(self, *given, **more)

        monkeypatch.setattr(kind, name, counting)
    relay, transport, counts = bench.relay(trim_seconds=0.001), bench.transport(), []
    for topics in (3, 40):
        for number in range(topics):
            transport.open("ledger", [f"t{number}"])
            bench.write(1, topic=f"t{number}")
        drain(relay)
        asked_for.clear()
        found = operations.overview(bench.settings())
        assert [group.unacknowledged > 0 for stream in found.status.streams for group in stream.groups] == [
            True
        ] * topics
        counts.append(dict(asked_for))
    assert counts[0] == counts[1]
    transport.close()


@pytest.mark.parametrize("side", ["relay", "consumer"])
def test_the_commands_serve_their_metrics(bench: RelayHarness, side: str) -> None:
    bench.make_tables()
    port = free_port()
    command = ("outbox", "relay") if side == "relay" else (*bench.consumer, "--threads", "2")
    bench.start(*command, **{f"{'OUTBOX' if side == 'relay' else 'CONSUMER'}_HTTP_PORT": str(port)})
    if side == "consumer":
        drain(bench.relay())

    def shown(name: str) -> list[str]:
        return [line for line in asked(port, "/metrics", 5)[1].decode().splitlines() if line.startswith(name)]

    eventually(lambda: shown("outbox_loop_progress_seconds"), ignoring=(OSError,))
    assert len(shown("outbox_loop_progress_seconds")) == (1 if side == "relay" else 2)
    bench.write(3)
    if side == "relay":
        published = 'outbox_relay_published_events_total{kind="new",stream="accounts"} 3.0'
        eventually(lambda: shown("outbox_relay_published") == [published])
    else:
        drain(bench.relay())
        applied = 'outbox_consumer_deliveries_total{consumer="ledger",outcome="applied"} 3.0'
        eventually(lambda: applied in shown("outbox_consumer_deliveries"))
    assert unbounded(series(asked(port, "/metrics", 5)[1])) == set()


def test_a_server_that_is_away_or_hangs_is_said_to_be_and_the_others_numbers_stay(
    bench: RelayHarness, own_valkey: Callable[..., ValkeyServer], own_postgres: Callable[..., PostgresServer]
) -> None:
    valkey = own_valkey()
    metrics = Metrics(bench.settings(redis_url=valkey.url))
    relay = bench.relay(redis_url=valkey.url)
    bench.write(3)
    relay.run_once()
    assert value(metrics, "outbox_server_up", server="redis") == 1
    assert value(metrics, "outbox_stream_entries", stream="accounts") == 3
    valkey.kill()
    bench.write(4)
    seen = scraped(metrics)
    assert seen["outbox_server_up", frozenset({("server", "redis")})] == 0
    assert seen["outbox_server_up", frozenset({("server", "postgresql")})] == 1
    assert seen["outbox_backlog_events", frozenset({("topic", "accounts")})] == 4
    assert not [name for name, _ in seen if name in ("outbox_stream_entries", "outbox_redis_memory_ratio")]

    postgres = own_postgres()
    metrics = Metrics(bench.settings(database_url=postgres.url))
    postgres.pause()
    started = time.monotonic()
    seen = scraped(metrics)
    waited = time.monotonic() - started
    postgres.resume()
    assert waited < gauges.PATIENCE_SECONDS + 1
    assert seen["outbox_server_up", frozenset({("server", "redis")})] == 1
    assert seen["outbox_server_up", frozenset({("server", "postgresql")})] == 0
