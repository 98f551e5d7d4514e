"""Graceful shutdown: running deliveries finish, and the rest are released."""

from __future__ import annotations

import random
import signal
import threading
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest

from consumer import Consumer, Order, Retry
from consumer.runtime.shutdown import EXIT_CODE, draining
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import TransportUnavailable
from outbox.transport import Delivery
from tests.support.consumer_harness import (
    TOPIC,
    ConsumerHarness,
    Process,
    QueueHarness,
    both,
    fields,
    hold_several_jobs,
    start_counts,
)
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually, fault_seconds
from tests.support.wallet import Database, entry, wallet


def request_stop(site: ConsumerHarness, process: Process) -> None:
    """Send SIGTERM to a worker whose handler is blocked, and wait until the worker has noticed it.

    A stopping worker lowers the counts of its deliveries. Another worker's claim can only restore an unstarted one's.
    """
    counted = sum(site.delivered())
    process.send_signal(signal.SIGTERM)
    eventually(lambda: sum(site.delivered()) < counted)


@pytest.mark.long
@both
def test_shutdown_releases_unstarted_deliveries(site: ConsumerHarness) -> None:
    """Other workers receive the deliveries before the claims expire. Only fast jobs are fetched together."""
    gate, other_gate = site.folder / "first", site.folder / "second"
    first = site.consumer(CONSUMER_CLAIM_SECONDS="3600", CONSUMER_PROCESS_NAME="first", GATE=str(gate))
    if isinstance(site, QueueHarness):
        hold_several_jobs(site, "first", gate, 16)
    else:
        site.add(16)
        eventually(lambda: site.owners() == {b"first": 16} and start_counts(site))
    before = site.state()[0]
    other = site.consumer(CONSUMER_CLAIM_SECONDS="3600", GATE=str(other_gate))
    site.ready(2)
    request_stop(site, first)
    gate.touch()
    assert first.wait(60) == 0
    assert site.state() == (before + 1,) * 4
    other_gate.touch()
    site.settled(before + 16)
    assert set(start_counts(site).values()) == {1}
    other.terminate()
    assert other.wait(60) == 0


@pytest.mark.extended
def test_shutdown_with_a_backlog_starts_no_delivery_twice(site: ConsumerHarness) -> None:
    settings = {"CONSUMER_CLAIM_SECONDS": "3600", "CONSUMER_BATCH_SIZE": "50", "CONSUMER_CHECK_SECONDS": "1"}
    gate = site.folder / "gate"  # blocks the second consumer, so that all effects are the first one's
    site.add(50)
    first = site.consumer(PACE="0.5", **settings)
    eventually(lambda: start_counts(site).total() >= 3)
    site.consumer(GATE=str(gate), **settings)
    eventually(lambda: len(site.owners()) == 2)
    first.send_signal(signal.SIGTERM)
    started_at_signal = start_counts(site).total()
    assert first.wait(60) == 0
    assert 3 <= site.state()[0] <= started_at_signal + 1  # a transaction begins before its handler starts
    gate.touch()
    site.settled(50)
    assert set(start_counts(site).values()) == {1}


@pytest.mark.long
@both
def test_released_deliveries_are_not_counted(site: ConsumerHarness) -> None:
    """This holds for repeated releases, and for a delivery whose handler had started."""
    site.add(16)
    gate = site.folder / "gate"
    for number in (1, 2):
        process = site.consumer(CONSUMER_CLAIM_SECONDS="3600", CONSUMER_DRAIN_SECONDS="0", GATE=str(gate))
        eventually(lambda: sum(start_counts(site).values()) == number)  # noqa: B023
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == EXIT_CODE
        assert site.delivered() == [0] * 16
    gate.touch()
    site.consumer(CONSUMER_CLAIM_SECONDS="3600")
    site.settled(16)


@pytest.mark.long
def test_deliveries_outside_the_running_group_are_released_immediately(database_url: str) -> None:
    """The release waits for neither the running handler nor the drain timeout."""
    transport, busy, gate = MemoryTransport(), threading.Event(), threading.Event()
    consumer = Consumer("ledger", topics=["a", "b"])

    @consumer.on("credited", order=Order.ANY, raw=True)
    def wait(_event: Any, _connection: Any) -> None:
        busy.set()
        assert gate.wait(60)

    for stream in "aabb":
        transport.add(stream, fields(0))
    settings = ConsumerSettings(database_url=database_url, redis_url="redis://unused", batch_size=2)
    worker = Worker(consumer, settings, transport=transport)
    with draining(worker, 3600) as stop:
        thread = threading.Thread(target=worker.run)
        thread.start()
        assert busy.wait(60)
        stop()
        (first, second) = eventually(lambda: transport.claim("ledger", "other", "b", 3600, 2).deliveries)
        assert first.count == second.count == 1
        assert transport.claim("ledger", "other", "a", 3600, 2).deliveries == []
        gate.set()
        thread.join(30)
    assert [d.count for d in transport.claim("ledger", "other", "a", 3600, 2).deliveries] == [1]
    assert (transport.pending("ledger", "a"), transport.pending("ledger", "b")) == (1, 2)


