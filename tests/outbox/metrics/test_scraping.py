"""Metrics of real relays and workers, compared with the state of the servers."""

from __future__ import annotations

import importlib.metadata
import logging
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.shared_state import allocate_states
from outbox import Event, Job, record
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import BY_HARM
from outbox.embedded import ValkeyServer
from outbox.embedded.system import random_free_port
from outbox.metrics import Metrics, gauges
from outbox.postgres import connections
from outbox.telemetry import LIMITS_SECONDS
from outbox.transport import Router
from outbox.transport.redis.servers import Server
from tests.support.probing import http_request
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually, fault_seconds

Labels = frozenset[tuple[str, str]]

#: The allowed labels and values. Any other might create a series per event, job, batch or process.
BOUNDED = {
    "code": set(BY_HARM) | {"unreachable", "ConnectionError", "TimeoutError"},
    "condition": {"backfilling", "stalled", "skipped", "expired", "needs_start"},
    "consumer": {"wallet", "mailer", "ledger", ""},
    "group": {"wallet", "mailer", "ledger"},
    "handler": {"paid", "send", "credited", "limited"},
    "kind": {"new", "again"},
    "le": {*map(str, LIMITS_SECONDS), "+Inf"},
    "level": {"error", "warning"},
    "loop": {"relay", "worker-0", "worker-1"},
    "outcome": set(Outcome),
    "queue": {"mail"},
    "reason": {"dead_letters", "waiting", "copy"},
    "server": {"postgresql", "redis"},
    "status": {"ready", "delayed", "running", "orphaned"},
    "stream": {"payments", "accounts", "queue/mail", ""},
    "table": {"outbox", "outbox_delayed", "outbox_batch", "outbox_stream"}
    | {"processed_messages", "entity_versions", "message_failures", "dead_letters"},
    "topic": {"payments", "accounts", "queue/mail"},
    "version": {importlib.metadata.version("outbox-consumer")},
}


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as harness:
        yield harness


@pytest.fixture(autouse=True)
def _collect_on_every_scrape(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gauges, "CACHE_SECONDS", 0.0)
    monkeypatch.setattr(gauges, "_DATABASE_TIMEOUT_SECONDS", 3600.0)


def scraped(metrics: Metrics) -> dict[tuple[str, Labels], float]:
    """Return every sample by name and labels."""
    return series(metrics.render()[0])


def series(exported: bytes) -> dict[tuple[str, Labels], float]:
    text = exported.decode()
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def unbounded(samples: Iterable[tuple[str, Labels]]) -> set[tuple[str, str, str]]:
    """Return (metric, label, value) for each label value outside `BOUNDED`. An outbox has one identity."""
    used = {(name, *label) for name, labels in samples if name != "outbox_identity_info" for label in labels}
    return {(name, label, text) for name, label, text in used if text not in BOUNDED.get(label, ())}


def value(metrics: Metrics, name: str, **labels: str) -> float | None:
    return scraped(metrics).get((name, frozenset(labels.items())))


def settings(harness: RelayHarness, **options: Any) -> ConsumerSettings:
    arguments = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    return ConsumerSettings(**(arguments | {"block_seconds": 0.01} | options))


def run_worker(consumer: Consumer, harness: RelayHarness, observer: Metrics | None = None) -> None:
    """Run a worker until no deliveries remain."""
    worker = Worker(consumer, settings(harness), observer=observer)
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


@pytest.mark.long
def test_restarts_and_events_create_no_new_series(harness: RelayHarness) -> None:
    """The set of series is the same after the second restart and after the last."""
    wallet, mailer = Consumer("wallet", topics=["payments"]), Consumer("mailer", queues=["mail"])
    restarts = int(fault_seconds(5, 200))
    applied = 0

    @wallet.on("paid", order=Order.ANY)
    @mailer.job("send")
    def count(_event: Envelope, _session: Session) -> None:
        nonlocal applied
        applied += 1

    relays, workers = Metrics(harness.settings()), Metrics(settings(harness))
    relay = harness.relay(observer=relays, trim_seconds=0.001, check_seconds=0.001, stream_keep_seconds=0)
    (state,), engine = (
        allocate_states(1),
        connections.engine(harness.database_url, "wallet"),
    )  # shared to speed up restarts
    samples = []
    for number in range(1, restarts + 1):
        harness.write(50, topic="payments", type="paid")
        with harness.db.transaction():
            record(harness.db, Job(queue="mail", type="send", payload={}))
        drain(relay)
        for consumer, expected in ((wallet, 51 * number - 1), (mailer, 51 * number)):
            worker = Worker(consumer, settings(harness), observer=workers, state=state, engine=engine)
            while applied < expected:
                worker.run_once()
            worker.close()
        if number in (2, restarts):
            relay.run_once()
            exported = set(scraped(relays)) | set(scraped(workers))
            samples.append({each for each in exported if each[0] != "outbox_problems"})  # problems come and go
    assert unbounded(samples[1]) == set()
    assert samples[0] ^ samples[1] == set()
    assert value(workers, "outbox_consumer_deliveries_total", consumer="wallet", outcome="applied") == 50 * restarts
    assert value(workers, "outbox_consumer_latency_seconds_count", consumer="wallet") == 50 * restarts
    assert value(relays, "outbox_relay_published_events_total", stream="payments", kind="new") == 50 * restarts


