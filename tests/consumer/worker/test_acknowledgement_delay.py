"""A running worker acknowledges the events that arrive singly together, and only after their barrier."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import psycopg
import pytest
import redis

from consumer import Consumer, Order
from consumer.ledger.gaps import Gaps
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.acknowledgement_delay import AcknowledgementDelay
from consumer.worker.deliveries import FINISHED
from outbox.postgres import schema
from tests.consumer.processing.application import Application
from tests.support import loop_clock
from tests.support.bank import Bank, delivery
from tests.support.proxy import Proxy
from tests.support.relay_harness import RelayHarness
from tests.support.restores import actions
from tests.support.waiting import eventually

DELAY = "consumer.worker.acknowledgement_delay._DELAY_SECONDS"


class Service:
    """A consumer with ``database=`` whose handler stores the payload as a note."""

    def __init__(self, bank, client, redis_url, prefix):
        self.bank = bank
        self.redis = client
        self.stream = f"{prefix}{{bank}}"
        self.settings = {"database_url": bank.url, "redis_url": redis_url, "key_prefix": prefix}
        self.calls = []
        self.then = lambda event: None

    def worker(self, application=None, order=Order.ANY, **settings):
        application = application or Application(self.bank, "psycopg")

        def handle(event):
            self.calls.append(event.payload)
            application.add_note(event.payload)
            self.then(event)

        consumer = application.consumer()
        consumer.on("note", order=order)(application.adapted(handle))
        defaults = {"block_seconds": 0.02, "claim_seconds": 3600, "backoff_max_seconds": 0.05}
        worker = Worker(consumer, ConsumerSettings(**self.settings | defaults | settings))
        self.bank.callback(worker.close)
        return worker

    @contextmanager
    def running(self, *arguments, **settings):
        worker = self.worker(*arguments, **settings)
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(worker.run)
            try:
                assert worker.started.wait(60)
                yield worker
            finally:
                worker.stop()
                result.result(60)

    def publish(self, payload):
        self.redis.xadd(self.stream, delivery("note", payload).fields)

    def apply(self, *payloads, bank=None):
        """Publish each event after the previous one has committed."""
        for payload in payloads:
            self.publish(payload)
            eventually(lambda payload=payload: str(payload) in (bank or self.bank).notes)

    def pending(self):
        return self.redis.xpending(self.stream, "bank")["pending"]


def end_delay(worker, finished):
    """Make the acknowledgement due. A commit is visible before its delivery is finished."""
    eventually(lambda: len(worker._deliveries.of(FINISHED)) == finished)
    worker._deliveries._acknowledgement.trigger()


def record_gaps(monkeypatch):
    """Return a list of the causes of the gaps that are opened. A closed gap leaves no row."""
    causes = []
    open_gap = Gaps.open

    def recording(gaps, connection, stream, after, cause):
        open_gap(gaps, connection, stream, after, cause)
        causes.append(cause)

    monkeypatch.setattr(Gaps, "open", recording)
    return causes


@pytest.fixture
def bank(database_url):
    with Bank(database_url) as created:
        yield created


@pytest.fixture
def service(bank, redis_url, prefix):
    with redis.Redis.from_url(redis_url) as client:
        yield Service(bank, client, redis_url, prefix)


@pytest.fixture
def long_delay(monkeypatch):
    monkeypatch.setattr(DELAY, 600)


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_lone_events_share_an_acknowledgement_at_the_stop(service, long_delay, caplog, driver, concurrency):
    with service.running(Application(service.bank, driver), concurrency=concurrency):
        service.apply(1, 2, 3)
        assert service.pending() == 3
    assert (service.pending(), service.calls, actions(caplog)) == (0, [1, 2, 3], set())


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_acknowledgement_follows_without_another_event(service, monkeypatch, concurrency):
    monkeypatch.setattr(DELAY, 0.05)
    with service.running(concurrency=concurrency):
        for payload in (1, 2):
            service.apply(payload)
            eventually(lambda: service.pending() == 0)


@pytest.mark.long
def test_run_once_acknowledges_at_once(service, long_delay):
    worker = service.worker()
    service.publish(1)
    eventually(worker.run_once)
    assert service.pending() == 0


@pytest.mark.long
def test_no_more_than_the_batch_size_waits(service, long_delay):
    with service.running(batch_size=2):
        service.apply(1, 2)
        eventually(lambda: service.pending() == 0)


@pytest.mark.long
def test_key_order_acknowledges_at_once(service, long_delay):
    with service.running(order=Order.KEY):
        service.apply(1)
        eventually(lambda: service.pending() == 0)


@pytest.mark.long
@pytest.mark.parametrize("cause", ["failure", "large event", "backlog"])
def test_other_work_ends_the_delay(service, long_delay, cause):
    with service.running():
        service.apply(1)
        if cause == "failure":
            service.then = lambda event: 1 / 0
            service.publish(2)
        elif cause == "large event":
            service.publish("x" * 100_000)
        else:
            with service.redis.pipeline() as transaction:
                for number in range(200):
                    transaction.xadd(service.stream, delivery("note", number).fields)
                transaction.execute()
        first_id = service.redis.xrange(service.stream, count=1)[0][0]
        eventually(lambda: service.redis.xpending(service.stream, "bank")["min"] != first_id)


@pytest.mark.long
def test_delayed_delivery_keeps_its_claim_during_a_slow_handler(service, monkeypatch):
    monkeypatch.setattr("consumer.worker.acknowledgement_delay.AcknowledgementDelay.seconds_for", lambda *_: 600)
    released = threading.Event()
    service.then = lambda event: event.payload == 2 and released.wait(60)

    def first_entry():
        return service.redis.xpending_range(service.stream, "bank", "-", "+", 1)[0]

    with service.running(claim_seconds=3), ExitStack() as stack:
        stack.callback(released.set)
        service.apply(1)
        service.publish(2)
        eventually(lambda: 2 in service.calls)
        entry = first_entry()
        service.redis.xclaim(service.stream, "bank", entry["consumer"], 0, [entry["message_id"]], idle=10**9)
        eventually(lambda: first_entry()["time_since_delivered"] < 10**9)


@pytest.mark.long
def test_abandoning_releases_the_delayed_deliveries(service, long_delay):
    released = threading.Event()
    service.then = lambda event: event.payload == 2 and released.wait(60)
    with service.running() as worker, ExitStack() as stack:
        stack.callback(released.set)
        service.apply(1)
        service.publish(2)
        eventually(lambda: 2 in service.calls)
        worker.stop()
        worker.abandon()
        claimable = service.redis.xpending_range(service.stream, "bank", "-", "+", 9, idle=3_600_000)
        assert len(claimable) == 2


@pytest.mark.core
@pytest.mark.parametrize("concurrency", [1, 4])
def test_commits_in_another_database_run_again_before_they_are_acknowledged(
    service, long_delay, own_postgres, caplog, concurrency
):
    address = urlsplit(service.bank.url)
    other_server = own_postgres()
    with psycopg.connect(other_server.url, autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{address.path[1:]}"')
    copy_url = other_server.url.rpartition("/")[0] + address.path
    schema.upgrade(copy_url, "consumer")
    with Proxy(address.port) as proxy:
        proxied = service.bank.url.replace(f":{address.port}", f":{proxy.port}")
        application = Application(service.bank, "psycopg", proxied)
        with Bank(copy_url) as copy, service.running(application, concurrency=concurrency) as worker:
            proxy.redirect(other_server.port)
            service.apply(1, 2, bank=copy)
            end_delay(worker, finished=2)
            eventually(lambda: "commit_lost" in actions(caplog) or not service.pending())
            assert (service.pending(), service.bank.notes) == (2, [])
            proxy.redirect(address.port)
            eventually(lambda: service.pending() == 0)
    assert sorted(service.bank.notes) == ["1", "2"]


@pytest.mark.core
def test_lost_commits_run_again_and_kept_ones_do_not(service, long_delay, caplog):
    with service.running() as worker:
        service.apply(1, 2, 3)
        service.bank.connection.execute("""
            DELETE FROM notes WHERE body <> '1';
            DELETE FROM processed_messages WHERE processed_at > (SELECT min(processed_at) FROM processed_messages)
        """)
        end_delay(worker, finished=3)
        eventually(lambda: service.pending() == 0)
        eventually(lambda: "consumer_goes_on" in actions(caplog))  # a worker that is stopping does not log it
    assert (service.calls, service.bank.notes) == ([1, 2, 3, 2, 3], ["1", "2", "3"])
    assert actions(caplog) == {"commit_lost", "consumer_waits", "consumer_goes_on"}
    assert [each.action for each in caplog.records if each.levelname == "WARNING"].count("commit_lost") == 2


def test_interruption_lasts_one_minute():
    loop_clock.stop()
    settings = ConsumerSettings(database_url="postgresql://unused/db", redis_url="redis://unused")
    delay = AcknowledgementDelay(Consumer("bank", topics=["bank"]), settings)
    delay.interrupt()
    loop_clock.advance(60)
    assert not delay.is_active, "the end of an interruption must not activate the delay"

    delay.activate()
    for _ in range(2):
        delay.interrupt()
        loop_clock.advance(59)
        assert not delay.is_active
        loop_clock.advance(1)
        assert delay.is_active


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_delay_returns_with_its_barrier_after_an_interruption(service, long_delay, concurrency):
    def lose_delayed_commit(payload):
        service.apply(payload)
        service.bank.connection.execute("""
            DELETE FROM notes WHERE body = (SELECT max(body) FROM notes);
            DELETE FROM processed_messages WHERE processed_at = (SELECT max(processed_at) FROM processed_messages)
        """)
        assert service.pending() == 1
        end_delay(worker, finished=1)
        eventually(lambda: service.pending() == 0)

    with service.running(concurrency=concurrency) as worker:
        lose_delayed_commit(1)
        service.apply(2)
        eventually(lambda: service.pending() == 0)
        worker._acknowledgement_delay._start.due_at -= 60
        lose_delayed_commit(3)
    assert service.calls == [1, 1, 2, 3, 3]
    assert service.bank.notes == ["1", "2", "3"]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("delay_ends", ["before the repair", "after the repair"])
def test_redis_data_loss_during_the_delay_loses_and_repeats_nothing(
    service, long_delay, monkeypatch, redis_url, prefix, delay_ends, concurrency
):
    causes = record_gaps(monkeypatch)
    with RelayHarness(service.bank.url, redis_url, prefix) as outbox:
        relay = outbox.relay(check_seconds=0.001)

        def apply(payload):
            def is_applied():
                relay.run_once()
                return str(payload) in service.bank.notes

            outbox.write(topic="bank", type="note", payload=payload)
            eventually(is_applied)

        def has_closed_its_gap(worker):
            worker._deliveries._acknowledgement.trigger()  # the comparison with the outbox waits for acknowledgements
            relay.run_once()
            return causes and not service.bank.rows("SELECT FROM consumer_gaps")

        with service.running(concurrency=concurrency) as worker:
            apply(1)
            apply(2)
            eventually(lambda: len(worker._deliveries.of(FINISHED)) == 2)
            assert service.pending() == 2
            service.redis.delete(*service.redis.keys(f"{prefix}*"))
            if delay_ends == "before the repair":
                worker._deliveries._acknowledgement.trigger()
                eventually(lambda: not worker._deliveries.has(FINISHED))
            apply(3)
            eventually(lambda: has_closed_its_gap(worker), 30)
        assert outbox.ids("bank") == outbox.outbox("bank"), "the relay has published 1 and 2 again"
    assert service.calls == [1, 2, 3]
    assert service.bank.notes == ["1", "2", "3"]
    assert service.pending() == 0
    assert set(causes) == {"unverified"}, "the consumer's database was not restored"


@pytest.mark.long
def test_outage_repeats_only_the_lost_commit_and_opens_no_gap(redis_url, prefix, own_postgres, long_delay, caplog):
    server = own_postgres()
    schema.upgrade(server.url, "consumer")
    with Bank(server.url) as bank, redis.Redis.from_url(redis_url) as client:
        service = Service(bank, client, redis_url, prefix)
        with service.running() as worker:
            service.apply(1, 2)
            eventually(lambda: len(worker._deliveries.of(FINISHED)) == 2)
            bank.connection.execute("""
                DELETE FROM notes WHERE body = '2';
                DELETE FROM processed_messages WHERE processed_at > (SELECT min(processed_at) FROM processed_messages)
            """)
            server.kill()
            eventually(lambda: actions(caplog))
            server.start()
            eventually(lambda: service.pending() == 0)
    with Bank(server.url) as bank:
        assert (service.calls, bank.notes) == ([1, 2, 2], ["1", "2"])
        assert bank.rows("SELECT FROM consumer_gaps WHERE cause = 'unverified'") == []