@pytest.mark.long
@both
def test_shutdown_finishes_and_acknowledges_running_deliveries(site: ConsumerHarness) -> None:
    site.add(1)
    gate = site.folder / "gate"
    process = site.consumer(GATE=str(gate))
    eventually(lambda: site.starts.read_text())
    request_stop(site, process)
    site.add(1)  # arrives after the signal
    gate.touch()
    assert process.wait(60) == 0
    assert site.state() == (1, 1, 1, 1)
    assert (site.pending(), site.unread()) == (0, 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "where"),
    [("stream", "in Python"), ("stream", "in PostgreSQL"), ("queue", "in Python")],
    indirect=["site"],
)
def test_drain_timeout_rolls_back_and_releases_deliveries(site: ConsumerHarness, where: str) -> None:
    """A running statement is cancelled too, because its locks would block other workers."""
    site.add(2)
    gate = site.folder / "gate"
    busy = {"SLEEP": "600"} if where == "in PostgreSQL" else {"GATE": str(gate)}
    process = site.consumer(CONSUMER_DRAIN_SECONDS="0.3", CONSUMER_CLAIM_SECONDS="3600", **busy)
    eventually(lambda: site.starts.read_text())
    if where == "in PostgreSQL":
        eventually(lambda: sleeping(site))
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == EXIT_CODE
    eventually(lambda: not sleeping(site))
    assert site.state() == (0, 0, 0, 0)
    assert site.delivered() == [0, 0]
    assert "CONSUMER_DRAIN_SECONDS" in site.output()
    assert (site.waiting(), site.dead()) == (0, 0)
    assert "action=handler_failed" not in site.output()
    gate.touch()
    site.consumer(CONSUMER_CLAIM_SECONDS="3600")
    site.settled(2)


def sleeping(site: ConsumerHarness) -> bool:
    """Return whether a handler's pg_sleep is running."""
    query = """
        SELECT FROM pg_stat_activity
        WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active' AND datname = current_database()
    """
    return bool(site.polling.rows(query))


@pytest.mark.long
def test_shutdown_preserves_scheduled_retries(database_url: str) -> None:
    """The interrupted retry is released uncounted, although the open transaction had locked its row."""
    transport, busy, gate = MemoryTransport(), threading.Event(), threading.Event()
    consumer = Consumer("ledger", topics=["a"], retry=Retry(first_seconds=0.01))
    tries = count(1)

    @consumer.on("credited", order=Order.ANY, raw=True)
    def wait(_event: Any, connection: Any) -> None:
        if next(tries) == 1:
            raise RuntimeError("fails at first")
        busy.set()
        assert gate.wait(60)
        connection.execute("SELECT 1")

    transport.add("a", fields(0))
    worker = Worker(
        consumer, ConsumerSettings(database_url=database_url, redis_url="redis://unused"), transport=transport
    )
    thread = threading.Thread(target=worker.run)
    thread.start()
    assert busy.wait(60)
    worker.stop()
    worker.abandon()
    gate.set()
    thread.join(30)
    with psycopg.connect(database_url) as connection:
        rows = connection.execute("SELECT attempts, tries, starts, lease FROM public.message_failures").fetchall()
        outcomes = connection.execute("SELECT outcome FROM public.processed_messages").fetchall()
    assert (rows, outcomes) == ([(1, 1, 0, None)], [("waiting",)])
    assert transport.pending("ledger", "a") == 0


@both
@pytest.mark.long
@pytest.mark.parametrize("startup_checks", [True], ids=["startup checks"])
def test_sigterm_stops_an_idle_consumer(site: ConsumerHarness) -> None:
    process = site.consumer(CONSUMER_BLOCK_SECONDS="30", CONSUMER_CHECK_SECONDS="60", CONSUMER_CLAIM_SECONDS="3600")
    site.add(1)
    site.settled(1)
    process.terminate()
    assert process.wait(60) == 0
    assert "action=consumer_stopped" in site.output()


