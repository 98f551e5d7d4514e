"""The round trips and commands that a running relay needs for a lone event, a backlog and periodic work.

The clock stands still, so no periodic check becomes due by itself and only a notification ends a sleep. The counts
therefore do not depend on the speed of the machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import psycopg
import pytest

from outbox.embedded import ValkeyServer
from outbox.relay.sleep import Pause
from outbox.transport.redis.servers import Server
from tests.support import loop_clock
from tests.support.relay_harness import RelayHarness

BATCH_ROWS = 100
#: The commands with which the publish script checks and advances the marker, once per batch.
PER_BATCH = ("evalsha", "xinfo|stream", "hmget", "hset")


class CountedRelay:
    """A relay that reports the round trips of each iteration, together with those of the pause before it."""

    def __init__(self, harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
        self.harness = harness
        self.relay = harness.relay(batch_rows=BATCH_ROWS)
        self._iterations: SimpleQueue[Counter[str]] = SimpleQueue()
        round_trips: list[str] = []
        wait = psycopg.Connection.wait
        run = Server.run
        sleep = self.relay._sleep

        def count_sql(connection: psycopg.Connection[Any], *arguments: Any, **options: Any) -> Any:
            if connection is not harness.db:
                round_trips.append("SQL round trips")
            return wait(connection, *arguments, **options)

        def count_redis(*arguments: Any) -> Any:
            round_trips.append("Redis round trips")
            return run(*arguments)

        def report_and_sleep(pause: Pause) -> None:
            self._iterations.put(Counter(round_trips))
            round_trips.clear()
            sleep(pause)

        monkeypatch.setattr(psycopg.Connection, "wait", count_sql)
        monkeypatch.setattr(Server, "run", count_redis)
        monkeypatch.setattr(self.relay, "_sleep", report_and_sleep)

    def next_iteration(self) -> Counter[str]:
        return self._iterations.get(timeout=60)

    def cost_of(self, events: int) -> dict[str, int]:
        """Commit the events, and return the round trips and the Redis commands up to the relay's next pause."""
        self.harness.redis.config_resetstat()
        self.harness.fill(events)
        cost = self.next_iteration()
        for name, statistics in self.harness.redis.info("commandstats").items():
            cost[name.removeprefix("cmdstat_")] = statistics["calls"]
        del cost["config|resetstat"]
        return dict(cost)


@pytest.fixture
def counted(
    database_url: str, own_valkey: Callable[..., ValkeyServer], monkeypatch: pytest.MonkeyPatch
) -> Iterator[CountedRelay]:
    """A running relay that has published an event and holds the wake-up lock."""
    with RelayHarness(database_url, own_valkey().url) as harness, ThreadPoolExecutor(1) as pool:
        loop_clock.stop("outbox")
        monkeypatch.setattr("outbox.relay.sleep._GRACE_SECONDS", 3600)
        counted = CountedRelay(harness, monkeypatch)
        harness.write()
        result = pool.submit(counted.relay.run)
        try:
            counted.next_iteration()  # publishes the event
            counted.next_iteration()  # follows the lock
            yield counted
        finally:
            counted.relay.stop()
            result.result(60)


@pytest.mark.long
def test_lone_event_takes_one_statement_and_one_script(counted: CountedRelay) -> None:
    expected = {"SQL round trips": 1, "Redis round trips": 1, "xadd": 1} | dict.fromkeys(PER_BATCH, 1)
    for _ in range(10):
        assert counted.cost_of(1) == expected


@pytest.mark.long
def test_lease_renewal_takes_two_statements_and_two_scripts(counted: CountedRelay) -> None:
    alone = Counter(counted.cost_of(1))
    counted.relay._lease._timer.trigger()
    added = Counter(counted.cost_of(1)) - alone
    assert (added["SQL round trips"], added["Redis round trips"]) == (2, 2)


@pytest.mark.long
def test_backlog_takes_a_page_a_seal_and_one_script_per_batch(counted: CountedRelay) -> None:
    batches = 11
    events = batches * BATCH_ROWS - 1
    expected = {
        "SQL round trips": 3 + 2 * batches,  # the poll, the bounds of the window and the release of the lock come first
        "Redis round trips": 1 + batches // 2,  # after the first batch, two are sent together
        "xadd": events,
    }
    assert counted.cost_of(events) == expected | dict.fromkeys(PER_BATCH, batches)