@pytest.mark.long
def test_dead_letters_and_backlogs_match_the_servers(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    ledger, mailer = Consumer("ledger", topics=["payments"]), Consumer("mailer", queues=["mail"])

    @ledger.on("paid")
    @mailer.job("send")
    def reject(event: Envelope, _session: Session) -> None:
        raise Reject("no such account")

    metrics = Metrics(harness.settings())
    relay = harness.relay(observer=metrics, trim_seconds=0.001, check_seconds=0.001)
    rejected = [Event(topic="payments", type="paid", payload={"secret": "s3cret"}) for _ in range(3)]
    jobs = [Job(queue="mail", type="send", payload={"secret": "s3cret"}) for _ in range(2)]
    with harness.db.transaction():
        record(harness.db, *rejected, *jobs)
    drain(relay)
    run_worker(ledger, harness)
    run_worker(mailer, harness)
    errors = [entry for entry in caplog.records if entry.levelno >= logging.ERROR]
    assert sorted(getattr(entry, "event_id", "") for entry in errors) == sorted(str(e.id) for e in (*rejected, *jobs))
    assert "s3cret" not in caplog.text

    harness.redis.set(harness.key("blocked"), "no stream")
    harness.write(5, topic="blocked")
    with harness.db.transaction():
        record(harness.db, *(Job(queue="mail", type="send", payload={}) for _ in range(4)))
    drain(relay)
    router = Router.from_url(harness.redis_url, prefix=harness.prefix, timeout_seconds=30)
    assert len(router.read("mailer", "dead", ["queue/mail"], 10, 0)) == 4
    router.close()
    claims = f"{harness.key('queue/mail')}:claims"
    for job_id in harness.redis.zrange(claims, 0, -1):  # expire the claims
        harness.redis.zadd(claims, {job_id: 0})

    assert harness.redis.type(harness.key("blocked")) == b"string"
    samples = scraped(metrics)
    dead = harness.db.execute("SELECT consumer, topic, count(*) FROM public.dead_letters GROUP BY 1, 2").fetchall()
    assert sorted(dead) == [("ledger", "payments", 3), ("mailer", "queue/mail", 2)]
    for consumer, topic, number in dead:
        assert samples["outbox_dead_letters", frozenset({("consumer", consumer), ("topic", topic)})] == number
    backlog = ("outbox_backlog_events", frozenset({("topic", "blocked")}))
    assert samples[backlog] == harness.one("SELECT count(*) FROM public.outbox WHERE topic = 'blocked'") == 5
    orphaned = ("outbox_queue_jobs", frozenset({("queue", "mail"), ("status", "orphaned")}))
    assert samples[orphaned] == harness.redis.zcount(claims, 0, 0) == 4
    assert samples["outbox_queue_jobs", frozenset({("queue", "mail"), ("status", "running")})] == 0
    # The age of pending jobs is unknown, so it is omitted rather than reported as zero.
    pending = {dict(labels)["topic"] for name, labels in samples if name == "outbox_group_pending_seconds"}
    assert pending == {"payments"}
    assert samples["outbox_group_pending_events", frozenset({("topic", "queue/mail"), ("group", "mailer")})] == 4
    age = ("outbox_backlog_seconds", frozenset({("topic", "blocked")}))
    assert 0 < samples[age] < scraped(metrics)[age]
    # A consumer process reports the same counts.
    consumer_metrics = Metrics(settings(harness))
    assert value(consumer_metrics, "outbox_dead_letters", consumer="ledger", topic="payments") == 3
    assert value(consumer_metrics, "outbox_waiting_events", consumer="ledger", topic="payments") == 0


@pytest.mark.long
def test_relay_and_consumer_export_endless_retries_as_a_problem(harness: RelayHarness) -> None:
    retry = Retry(retry_on=(ConnectionError,), first_seconds=600)
    wallet = Consumer("wallet", topics=["payments"], retry=retry)

    @wallet.on("paid", order=Order.ANY)
    def charge(_event: Envelope, _session: Session) -> None:
        raise ConnectionError("the bank is down")

    exporters = (Metrics(harness.settings()), Metrics(settings(harness)))
    failing = {"code": "consumer-failing", "level": "error", "consumer": "wallet"}
    harness.write(10, topic="payments", type="paid")
    drain(harness.relay())
    assert [value(each, "outbox_problems", **failing) for each in exporters] == [None, None]

    run_worker(wallet, harness)

    assert [value(each, "outbox_problems", **failing) for each in exporters] == [1, 1]


@pytest.mark.long
def test_only_due_jobs_count_towards_the_lag_of_a_queue(harness: RelayHarness) -> None:
    mailer = Consumer("mailer", queues=["mail"])
    mailer.ignore("send")
    metrics = Metrics(harness.settings())
    relay = harness.relay(trim_seconds=0.001, check_seconds=0.001)
    later = datetime.now(UTC) + timedelta(minutes=45)
    with harness.db.transaction():
        record(harness.db, Job(queue="mail", type="send", payload={}, run_at=later))
    drain(relay)
    run_worker(mailer, harness)
    assert value(metrics, "outbox_group_unacknowledged_events", topic="queue/mail", group="mailer") == 1
    assert value(metrics, "outbox_group_unacknowledged_seconds", topic="queue/mail", group="mailer") == 0

    with harness.db.transaction():
        record(harness.db, Job(queue="mail", type="send", payload={}))
    drain(relay)

    eventually(lambda: value(metrics, "outbox_group_unacknowledged_seconds", topic="queue/mail", group="mailer"))


@pytest.mark.long
def test_identity_is_exported_only_once_it_is_final(harness: RelayHarness) -> None:
    def identities(metrics: Metrics) -> list[str]:
        return [dict(labels)["identity"] for name, labels in scraped(metrics) if name == "outbox_identity_info"]

    named = Metrics(harness.settings(name="eu"))
    assert len(identities(Metrics(harness.settings()))) == 1
    assert identities(named) == []

    harness.relay(name="eu").run_once()

    assert identities(named) == [harness.one("SELECT identity FROM public.outbox_name")]


@pytest.mark.long
def test_query_count_is_independent_of_topic_count(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = Counter[str]()
    for kind, name in ((psycopg.Connection, "execute"), (Server, "run")):
        original = getattr(kind, name)

        def counting(self: object, *arguments: Any, original: Any = original, name: str = name, **keywords: Any) -> Any:
            calls[name] += 1
            return original(self, *arguments, **keywords)

        monkeypatch.setattr(kind, name, counting)
    relay, transport, counts = harness.relay(trim_seconds=0.001), harness.transport(), []
    for topics in (3, 40):
        for number in range(topics):
            transport.open("ledger", [f"t{number}"])
            harness.write(1, topic=f"t{number}")
        drain(relay)
        calls.clear()
        overview = monitoring.overview(harness.settings())
        assert [group.unacknowledged > 0 for stream in overview.status.streams for group in stream.groups] == [
            True
        ] * topics
        counts.append(dict(calls))
    assert counts[0] == counts[1]
    transport.close()


@pytest.mark.long
@pytest.mark.parametrize("side", ["relay", "consumer"])
def test_commands_serve_their_metrics(harness: RelayHarness, side: str) -> None:
    harness.make_tables()
    port = random_free_port()
    command = ("outbox", "relay") if side == "relay" else (*harness.consumer, "--concurrency", "2")
    harness.start(*command, **{f"{'OUTBOX' if side == 'relay' else 'CONSUMER'}_HTTP_PORT": str(port)})
    if side == "consumer":
        drain(harness.relay())

    def exported(name: str) -> list[str]:
        return [line for line in http_request(port, "/metrics")[1].decode().splitlines() if line.startswith(name)]

    eventually(lambda: exported("outbox_loop_progress_seconds"), ignoring=(OSError,))
    assert len(exported("outbox_loop_progress_seconds")) == 1
    harness.write(3)
    if side == "relay":
        published = 'outbox_relay_published_events_total{kind="new",stream="accounts"} 3.0'
        republished = 'outbox_relay_published_events_total{kind="again",stream="accounts"} 0.0'
        eventually(lambda: exported("outbox_relay_published") == [published, republished])
    else:
        drain(harness.relay())
        applied = 'outbox_consumer_deliveries_total{consumer="ledger",outcome="applied"} 3.0'
        eventually(lambda: applied in exported("outbox_consumer_deliveries"))
    assert unbounded(series(http_request(port, "/metrics")[1])) == set()


@pytest.mark.long
def test_unavailable_server_is_reported_and_other_gauges_remain(
    harness: RelayHarness, own_valkey: Callable[..., ValkeyServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    valkey = own_valkey()
    metrics = Metrics(harness.settings(redis_url=valkey.url))
    relay = harness.relay(redis_url=valkey.url)
    harness.write(3)
    relay.run_once()
    assert value(metrics, "outbox_server_up", server="redis") == 1
    assert value(metrics, "outbox_stream_entries", stream="accounts") == 3
    valkey.kill()
    harness.write(4)
    samples = scraped(metrics)
    assert samples["outbox_server_up", frozenset({("server", "redis")})] == 0
    assert samples["outbox_server_up", frozenset({("server", "postgresql")})] == 1
    assert samples["outbox_backlog_events", frozenset({("topic", "accounts")})] == 4
    assert not [name for name, _ in samples if name in ("outbox_stream_entries", "outbox_redis_memory_ratio")]

    monkeypatch.setattr(gauges, "SCRAPE_WAIT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        url = f"postgresql://127.0.0.1:{unresponsive.getsockname()[1]}/none?connect_timeout=3600"
        metrics = Metrics(harness.settings(database_url=url))
        eventually(lambda: value(metrics, "outbox_server_up", server="redis") == 1)
        assert value(metrics, "outbox_server_up", server="postgresql") == 0
