"""The list of workers proves that a worker is absent only once every live one has had time to report."""

import threading
from contextlib import closing
from dataclasses import replace

import pytest
import redis

from consumer import Consumer
from consumer.processing.outcomes import IGNORED, RETRY
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import TransportUnavailable
from outbox.transport import Router
from outbox.transport.reports import REPORTS_KEY
from outbox.transport.workers import REPORT_WITHIN_SECONDS, WorkerRegistry, WorkerReport
from tests.support import loop_clock
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

REPORT = WorkerReport("bank", "one", "", ["bank"], 1, 0, 0, [])


class Site:
    def __init__(self, url, prefix=""):
        self.url = url
        self.prefix = prefix
        self.key = prefix + REPORTS_KEY

    def age(self, seconds):
        with redis.Redis.from_url(self.url) as client:
            for name, value in client.hgetall(self.key).items():
                written_at, _, rest = value.partition(b" ")
                client.hset(self.key, name, b"%d %s" % (int(written_at) - seconds, rest))

    def run(self, *command):
        with redis.Redis.from_url(self.url) as client:
            client.execute_command(*command)

    def call(self, method, *arguments):
        """Call it as a worker that has just started."""
        with closing(Router.from_url(self.url, prefix=self.prefix)) as router:
            return method(router.workers, *arguments)

    def is_complete(self):
        return self.call(WorkerRegistry.survey)[1] == 0

    def settle(self):
        assert not self.is_complete()
        self.age(REPORT_WITHIN_SECONDS)
        self.call(WorkerRegistry.write, REPORT)
        assert self.is_complete()


@pytest.fixture
def site(redis_url, prefix):
    site = Site(redis_url, prefix)
    site.settle()
    return site


def test_list_is_incomplete_after_a_loss_although_a_worker_has_reported(site):
    site.run("DEL", site.key)
    site.call(WorkerRegistry.write, REPORT)
    workers, seconds = site.call(WorkerRegistry.survey)
    assert ([worker.name for worker in workers], seconds) == (["one"], REPORT_WITHIN_SECONDS)
    site.settle()


def test_list_is_incomplete_after_an_outage_in_which_every_report_expired(site):
    site.age(60)
    site.call(WorkerRegistry.survey)  # the first worker to return
    site.call(WorkerRegistry.write, REPORT)
    site.settle()


@pytest.mark.long
def test_list_is_incomplete_on_a_server_that_has_loaded_an_earlier_state(own_valkey):
    server = own_valkey()
    site = Site(server.url)
    site.settle()
    site.run("SAVE")
    site.call(WorkerRegistry.write, replace(REPORT, name="two"))
    server.kill()
    server.start()
    assert [worker.name for worker in site.call(WorkerRegistry.read)] == ["one"]
    site.settle()


def test_list_stays_complete_when_one_worker_is_killed_or_all_stop(site):
    site.age(60)
    site.call(WorkerRegistry.write, replace(REPORT, name="two"))
    assert site.is_complete()
    site.call(WorkerRegistry.delete, "bank", "two")
    site.age(3600)
    assert site.is_complete()


@pytest.fixture
def worker(database_url, redis_url, prefix):
    consumer = Consumer("bank", topics=["bank"])
    consumer.ignore("*")
    consumer.on("a")(lambda event, session: None)
    settings = ConsumerSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.01)
    router = Router.from_url(redis_url, prefix=prefix)
    with closing(Worker(consumer, settings, transport=router)) as worker:
        worker.router = router
        yield worker


@pytest.mark.long
def test_worker_skips_nothing_after_an_outage_that_redis_has_not_noticed(site, worker, database_url, monkeypatch):
    def unavailable(*arguments, **options):
        raise TransportUnavailable("down", "unreachable")

    with RelayHarness(database_url, site.url, site.prefix) as harness:
        relay = harness.relay()

        def outcomes_of_a_new_event():
            harness.write(topic="bank", type="b", version=None)
            eventually(lambda: relay.run_once().sealed)
            return eventually(worker.run_once)

        assert outcomes_of_a_new_event() == {IGNORED: 1}
        with monkeypatch.context() as patch, pytest.raises(TransportUnavailable):
            patch.setattr(worker.router, "read", unavailable)
            worker.run_once()
        loop_clock.advance(2)
        assert outcomes_of_a_new_event() == {RETRY: 1}
        loop_clock.advance(REPORT_WITHIN_SECONDS)
        assert outcomes_of_a_new_event() == {IGNORED: 1}


@pytest.mark.long
def test_failed_report_is_repeated_at_once(site, worker, monkeypatch):
    monkeypatch.setattr("consumer.worker.running.listing._SAMPLE_SECONDS", 0.01)
    monkeypatch.setattr("consumer.worker.running.listing.IDLE_REPORT_SECONDS", 3600)
    registry = worker.router.workers

    def fail_once(report):
        del registry.write
        raise TransportUnavailable("down", "unreachable")

    registry.write = fail_once
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        eventually(lambda: len(registry.read()) == 2)
    finally:
        worker.stop()
        thread.join()
