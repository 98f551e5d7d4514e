"""Status, trace, replay, the doctor, metrics and the dashboard when several outboxes share topics and queues."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from typer.testing import Result

from consumer import Consumer, Envelope, Order, Reject
from consumer.dashboard.sources import Sources
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.cli.application import app
from outbox.diagnostics.connections import opened
from outbox.diagnostics.judge.problems import Thresholds, problems
from outbox.diagnostics.monitoring import detailed_overview, overview, queues, status
from outbox.diagnostics.trace import trace
from outbox.doctor import examine
from outbox.metrics import Metrics
from outbox.relay import Relay
from outbox.settings import DashboardSettings
from outbox.transport import Router
from outbox.transport.reports import AbsentOutbox, GapSummary
from tests.outbox.diagnostics.stepping import step_until
from tests.support import cached_cli
from tests.support.dashboard import client, log_in
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


class NamedOutboxes:
    """Three outboxes on one Redis. The consumer's tables are in the database of ``eu``."""

    def __init__(self, stack: ExitStack, eu: RelayHarness, other_databases: Callable[[], str]) -> None:
        self._stack, self.eu = stack, eu
        self._other_databases = other_databases
        self.us, self.unnamed = self.new_outbox(), self.new_outbox()
        self.relays: list[Relay] = []
        self.applied: list[tuple[str, str | None]] = []

    def new_outbox(self) -> RelayHarness:
        harness = self._stack.enter_context(RelayHarness(self._other_databases(), self.eu.redis_url, self.eu.prefix))
        harness.db.execute("UPDATE public.outbox_epoch SET opened_at = now()")  # not a copy of the template's outbox
        return harness

    def start_relays(self) -> None:
        self.relays = [self.eu.relay(name="eu"), self.us.relay(name="us"), self.unnamed.relay()]
        for relay in self.relays:
            drain(relay)

    def worker(self, name: str = "wallet", **source: Any) -> Worker:
        consumer = Consumer(name, **(source or {"topics": [TOPIC]}))
        register = consumer.job if consumer.has_queues else partial(consumer.on, order=Order.ANY)

        @register("credited")
        def credit(event: Envelope, session: Any) -> None:
            self.applied.append((name, event.outbox))

        @register("rejected")
        def reject(event: Envelope, session: Any) -> None:
            raise Reject("invalid")

        @register("failing")
        def fail(event: Envelope, session: Any) -> None:
            raise TimeoutError

        worker = Worker(consumer, ConsumerSettings(**urls(self.eu), block_seconds=0.01))
        self._stack.callback(worker.close)
        worker.run_once()
        return worker


@pytest.fixture
def site(harness: RelayHarness, other_databases: Callable[[], str]) -> Iterator[NamedOutboxes]:
    with ExitStack() as stack:
        yield NamedOutboxes(stack, harness, other_databases)


def urls(harness: RelayHarness) -> dict[str, Any]:
    return {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}


def run(harness: RelayHarness, *arguments: str) -> Result:
    env = {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url, "OUTBOX_KEY_PREFIX": harness.prefix}
    return cached_cli.invoke(app, list(arguments), env=env)


def codes(harness: RelayHarness) -> list[str]:
    return [each.code for each in problems(detailed_overview(harness.settings()), Thresholds(max_age_seconds=600))]


def doctor_codes(harness: RelayHarness, **options: Any) -> set[str]:
    """Return the doctor's findings about the outbox. The test servers are not configured for production."""
    found = {each.code for each in examine(harness.settings(**options)) if each.level != "ok"}
    return {code for code in found if not code.startswith(("redis-", "database-", "partitions-", "oldest-", "idle-"))}


def add_job(harness: RelayHarness, job_type: str = "credited") -> str:
    job = Job(queue="mail", type=job_type, payload={})
    with harness.db.transaction():
        record(harness.db, job)
    return str(job.id)


@pytest.mark.long
def test_healthy_outboxes_have_no_problems(site: NamedOutboxes) -> None:
    for harness in (site.eu, site.us, site.unnamed):
        harness.write()
    site.us.write(topic="us-only")
    site.unnamed.write(topic="unnamed-only")
    add_job(site.us)
    site.start_relays()
    workers = [site.worker(topics=[TOPIC, "us-only", "unnamed-only"]), site.worker("mailer", queues=["mail"])]
    eventually(lambda: [worker.run_once() for worker in workers] and len(site.applied) == 6)

    for harness in (site.eu, site.us, site.unnamed):
        assert (codes(harness), doctor_codes(harness)) == ([], set())
    assert [each.name for each in status(site.unnamed.settings()).consumers] == ["wallet"]
    with opened(site.unnamed.settings()) as (_, _, transport):
        assert transport.streams.scan_topics() == {TOPIC, "us-only", "unnamed-only", "queue/mail"}


