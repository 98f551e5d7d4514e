"""The round trips, statements and commands that a running worker needs for a lone event and for a backlog.

The clock stands still, so no periodic check becomes due. The counts therefore do not depend on the machine's speed.
"""

import sys
from collections import Counter
from contextlib import closing
from unittest import mock

import psycopg
import pytest
import redis
from psycopg.pq import Trace
from sqlalchemy import event as events

from consumer import Order
from consumer.ledger.catalog import CatalogCache
from consumer.processing.outcomes import DUPLICATE
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.scheduler import QUIET_SECONDS
from outbox.transport.redis.servers import Server
from tests.consumer.processing.application import Application
from tests.support import loop_clock
from tests.support.bank import Bank, delivery

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="psycopg traces the protocol only on Linux")

#: Shorter than the interval of any periodic check.
DELAY_SECONDS = 0.001


class CountedWorker:
    """A worker in the form that the guides teach: ``database=``, versions, and a handler with one statement."""

    def __init__(self, bank, server, log_path, monkeypatch):
        self.bank = bank
        self.redis = bank.enter_context(redis.Redis.from_url(server.url))
        self.version = 0
        self._redis_round_trips = 0
        self._log = bank.enter_context(log_path.open("w+"))
        self._traced = []
        loop_clock.stop("consumer", "outbox")
        monkeypatch.setattr("consumer.worker.acknowledgement_delay._DELAY_SECONDS", DELAY_SECONDS)
        run = Server.run

        def count_redis(*arguments):
            self._redis_round_trips += 1
            return run(*arguments)

        monkeypatch.setattr(Server, "run", count_redis)
        application = Application(bank, "psycopg")
        consumer = application.consumer()
        consumer.on("note", order=Order.LATEST)(lambda event: application.add_note(event.payload))
        own_engine = bank.engine()
        for engine in (application.engine, own_engine):
            events.listen(engine, "connect", self._trace)
        settings = ConsumerSettings(database_url=bank.url, redis_url=server.url, block_seconds=0.01)
        self.worker = bank.enter_context(closing(Worker(consumer, settings, engine=own_engine)))
        self.worker._acknowledgement_delay.activate()  # as `run` does

    def _trace(self, connection, _record):
        self._traced.append(connection.pgconn)

    def cost_of(self, count):
        """Publish events, and return what the worker sends until it has applied them, or in one iteration if none."""
        for _ in range(count):
            self.version += 1
            self.redis.xadd("{bank}", delivery("note", 1, version=self.version).fields)
        self.redis.config_resetstat()
        self._redis_round_trips = 0
        start = self._log.seek(0, 2)
        for connection in self._traced:
            connection.trace(self._log.fileno())
            connection.set_trace_flags(Trace.SUPPRESS_TIMESTAMPS)
        applied = self.worker.run_once().total()
        for _ in range(count):
            if applied < count:
                applied += self.worker.run_once().total()
        assert applied == count
        for connection in self._traced:
            connection.untrace()
        self._log.seek(start)
        self.protocol = self._log.read()
        cost = Counter()
        cost["SQL round trips"] = self.protocol.count("\tReadyForQuery")
        cost["SQL statements"] = self.protocol.count("\tCommandComplete")
        cost["Redis round trips"] = self._redis_round_trips
        for name, statistics in self.redis.info("commandstats").items():
            cost[name.removeprefix("cmdstat_")] = statistics["calls"]
        del cost["config|resetstat"]
        return dict(+cost)


@pytest.fixture
def counted(database_url, own_valkey, tmp_path, monkeypatch):
    """A worker that has passed its startup, prepared its statements and acknowledged everything."""
    with Bank(database_url) as bank:
        bank.connection.execute("DROP TABLE entries")  # its deferrable constraint would add a check to each commit
        counted = CountedWorker(bank, own_valkey(), tmp_path / "protocol", monkeypatch)
        for _ in range(6):
            counted.cost_of(1)
        counted.worker._deliveries.acknowledge()
        yield counted


@pytest.mark.long
def test_lone_event_takes_one_read_and_one_transaction(counted):
    expected = {
        "Redis round trips": 1,
        "xreadgroup": 1,
        "exists": 1,  # the list of lost events
        "hmget": 1,  # the stream's owner
        "SQL round trips": 3,  # the ledger insert, the handler's statement and the commit
        "SQL statements": 7,  # also BEGIN, a savepoint with its release, and the insert's result
    }
    for _ in range(3):
        assert counted.cost_of(1) == expected
        assert "processed_messages" not in counted.protocol  # the insert is prepared
        assert "synchronous_commit" not in counted.protocol