def test_reads_request_at_most_one_second_of_blocking(start: Callable[..., Worker]) -> None:
    """An idle worker notices a stop request only between reads."""
    timeouts: list[float] = []

    class RecordingTransport(MemoryTransport):
        def read(self, group: str, consumer: str, streams: Any, count: int, block_seconds: float) -> list[Delivery]:
            timeouts.append(block_seconds)
            return []

    consumer = Consumer("ledger", topics=[TOPIC])
    worker = start(consumer, RecordingTransport(), block_seconds=30, check_seconds=60, claim_seconds=3600)
    eventually(lambda: worker.run_once() == {} and max(timeouts, default=0) >= 1)
    assert max(timeouts) == 1


@pytest.mark.long
@pytest.mark.parametrize("failing", ["read", "ack"])
def test_close_sends_no_requests_after_a_redis_timeout(
    failing: str, database: Database, start: Callable[..., Worker]
) -> None:
    """Each request would delay shutdown by another timeout."""
    transport = Mock(wraps=MemoryTransport())
    transport.add(TOPIC, entry())
    getattr(transport, failing).side_effect = TransportUnavailable("timed out", "TimeoutError")
    worker = start(wallet(), transport, claim_seconds=3600)
    with pytest.raises(TransportUnavailable):
        worker.run_once()
    transport.reset_mock()
    worker.stop()
    worker.close()
    assert [name for name, _, _ in transport.method_calls] == ["close"]


@pytest.mark.long
@both
def test_sigterm_during_a_delivery_loses_no_event(site: ConsumerHarness) -> None:
    """The signal arrives just before or after the event. The next worker need not wait for a claim to expire."""
    tries, rng = round(fault_seconds(3, 200)), random.Random(88)
    for number in range(1, tries + 1):
        process = site.consumer(CONSUMER_BLOCK_SECONDS="30", CONSUMER_CLAIM_SECONDS="3600")
        site.ready(number)
        eventually(lambda: site.blocked() == 1)
        steps = [lambda: site.add(1), lambda: process.send_signal(signal.SIGTERM)]  # noqa: B023
        rng.shuffle(steps)
        steps[0]()
        time.sleep(rng.choice([0, 0.001, 0.003, 0.006]))
        steps[1]()
        assert process.wait(60) == 0
        assert site.state()[0] + site.unread() + site.pending() == number
    site.consumer(CONSUMER_CLAIM_SECONDS="3600")
    site.settled(tries)
    assert set(start_counts(site).values()) == {1}


@pytest.mark.extended
def test_stop_request_during_a_delivery_loses_no_event(site: ConsumerHarness) -> None:
    """The next worker need not wait for a claim to expire."""
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited", order=Order.ANY, raw=True)
    def apply(event: Any, connection: Any) -> None:
        connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
        connection.execute("UPDATE public.accounts SET balance = balance + 1 WHERE id = 'A'")

    settings = ConsumerSettings(
        database_url=site.database_url, redis_url=site.redis_url, claim_seconds=3600, block_seconds=0.1
    )
    tries, rng = round(fault_seconds(6, 200)), random.Random(88)
    for number in range(1, tries + 1):
        worker = Worker(consumer, settings)
        thread = threading.Thread(target=worker.run)
        thread.start()
        eventually(lambda: site.redis.info("clients")["blocked_clients"] == 1)
        site.add(1)
        time.sleep(rng.choice([0, 0.001, 0.003, 0.006]))
        worker.stop()
        thread.join(60)
        assert not thread.is_alive()
        assert site.state()[0] + site.unread() + site.pending() == number
    site.consumer(CONSUMER_CLAIM_SECONDS="3600")
    site.settled(tries)


@pytest.mark.long
@both
def test_second_signal_exits_immediately(site: ConsumerHarness) -> None:
    """Nothing unfinished is acknowledged."""
    site.add(1)
    gate = site.folder / "gate"
    process = site.consumer(GATE=str(gate))
    eventually(lambda: site.starts.read_text())
    process.send_signal(signal.SIGINT)
    eventually(lambda: handler_removed(process.pid, signal.SIGINT))
    process.send_signal(signal.SIGINT)
    assert process.wait(60) == -signal.SIGINT
    assert (site.pending(), site.state()) == (1, (0, 0, 0, 0))
    gate.touch()
    site.consumer()
    site.settled(1)


def handler_removed(pid: int, number: int) -> bool:
    """Return whether the process no longer handles the signal."""
    (caught,) = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("SigCgt")]
    return not int(caught.split()[1], 16) >> (number - 1) & 1