@pytest.mark.long
def test_an_outbox_shows_its_own_failures_and_the_consumers_database_shows_all(site: NamedOutboxes) -> None:
    site.eu.write(type="rejected")
    foreign, _ = site.us.write(2, type="rejected")
    site.us.write(type="failing")
    site.unnamed.write()
    site.start_relays()
    worker = site.worker()

    def counts(harness: RelayHarness) -> dict[str, tuple[int | None, int | None]]:
        streams = status(harness.settings()).streams
        return {each.stream: (group.dead, group.waiting) for each in streams for group in each.groups}

    step_until(lambda: counts(site.us) == {TOPIC: (2, 1)}, worker)
    assert (counts(site.unnamed), codes(site.unnamed)) == ({TOPIC: (0, 0)}, [])
    assert counts(site.eu) == {TOPIC: (1, 0), f"{TOPIC}:outbox=us": (2, 1), f"{TOPIC}:outbox=": (0, 0)}
    assert overview(site.eu.settings()).failures.dead == {(TOPIC, "wallet"): 1}, "the relay's metrics"
    assert trace(site.eu.settings(), uuid.UUID(foreign)).steps[0].text == "recorded in outbox us"


@pytest.mark.long
def test_queues_of_a_named_outbox_omit_the_dead_letters_of_the_unnamed_one(site: NamedOutboxes) -> None:
    add_job(site.unnamed, "rejected")
    site.start_relays()
    worker = site.worker("mailer", queues=["mail"])
    eventually(lambda: worker.run_once() is not None and site.eu.dead())
    with closing(Router.from_url(site.eu.redis_url, prefix=site.eu.prefix)) as router:
        router.open("mailer", ["queue/mail:outbox=eu"])  # only Redis knows this queue

    assert [(each.queue, each.dead) for each in queues(site.eu.settings())] == [("mail", 0)]


@pytest.mark.long
def test_gaps_and_absent_outboxes(site: NamedOutboxes) -> None:
    (event,) = site.us.write()
    site.unnamed.write()
    site.start_relays()
    gap = GapSummary(f"{TOPIC}:outbox=us", "skipped", "skipped 1 event", "Replay it", through=1000)
    with opened(site.unnamed.settings()) as (_, _, transport):
        assert transport.reports
        transport.reports.write("wallet", [TOPIC], [], None, [gap], absent_outboxes=[AbsentOutbox(TOPIC, "asia")])
    site.us.redis.xtrim(f"{site.us.prefix}{{{gap.stream}}}", maxlen=0, approximate=False)

    assert (codes(site.us), codes(site.unnamed)) == (["consumer-gap", "outbox-absent"], ["outbox-absent"])
    assert "outbox asia has no running relay" in run(site.us, "status").stdout
    assert [group.state for group in trace(site.us.settings(), uuid.UUID(event)).groups] == ["skipped"]


@pytest.mark.long
def test_output_names_the_outbox(site: NamedOutboxes) -> None:
    (event,) = site.eu.write()
    (foreign,) = site.us.write()
    job = add_job(site.eu)
    site.start_relays()
    workers = [site.worker(), site.worker("mailer", queues=["mail"])]
    eventually(lambda: [worker.run_once() for worker in workers] and len(site.applied) == 3)

    assert "outbox eu · relays 1" in run(site.eu, "status").stdout
    assert run(site.unnamed, "status").stdout.startswith("relays 1")
    assert json.loads(run(site.eu, "status", "--json").stdout)["outbox"] == "eu"
    assert json.loads(run(site.eu, "top", "--json").stdout)["outbox"] == "eu"
    assert run(site.eu, "top").stdout.startswith("outbox eu ")
    traced = run(site.eu, "trace", event).stdout
    assert traced.startswith("outbox eu\n")
    assert "published, entry" in traced
    assert "applied by wallet" in traced
    assert "another outbox recorded it" in run(site.eu, "trace", foreign).stdout
    assert "job of queue mail: completed" in run(site.eu, "trace", job).stdout
    metrics = Metrics(site.eu.settings())
    eventually(lambda: b'outbox_name_info{outbox="eu"} 1.0' in metrics.render()[0])
    sources = Sources.from_settings(DashboardSettings(**urls(site.eu)), "public")
    browser = log_in(client(sources=replace(sources, findings=list)))
    eventually(lambda: "outbox eu</a>" in browser.get("/").text)


@pytest.mark.long
@pytest.mark.parametrize("arguments", [(), ("--group", "wallet")])
def test_replay(site: NamedOutboxes, arguments: tuple[str, ...]) -> None:
    site.us.write(2)
    site.eu.write()
    worker = site.worker()
    site.start_relays()
    eventually(lambda: worker.run_once() is not None and len(site.applied) == 3)
    site.applied.clear()
    site.eu.db.execute("DELETE FROM public.processed_messages")

    assert "2 events of outbox us selected" in run(site.us, "replay", "--yes", *arguments).stdout
    assert [each.stream for each in status(site.us.settings()).side_streams] == [f"{TOPIC}:@wallet"] * bool(arguments)
    foreign = [f"{TOPIC}:@wallet:outbox=us"] * bool(arguments)
    assert [each.stream for each in status(site.eu.settings()).side_streams] == foreign
    assert not status(site.unnamed.settings()).side_streams
    eventually(lambda: worker.run_once() is not None and site.applied == [("wallet", "us")] * 2)


@pytest.mark.long
def test_doctor_checks_the_name(site: NamedOutboxes) -> None:
    site.unnamed.write()
    site.start_relays()
    assert doctor_codes(site.eu, name="eu") == set()
    assert doctor_codes(site.eu, name="asia") == {"outbox-name"}
    new = site.new_outbox()
    new.write()
    assert "stream-unusable" in doctor_codes(new)
    assert not {"stream-unusable", "outbox-name"} & doctor_codes(new, name="asia")
    assert "outbox-name" in doctor_codes(new, name="eu")