def rest(counted, seconds):
    """Run the idle iterations of a pause, in which each read blocks for a second."""
    for _ in range(seconds):
        loop_clock.advance(1)
        counted.cost_of(0)


@pytest.mark.long
def test_only_the_first_event_after_a_rest_takes_a_second_redis_round_trip(counted):
    usual = counted.cost_of(1)
    screened_separately = usual | {"Redis round trips": 2, "xrange": 1}
    del screened_separately["exists"]
    for seconds in (11, 35):
        rest(counted, seconds)
        cost = counted.cost_of(1)
        assert "pg_constraint" not in counted.protocol
        assert cost == screened_separately
        assert "exists" in counted.cost_of(1)


@pytest.mark.long
@pytest.mark.parametrize("can_refresh", [True, False])
def test_constraint_that_is_added_during_a_pause_is_checked(counted, monkeypatch, can_refresh):
    def refresh(cache, connection):
        if isinstance(connection, psycopg.Connection) and not can_refresh:  # the consumer's own
            denials.append(cache)
            raise psycopg.errors.InsufficientPrivilege
        original(cache, connection)

    denials = []
    original = CatalogCache.refresh
    monkeypatch.setattr(CatalogCache, "refresh", refresh)
    counted.bank.connection.execute("CREATE TABLE postings (wallet int REFERENCES wallets DEFERRABLE)")
    rest(counted, 10)
    counted.cost_of(1)
    assert ("pg_constraint" in counted.protocol) is not can_refresh
    assert "SET CONSTRAINTS" in counted.protocol
    denials.clear()
    rest(counted, 10)
    assert not denials


@pytest.mark.long
@pytest.mark.parametrize("events", [1, 5])
def test_acknowledgement_costs_the_same_for_any_number_of_lone_events(counted, events):
    for _ in range(events):
        counted.cost_of(1)
    loop_clock.advance(DELAY_SECONDS)
    cost = counted.cost_of(0)
    assert cost["SQL round trips"] == 2  # the barrier and the checkpoint
    assert cost["Redis round trips"] == 3  # the checkpoint, XACK and the next read
    assert (cost["evalsha"], cost["xack"], cost.get("eval")) == (1, 1, None)


@pytest.mark.long
def test_read_blocks_only_until_the_acknowledgement_is_due(counted):
    counted.cost_of(1)
    with mock.patch.object(counted.worker._transport, "read", return_value=[]) as read:
        counted.worker.run_once()
    *_, block_seconds = read.call_args.args
    assert block_seconds == pytest.approx(DELAY_SECONDS, rel=0.01)


@pytest.mark.long
def test_backlog_takes_two_round_trips_per_event(counted):
    small = counted.cost_of(25)
    large = counted.cost_of(45)
    assert large.pop("SQL round trips") - small.pop("SQL round trips") == 2 * 20
    assert large.pop("SQL statements") - small.pop("SQL statements") == 6 * 20
    assert large == small
    assert (large["Redis round trips"], large["xack"]) == (3, 1)


@pytest.mark.long
def test_resting_read_is_a_single_command(counted):
    loop_clock.advance(QUIET_SECONDS + 1)
    for _ in range(3):  # the periodic checks
        counted.cost_of(0)
    assert counted.cost_of(0) == {"Redis round trips": 1, "xreadgroup": 1}


@pytest.mark.long
@pytest.mark.parametrize("pause_seconds", [0, 11])
def test_read_of_a_lone_event_finds_that_it_is_listed_as_lost(counted, pause_seconds):
    rest(counted, pause_seconds)
    fields = delivery("note", "lost", version=100).fields
    receipt = counted.redis.xadd("{bank}", fields)
    published_ms = int(receipt.partition(b"-")[0])
    counted.redis.xadd("{bank}:lost", {**fields, "_receipt": receipt}, id=f"{published_ms + 1}-0")
    assert counted.worker.run_once() == {DUPLICATE: 1}
    assert counted.bank.column("SELECT reason FROM dead_letters") == ["lost"]
    assert "lost" not in counted.bank.notes


@pytest.mark.long
def test_reclaim_scan_takes_one_round_trip_for_all_streams(counted):
    counted.worker._fetcher._reclaimer._next_scan.trigger()
    cost = Counter(counted.cost_of(0)) + Counter(counted.cost_of(0))  # a scan precedes every other read
    assert cost == {"Redis round trips": 3, "xreadgroup": 2, "exists": 2, "hmget": 2, "xpending": 2}
