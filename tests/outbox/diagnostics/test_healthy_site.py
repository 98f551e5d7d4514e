"""`outbox status --check` passes at every step of a healthy site's routine."""

from contextlib import ExitStack, closing

import psycopg
import pytest
from psycopg import sql

from consumer import Consumer, Order, RetryLater
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli.application import app as outbox_cli
from tests.outbox.relay.recovery.failover import binaries as binaries
from tests.outbox.relay.recovery.failover import failover as failover
from tests.support import cached_cli, loop_clock
from tests.support.clocks import age_redis
from tests.support.relay_harness import TOPIC, drain
from tests.support.restore import drained
from tests.support.standby import hold_back, promote
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
NIGHT_SECONDS = 12 * 3600
#: The times from which the status derives the age of events, progress and failures.
_TIMES = """
    SELECT table_name, column_name FROM information_schema.columns
    WHERE table_schema = 'public' AND data_type = 'timestamp with time zone'
        AND table_name IN ('outbox_group', 'outbox_stream', 'message_failures', 'consumer_positions')
"""


class Site:
    """An outbox, and a consumer that always has an event which it has postponed for days."""

    def __init__(self, stack, outbox, consumer_url):
        self._stack = stack
        self.outbox = outbox
        self.consumer_url = consumer_url
        self.applied = set()
        self.relay = outbox.relay()
        self.worker = self.start_worker()
        outbox.write(type="reminded")
        self.deliver(outbox.write())

    def start_worker(self, types=("credited",)):
        def postpone(event, session):
            raise RetryLater(4 * NIGHT_SECONDS)

        consumer = Consumer("wallet", topics=[TOPIC])
        consumer.on("reminded", order=Order.ANY)(postpone)
        for type in types:
            consumer.on(type, order=Order.ANY)(lambda event, session: self.applied.add(str(event.id)))
        urls = {"database_url": self.consumer_url, "redis_url": self.outbox.redis_url, "key_prefix": self.outbox.prefix}
        worker = self._stack.enter_context(closing(Worker(consumer, ConsumerSettings(**urls, block_seconds=0.01))))
        worker.run_once()
        return worker

    def check(self):
        outbox = self.outbox
        environment = {"DATABASE_URL": outbox.database_url, "REDIS_URL": outbox.redis_url}
        environment["OUTBOX_KEY_PREFIX"] = outbox.prefix
        result = cached_cli.invoke(outbox_cli, ["status", "--check"], env=environment)
        assert result.exit_code == 0, result.output

    def deliver(self, ids):
        """Publish and apply the events, with a check before and after each step."""
        self.check()
        drained(self.relay)

        def is_applied():
            self.check()
            loop_clock.advance(1)
            self.worker.run_once()
            return self.applied.issuperset(ids)

        eventually(is_applied)
        self.check()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture(params=["shared database", "own database"])
def site(request, stack, harness):
    url = harness.database_url
    if request.param == "own database":
        url = request.getfixturevalue("consumer_database_url")
    return Site(stack, harness, url)


def test_deployment_that_stops_everything(site):
    site.relay.close()
    site.worker.close()
    eventually(lambda: not site.outbox.relays_connected())
    site.check()
    ids = site.outbox.write(3)
    site.check()
    site.relay = site.outbox.relay()
    drain(site.relay)
    site.check()
    site.worker = site.start_worker()
    site.deliver(ids)


def test_rolling_deployment_of_a_new_event_type(site, stack):
    ids = site.outbox.write(3, type="debited")
    drain(site.relay)
    site.worker.run_once()
    database = stack.enter_context(psycopg.connect(site.consumer_url, autocommit=True))
    parked = "UPDATE message_failures SET first_failed_at = now() - interval '5 min' WHERE reason = 'no_handler'"
    assert database.execute(parked).rowcount == 3
    loop_clock.advance(30)
    site.worker.run_once()
    site.check()
    old = site.worker
    site.worker = site.start_worker(["credited", "debited"])
    site.check()
    old.close()
    site.deliver(ids)


def test_night_without_events(site, stack):
    outbox = site.outbox
    for url in {outbox.database_url, site.consumer_url}:
        database = stack.enter_context(psycopg.connect(url, autocommit=True))
        for table, column in database.execute(_TIMES).fetchall():
            statement = sql.SQL("UPDATE {0} SET {1} = {1} - make_interval(secs => %s)")
            database.execute(statement.format(sql.Identifier(table), sql.Identifier(column)), [NIGHT_SECONDS])
    age_redis(outbox.redis, NIGHT_SECONDS)
    loop_clock.advance(NIGHT_SECONDS)
    site.worker.run_once()
    site.deliver([])
    site.deliver(outbox.write())


def test_failover_that_loses_nothing(failover, stack):
    site = Site(stack, failover.old, failover.consumer.database_url)
    standby = failover.standby()
    ids = site.outbox.write(3)
    hold_back(failover.primary, standby)
    site.relay.close()
    failover.primary.kill()
    promote(standby)
    site.outbox = failover.harness(standby.url)
    ids += site.outbox.write(3)
    site.relay = site.outbox.relay()
    site.deliver(ids)
