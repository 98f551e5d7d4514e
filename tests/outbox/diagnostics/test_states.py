"""The state of a consumer, and the views that show it."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Order, Reject, RetryLater
from consumer.cli.application import app as consumer_cli
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.cli.application import app as outbox_cli
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.judge.states import ConsumerState, consumer_states
from outbox.diagnostics.models import Thresholds
from outbox.diagnostics.monitoring import detailed_overview, status
from outbox.errors import SettingsError
from outbox.operations.admin import drop_group
from outbox.transport.reports import REPORTS_KEY
from tests.outbox.diagnostics.stepping import step_until
from tests.support import cached_cli, loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


class OutboxAndConsumer:
    """An outbox and the consumer ``wallet``, which reads a topic or a queue."""

    def __init__(self, harness: RelayHarness, stack: ExitStack, url: str, jobs: bool) -> None:
        self.harness, self._stack, self.url, self.jobs = harness, stack, url, jobs
        self._relay = harness.relay()

    def publish(self, count: int, age: str = "0") -> None:
        if self.jobs:
            with psycopg.connect(self.harness.database_url) as connection:
                record(connection, *(Job(queue="mail", type="credited", payload={}) for _ in range(count)))
        else:
            self.harness.write(count)
        drain(self._relay)
        self.harness.db.execute(
            "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - %s::interval",
            (age,),
        )

    def worker(self, handler: Callable[[], object] = lambda: None, **options: Any) -> Worker:
        consumer = Consumer("wallet", queues=["mail"]) if self.jobs else Consumer("wallet", topics=[TOPIC])

        register = consumer.job if self.jobs else partial(consumer.on, order=Order.ANY)

        @register("credited")
        def credit(event: Any, session: Any) -> None:
            handler()

        urls = {"database_url": self.url, "redis_url": self.harness.redis_url, "key_prefix": self.harness.prefix}
        worker = Worker(consumer, ConsumerSettings(**(urls | {"block_seconds": 0.01} | options)))
        self._stack.callback(worker.close)
        worker.run_once()
        return worker

    def state(self) -> ConsumerState:
        (found,) = consumer_states(status(self.harness.settings()))
        return found

    def run_until(self, worker: Worker, state: str) -> ConsumerState:
        step_until(lambda: self.state().state == state, worker)
        return self.state()

    def problems(self, **thresholds: Any) -> dict[str, str]:
        found = problems(detailed_overview(self.harness.settings()), Thresholds(**thresholds))
        return {each.code: f"{each.what} {each.do}" for each in found}

    def outbox(self, *arguments: str) -> str:
        return self._run(outbox_cli, self.harness.database_url, arguments)

    def consumer(self, *arguments: str) -> str:
        return self._run(consumer_cli, self.url, arguments)

    def _run(self, app: Any, url: str, arguments: tuple[str, ...]) -> str:
        urls = {"DATABASE_URL": url, "REDIS_URL": self.harness.redis_url, "OUTBOX_KEY_PREFIX": self.harness.prefix}
        result = cached_cli.invoke(app, list(arguments), env=urls)
        assert result.exit_code == 0, result.output
        return result.stdout

    def age_report(self, seconds: int) -> None:
        key = self.harness.prefix + REPORTS_KEY
        written, _, text = self.harness.redis.hget(key, "wallet").partition(b" ")
        self.harness.redis.hset(key, "wallet", b"%d %s" % (int(written) - seconds, text))


@pytest.fixture
def site(harness: RelayHarness, request: pytest.FixtureRequest) -> Iterator[OutboxAndConsumer]:
    variant, url = getattr(request, "param", "topic"), harness.database_url
    if "own database" in variant:
        url = request.getfixturevalue("consumer_database_url")
    with ExitStack() as stack:
        yield OutboxAndConsumer(harness, stack, url, "queue" in variant)


everywhere = pytest.mark.parametrize("site", ["topic", "queue, own database"], indirect=True)
own_database = pytest.mark.parametrize("site", ["topic, own database"], indirect=True)


def raising(error: Exception) -> Callable[[], None]:
    def handler() -> None:
        raise error

    return handler


@contextmanager
def in_slow_handler(site: OutboxAndConsumer, after: int, count: int) -> Iterator[None]:
    """Publish `count` old events, and keep a worker in the handler call that follows the first `after`."""
    calls, entered, released = iter(range(count)), threading.Event(), threading.Event()

    def handler() -> None:
        if next(calls) == after:
            entered.set()
            released.wait()

    worker = site.worker(handler, batch_size=1)
    site.publish(count, "5 min")
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        assert entered.wait(60)
        yield
    finally:
        worker.stop()
        released.set()
        thread.join()


@pytest.mark.long
@everywhere
def test_healthy_consumer_is_running_until_its_workers_stop(site: OutboxAndConsumer) -> None:
    site.publish(3)
    first, second = site.worker(), site.worker()
    loop_clock.advance(2)  # it is counted from its first check after the second has joined
    running = ConsumerState("wallet", "running", "No backlog.", 2, 0, 0, 0, 0)
    step_until(lambda: site.state() == running, first, second)
    assert site.outbox("status", "--check") == "ok    events are flowing\n"
    assert "consumer wallet: running, 2 workers. " in site.consumer("status", "wallet")
    first.close()
    assert site.state().workers == 1
    second.close()
    assert (site.state().state, site.state().workers, site.problems()) == ("absent", 0, {})
    assert site.outbox("status", "--check") == "ok    no errors, but consumer wallet is absent\n"
    assert json.loads(site.consumer("status", "--json"))["wallet"]["state"] == "absent"


@pytest.mark.long
@pytest.mark.parametrize("site", ["queue"], indirect=True)
def test_events_are_not_flowing_while_jobs_wait(site: OutboxAndConsumer) -> None:
    site.publish(2)
    assert site.outbox("status", "--check") == "ok    no errors, but queue mail has 2 jobs and no consumer\n"
    worker = site.worker(raising(RetryLater(600)))
    step_until(lambda: site.state().waiting == 2, worker)
    assert site.outbox("status", "--check").startswith("ok    no errors, but consumer wallet has work that is retrying")


@pytest.mark.long
def test_worker_that_changes_its_writer_counts_once(site: OutboxAndConsumer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consumer.worker.restores.checkpoints._CHECKPOINTS_PER_WRITER", 1)
    worker = site.worker(takeover_seconds=3)
    key = f"{site.harness.prefix}{{{TOPIC}}}:checkpoints:wallet"
    eventually(lambda: worker.run_once() is not None and site.harness.redis.hlen(key) > 3)  # a second writer
    assert site.state().workers == 1


@pytest.mark.long
@everywhere
def test_pause_names_the_operator_and_outlasts_the_workers(
    site: OutboxAndConsumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOGNAME", "deploy")
    worker = site.worker()
    site.consumer("pause", "wallet", "--reason", "the bank\nis down")
    site.run_until(worker, "paused")
    site.publish(3, "5 min")
    assert re.fullmatch(r"Paused by deploy@\S+ since \S+: the bank is down\.", site.state().detail)
    assert site.problems(max_age_seconds=0.001).keys() == {"operator-pause"}
    assert site.outbox("status", "--check").startswith("ok    no errors, but consumer wallet is paused")
    assert json.loads(site.outbox("status", "--json"))["states"][0]["state"] == "paused"
    assert re.search(r"wallet +paused", site.outbox("top"))
    with pytest.raises(SettingsError, match="workers are running"):
        drop_group(site.harness.settings(), "wallet")

    worker.close()
    site.age_report(86_400)
    assert (site.state().state, site.state().workers, site.state().backlog) == ("paused", 0, 3)
    found = site.problems(max_age_seconds=0.001)
    assert "the bank is down" in found["operator-pause"]
    assert "drop-group" not in str(found)
    # Only its own database can tell whether it has been resumed since.
    assert ("last reported" in found["operator-pause"]) == ("consumer-absent" in found) == site.jobs


@pytest.mark.long
def test_pause_of_an_earlier_version_is_shown(site: OutboxAndConsumer) -> None:
    site.harness.db.execute("ALTER TABLE public.consumer_pauses DROP COLUMN paused_by, DROP COLUMN reason")
    site.harness.db.execute("INSERT INTO public.consumer_pauses VALUES ('wallet', '2020-01-02 03:04:05Z')")
    assert site.state().detail == "Paused by an operator since 2020-01-02T03:04:05Z."


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "error", "setting"),
    [("topic", Reject("no"), "dead_letter_limit"), ("queue, own database", TimeoutError(), "max_waiting")],
    indirect=["site"],
    ids=["dead", "waiting"],
)
def test_pause_by_a_limit_names_it(site: OutboxAndConsumer, error: Exception, setting: str) -> None:
    site.publish(2)
    worker = site.worker(raising(error), **{setting: 2})
    found = site.run_until(worker, "paused")
    assert (found.detail, found.dead + found.waiting) == (f"Paused: it has reached CONSUMER_{setting.upper()}.", 2)
    site.publish(1, "5 min")
    assert not site.problems(max_age_seconds=0.001).keys() & {"consumer-absent", "consumer-stalled"}


@pytest.mark.long
def test_every_view_shows_the_same_backlog(site: OutboxAndConsumer) -> None:
    with in_slow_handler(site, after=30, count=47):
        assert status(site.harness.settings()).streams[0].groups[0].unacknowledged == 17, "the batch has 47"
        assert site.state().backlog == 17
        text = site.outbox("status")
        assert "group wallet: 17 not acknowledged" in text
        assert "is behind: 17 unprocessed events" in text
        assert re.search(r"wallet +catching up +\d+ +17 ", site.outbox("top"))
        assert "catching up, 1 worker. 17 unprocessed events" in site.consumer("status", "wallet")


@pytest.mark.long
@own_database
def test_status_in_the_wrong_database_does_not_deny_the_dead_letters(site: OutboxAndConsumer) -> None:
    site.worker()
    site.url = site.harness.database_url
    (line,) = site.consumer("status", "wallet").splitlines()
    assert "in this database; if it has its own, set DATABASE_URL" in line


@pytest.mark.long
@everywhere
def test_busy_worker_is_not_absent_after_redis_loses_data(site: OutboxAndConsumer) -> None:
    redis = site.harness.redis
    with in_slow_handler(site, after=0, count=1):
        assert redis.delete(*redis.scan_iter(f"{site.harness.prefix}*"))
        site.publish(1, "5 min")
        eventually(lambda: [each.workers for each in consumer_states(status(site.harness.settings()))] == [1])
        assert site.state().state != "absent"
        assert "consumer-absent" not in site.problems()
        assert not site.jobs or "consumer-stalled" not in site.problems()
        with pytest.raises(SettingsError, match="is active"):
            drop_group(site.harness.settings(), "wallet")
