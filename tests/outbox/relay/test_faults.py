"""Relays that are killed, paused, run concurrently or lose replies."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from outbox import record
from outbox.embedded import ValkeyServer
from outbox.errors import TransportUnavailable
from outbox.transport import StreamTransport
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        created.make_tables()
        yield created


@pytest.mark.long
def test_paused_relays_preserve_order(harness: RelayHarness) -> None:
    """Each pause lasts twenty transactions. The next test pauses with a batch in flight."""
    relays = [harness.start(OUTBOX_BATCH_ROWS="5") for _ in range(3)]
    eventually(lambda: harness.relays_connected() == 3)
    for version in range(1, 101):
        with harness.db.transaction():
            for kind in ("credited", "limited"):
                record(harness.db, harness.event(type=kind, version=version))
        if version in (30, 60):
            wanted = min(harness.length() + 1, 2 * version)
            eventually(lambda wanted=wanted: harness.length() >= wanted)
            relays[version // 30 - 1].send_signal(signal.SIGSTOP)  # active or standing by
        if version in (50, 80):
            relays[0 if version == 50 else 1].send_signal(signal.SIGCONT)
    eventually(lambda: harness.length() == 200)
    for process in relays:
        process.send_signal(signal.SIGCONT)
    assert sum(harness.consume().values()) == 100
    assert harness.violations() == {}
    assert all(process.poll() is None for process in relays)


class BlockingTransport(StreamTransport):
    """Blocks the first publish until `go` is set."""

    def __init__(self, client: Any, prefix: str) -> None:
        super().__init__(client, prefix)
        self.holding, self.go = threading.Event(), threading.Event()

    def publish(self, parts: Sequence[Any]) -> Any:
        if not self.holding.is_set():
            self.holding.set()
            assert self.go.wait(60)
        return super().publish(parts)


@pytest.mark.core
@pytest.mark.long
def test_a_relay_paused_between_seal_and_publish_preserves_order(harness: RelayHarness) -> None:
    """Another relay publishes the batch, and the late publish adds no duplicates."""

    def record_versions(first: int, last: int) -> None:
        for version in range(first, last + 1):
            with harness.db.transaction():
                for kind in ("credited", "limited"):
                    record(harness.db, harness.event(type=kind, version=version))

    other = harness.relay(batch_rows=5)
    for first in (1, 51):
        held = BlockingTransport(harness.redis, harness.prefix)
        paused = harness.relay(transport=held, batch_rows=5)
        record_versions(first, first + 24)
        with ThreadPoolExecutor(1) as pool:
            draining = pool.submit(eventually, lambda: drain(paused) and held.holding.is_set())  # noqa: B023
            try:
                assert held.holding.wait(60)
                eventually(lambda: drain(other) and harness.ids() == harness.outbox())  # may stand by once
                record_versions(first + 25, first + 49)
                eventually(lambda: drain(other) and harness.ids() == harness.outbox())
            finally:
                held.go.set()
            draining.result(60)
        drain(paused)
        assert harness.ids() == harness.outbox()
    assert sum(harness.consume().values()) == 100
    assert harness.violations() == {}
    assert harness.dead() == 0


@pytest.mark.core
def test_crash_after_publishing_adds_no_duplicates(harness: RelayHarness) -> None:
    for _ in range(3):
        harness.write()
        dying = harness.start("tests.support.relay_harness")
        assert dying.wait(60) == 9
    drain(harness.relay())
    assert harness.ids() == harness.outbox()  # the marker prevents duplicates
    assert harness.consume() == Counter(dict.fromkeys(harness.outbox(), 1))


@pytest.mark.long
def test_relays_killed_at_random_publish_each_event_once(harness: RelayHarness) -> None:
    rnd = random.Random(9)
    recorded = interrupted = 0
    while interrupted < 4:  # on a busy machine, a relay may finish before it is killed
        wanted = harness.length() + rnd.randrange(1, 100)
        harness.fill(300)
        recorded += 300
        process = harness.start(OUTBOX_BATCH_ROWS="3")
        eventually(lambda wanted=wanted: harness.length() >= wanted)
        process.kill()
        process.wait()
        interrupted += harness.length() < recorded
    drain(harness.relay())
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_four_relays_publish_nothing_twice(harness: RelayHarness) -> None:
    relays = [harness.start(OUTBOX_BATCH_ROWS="10") for _ in range(4)]
    eventually(lambda: harness.relays_connected() == 4)
    for number in range(20):
        harness.write(20, key=f"k{number % 3}")
    eventually(lambda: harness.length() >= 400)
    sealed = harness.one("SELECT max(seq) FROM public.outbox_batch")
    eventually(lambda: harness.transport().markers([TOPIC])[TOPIC].seq == sealed)  # type: ignore[union-attr]
    assert harness.length() == 400
    assert harness.ids() == harness.outbox()
    assert harness.consume() == Counter(dict.fromkeys(harness.outbox(), 1))
    assert all(process.poll() is None for process in relays)


@pytest.mark.parametrize("retries", [0, 3], ids=["our client", "a client that retries"])
@pytest.mark.long
def test_lost_replies_cause_no_duplicates(
    database_url: str, own_valkey: Callable[..., ValkeyServer], retries: int
) -> None:
    """Every tenth publish loses its reply. The default client rereads the marker; a retrying client resends."""
    server = own_valkey()
    with RelayHarness(database_url, server.url) as harness, Proxy(port_of(server.url)) as proxy:
        address = through(proxy, server.url)
        if retries:
            network_errors = [redis.ConnectionError, redis.TimeoutError]
            client = redis.Redis.from_url(
                address, socket_timeout=30, retry=Retry(NoBackoff(), retries), retry_on_error=network_errors
            )
            transport = StreamTransport(client)
        else:
            transport = harness.transport(address)
        relay = harness.relay(transport=transport, batch_rows=2, check_seconds=60)
        harness.write(200)
        # Only publish commands contain the event type.
        proxy.cut_at(b"credited", lambda number: "after" if number % 10 == 0 else None)
        lost = 0

        def done() -> bool:
            nonlocal lost
            try:
                counts = relay.run_once()
            except TransportUnavailable:
                lost += 1
                return False
            return not counts.sealed and not counts.repaired and harness.length() >= 200

        eventually(done)
        assert proxy.cuts >= 4
        assert lost == (0 if retries else proxy.cuts)
        assert harness.ids() == harness.outbox()
        assert harness.consume() == Counter(dict.fromkeys(harness.outbox(), 1))
        assert harness.dead() == 0


@pytest.mark.long
@pytest.mark.parametrize("published", [False, True], ids=["idle", "with a publish under way"])
def test_sigterm_stops_the_relay_while_redis_hangs(
    database_url: str, own_valkey: Callable[..., ValkeyServer], published: bool
) -> None:
    """The pending request times out after OUTBOX_REDIS_TIMEOUT_SECONDS."""
    server, suspended = own_valkey(), threading.Event()

    def suspend(_: int = 0) -> None:
        server.pause()
        suspended.set()

    with RelayHarness(database_url, server.url) as harness, Proxy(server.port) as proxy:
        try:
            process = harness.start(REDIS_URL=through(proxy, server.url), OUTBOX_REDIS_TIMEOUT_SECONDS="2")
            ids = harness.write(3)
            eventually(lambda: set(ids) <= set(harness.ids()))
            if published:  # suspended any earlier, Redis could block a periodic check and no publish would begin
                proxy.cut_at(b"suspends Redis", suspend)
                harness.write(1, payload="suspends Redis")
            else:
                suspend()
            assert suspended.wait(60)
            process.terminate()
            assert process.wait(60) == 0
        finally:
            proxy.close()  # first, or a retried publish would suspend Redis again
            server.resume()


@pytest.mark.long
def test_relays_in_threads_race_for_every_batch(harness: RelayHarness) -> None:
    """Four relays poll continuously during writes, and commit order is preserved."""
    done, failures = threading.Event(), []

    def loop() -> None:
        relay = harness.relay(batch_rows=3)
        try:
            while not done.is_set():
                relay.run_once()
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=loop) for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        with psycopg.connect(harness.database_url) as connection:
            for _ in range(100):
                harness.write(4, connection)
                connection.commit()
                time.sleep(0)  # yields to the relay threads
        eventually(lambda: harness.length() >= 400)
    finally:
        done.set()
        for thread in threads:
            thread.join()
    assert not failures
    drain(harness.relay())
    assert harness.ids() == harness.outbox()
