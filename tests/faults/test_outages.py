"""Relays and consumers while Redis restarts, hangs, loads data or drops connections."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from consumer.processing.outcomes import Outcome
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import SettingsError
from outbox.diagnostics import monitoring
from outbox.diagnostics.connections import REDIS_TIMEOUT_SECONDS, opened
from outbox.diagnostics.monitoring import status
from outbox.doctor import examine
from outbox.embedded import ValkeyServer
from outbox.errors import TransportError
from outbox.operations.replay import Selection, replay
from outbox.telemetry import StreamFailed
from tests.faults.outages import (
    CONSUMER,
    RESUMED,
    RETRYING,
    SHORT_INTERVALS,
    SHORT_TIMEOUTS,
    open_harness,
    start_logged,
    wait_until_applied,
)
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, QueueBench, RelayHarness, drain, ledger
from tests.support.waiting import eventually, fault_seconds
from tests.support.wallet import TABLES, wallet


def write_credit_and_rename(harness: RelayHarness, version: int) -> list[str]:
    (credit,) = harness.write(1, version=version, payload={"amount": "50.00"})
    (state,) = harness.write(1, version=version, type="renamed", payload={"name": f"v{version}"})
    return [credit, state]


@pytest.mark.long
@pytest.mark.parametrize("attempts", [3, 20])
def test_wrong_key_type_delays_only_its_stream_and_preserves_order(harness: RelayHarness, attempts: int) -> None:
    """Versions 2 to 5 wait for version 1. The relay never discards events; status reports the backlog and its cause."""
    harness.db.execute(TABLES)
    harness.redis.set(harness.key(), "x")
    failures: list[StreamFailed] = []
    relay = harness.relay(check_seconds=0.001, observer=lambda m: isinstance(m, StreamFailed) and failures.append(m))
    ids = write_credit_and_rename(harness, 1)
    eventually(lambda: relay.run_once() and len(failures) >= attempts)
    for version in range(2, 6):
        ids += write_credit_and_rename(harness, version)
        harness.write(1, topic="other")
        relay.run_once()
    eventually(lambda: relay.run_once() and harness.length("other") == 4, message="other streams are unaffected")
    assert {failure.code for failure in failures} == {"WRONGTYPE"}
    found = status(harness.settings())
    held = next(stream for stream in found.streams if stream.stream == TOPIC)
    assert (held.unpublished, held.published_batch, found.unsealed) == (len(ids), None, {})
    assert held.error
    assert "WRONGTYPE" in held.error
    harness.redis.delete(harness.key())
    eventually(lambda: drain(relay).behind == 0)
    assert harness.ids() == ids
    worker = Worker(
        wallet(),
        ConsumerSettings(
            database_url=harness.database_url,
            redis_url=harness.redis_url,
            key_prefix=harness.prefix,
            block_seconds=0.05,
        ),
    )
    while worker.run_once():
        pass
    worker.close()
    assert harness.db.execute("SELECT balance, version, name FROM public.accounts").fetchall() == [(250, 5, "v5")]
    assert harness.effects() == Counter(dict.fromkeys(ids[::2], 1))
    assert harness.dead() == 0


@pytest.mark.long
def test_relay_republishes_after_redis_restarts_empty(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    """Redis loses its data after about 40 of 100 events are applied. An additional manual replay is harmless."""
    server = own_valkey()
    harness = open_harness(stack, database_url, server.url)
    since = harness.one("SELECT clock_timestamp()")
    ids = harness.write(100)
    relay = harness.relay(check_seconds=0.001, trim_seconds=3600)
    drain(relay)
    worker = Worker(
        ledger,
        ConsumerSettings(
            database_url=database_url,
            redis_url=server.url,
            block_seconds=0.05,
            batch_size=10,
            claim_seconds=3600,
        ),
    )
    stack.callback(worker.close)
    outcomes: Counter[Outcome] = Counter()

    def consume(number: int) -> Counter[Outcome]:
        """Process `number` deliveries, ignoring errors about the lost connection and group."""
        outcomes.clear()

        def enough() -> bool:
            outcomes.update(worker.run_once())
            return outcomes.total() >= number

        eventually(enough, ignoring=(TransportError,))
        return outcomes

    applied = consume(40).total()  # the batch size adapts to the machine's speed
    assert outcomes == {Outcome.APPLIED: applied}
    server.kill()
    server.start()
    assert harness.length() == 0
    (stream,) = status(harness.settings()).streams
    assert (stream.published_batch, stream.unpublished, stream.entries) == (None, 100, 0)
    eventually(lambda: drain(relay) and harness.length() == 100, ignoring=(TransportError,))
    assert consume(100) == {Outcome.APPLIED: 100 - applied, Outcome.DUPLICATE: applied}
    (stream,) = status(harness.settings()).streams
    assert (stream.unpublished, stream.groups[0].undelivered, stream.groups[0].pending) == (0, 0, 0)
    with opened(harness.settings()) as (store, connection, transport):
        selection = Selection(since=since)
        assert [step.events for step in replay(store, connection, transport, harness.settings(), selection)] == [100]
    assert consume(100) == {Outcome.DUPLICATE: 100}
    assert harness.effects() == Counter(dict.fromkeys(ids, 1))
    assert harness.one("SELECT count(*) FROM public.processed_messages") == 100
    assert harness.redis.xpending(harness.key(), "ledger")["pending"] == 0
    assert harness.dead() == 0


@pytest.mark.long
@pytest.mark.timeout(280)  # shorter than the Redis timeout, which nothing may wait for
def test_unresponsive_redis_does_not_block_producers_status_or_doctor(
    stack: ExitStack,
    database_url: str,
    own_valkey: Callable[..., ValkeyServer],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Redis is suspended while one relay is publishing and another is on standby."""
    server = own_valkey()
    harness = open_harness(stack, database_url, server.url)
    harness.transport().open("ledger", [TOPIC])
    ids = harness.write(1)
    before = harness.relay(trim_seconds=0.001)
    drain(before), before.run_once()  # registers the group
    before.close()
    proxy = stack.enter_context(Proxy(port_of(server.url)))
    environment = {"REDIS_URL": through(proxy, server.url), "OUTBOX_REDIS_TIMEOUT_SECONDS": "300"}
    logs = [tmp_path / "one", tmp_path / "two"]
    relays = [start_logged(harness, log, "outbox", "relay", **environment) for log in logs]
    eventually(lambda: harness.relays_connected() == 2)
    ids += harness.write(1)
    eventually(lambda: harness.length() == 2)
    suspended = threading.Event()

    def suspend(publish_number: int) -> None:
        if publish_number == 1:
            server.pause()
            suspended.set()

    proxy.cut_at(b"suspends Redis", suspend)
    ids += harness.write(1, payload="suspends Redis")
    assert suspended.wait(60)
    for _ in range(5):
        ids += harness.write(1)
    open_transactions = (
        "SELECT count(xact_start) FROM pg_stat_activity "
        "WHERE datname = current_database() AND application_name = 'outbox relay'"
    )
    eventually(lambda: harness.one(open_transactions) == 0, message="no relay waits for Redis in a transaction")
    with monkeypatch.context() as patch:
        patch.setattr("outbox.diagnostics.monitoring.REDIS_TIMEOUT_SECONDS", REDIS_TIMEOUT_SECONDS)
        report = status(harness.settings(redis_timeout_seconds=300))
    (stream,) = report.streams
    assert "Timeout" in (report.redis_error or "")
    assert stream.error == report.redis_error
    (group,) = stream.groups
    backlog = group.unacknowledged + sum(count for count, _ in report.unsealed.values())
    assert (group.name, backlog) == ("ledger", len(ids))
    findings = examine(harness.settings(redis_timeout_seconds=0.5))
    assert {(f.code, f.level) for f in findings if f.level == "error"} >= {("redis-unavailable", "error")}
    assert "schema-revision" in {f.code for f in findings}
    server.resume()
    eventually(lambda: monitoring.status(harness.settings()).streams[0].unpublished == 0)
    assert harness.consume() == Counter(ids)
    assert all(
        relay.poll() is None and "Traceback" not in log.read_text() for relay, log in zip(relays, logs, strict=True)
    )


@pytest.mark.long
def test_outage_causes_no_dead_letters_log_flood_or_busy_loop(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    """The outage lasts at least 30 times the maximum backoff delay."""
    seconds = fault_seconds(3, 60)
    max_backoff, copies = str(fault_seconds(0.1, 1)), round(fault_seconds(1, 4))
    server = own_valkey(settings={"appendonly": "yes", "appendfsync": "always"})
    harnesses = [open_harness(stack, database_url, server.url, kind) for kind in (RelayHarness, QueueBench)]
    commands = [("outbox", "relay"), *(harness.consumer for harness in harnesses for _ in range(copies))]
    paths = [tmp_path / str(number) for number in range(len(commands))]
    backoff = {f"{side}_BACKOFF_MAX_SECONDS": max_backoff for side in ("OUTBOX", "CONSUMER")}
    processes = [
        start_logged(harnesses[0], path, *command, **backoff) for command, path in zip(commands, paths, strict=True)
    ]
    ids = [harness.write(5) for harness in harnesses]

    def wait_for_all() -> None:
        for harness in harnesses:
            wait_until_applied(harness, [*ids[0], *ids[1]])

    eventually(lambda: all("_started" in path.read_text() for path in paths))
    wait_for_all()
    before = [len(path.read_text().splitlines()) for path in paths]
    server.stop()
    for harness, written in zip(harnesses, ids, strict=True):
        written += harness.write(100)
    eventually(lambda: all(re.search(RETRYING, path.read_text()) for path in paths))
    began, spent = time.monotonic(), [_cpu_seconds(process) for process in processes]
    time.sleep(seconds)  # the length of the outage
    spent = [_cpu_seconds(process) - initial for process, initial in zip(processes, spent, strict=True)]
    elapsed = time.monotonic() - began
    server.start()
    wait_for_all()
    assert max(spent) < elapsed / 5, "retries must not busy-loop"
    for process, path, lines in zip(processes, paths, before, strict=True):
        eventually(lambda path=path: re.search(f"(?s){RETRYING}.*{RESUMED}", path.read_text()))
        assert process.poll() is None
        assert len(path.read_text().splitlines()) - lines < 30
    assert harnesses[0].dead() == 0


def _cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    user, system = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


@pytest.mark.long
@pytest.mark.parametrize("kind", [RelayHarness, QueueBench], ids=["events", "jobs"])
def test_delivery_survives_repeated_redis_restarts(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer], kind: type[RelayHarness]
) -> None:
    """Five clean or forced restarts during 100 events, two of them in quick succession."""
    server = own_valkey(settings={"appendonly": "yes"})
    harness = open_harness(stack, database_url, server.url, kind)
    processes = [harness.start(**SHORT_INTERVALS), harness.start(*harness.consumer, **SHORT_INTERVALS)]
    ids = harness.write(1)
    wait_until_applied(harness, ids)
    interval = fault_seconds(0.005, 0.2)
    for number in range(1, 100):
        ids += harness.write(1)
        if number in (15, 35, 37, 60, 80):
            (server.kill if number % 2 else server.stop)()
            server.start()
        elif number in (30, 55, 75):  # the next restart must interrupt live connections
            wait_until_applied(harness, ids)
        time.sleep(interval)
    wait_until_applied(harness, ids)
    assert [process.poll() for process in processes] == [None, None]


@pytest.mark.long
def test_half_open_connections_are_replaced(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey()
    proxy = stack.enter_context(Proxy(port_of(server.url)))
    harness = open_harness(stack, database_url, server.url)
    address = {"REDIS_URL": through(proxy, server.url)}
    processes = [
        harness.start(**SHORT_INTERVALS | SHORT_TIMEOUTS | address),
        harness.start(*CONSUMER, **SHORT_INTERVALS | SHORT_TIMEOUTS | address),
    ]
    ids = harness.write(5)
    wait_until_applied(harness, ids)
    eventually(lambda: harness.redis.info("clients")["blocked_clients"] == 1)
    before = established(proxy.port)
    assert len(before) >= 2
    proxy.deaf = True
    time.sleep(fault_seconds(1.5, 30))  # the length of the outage
    assert proxy.forget() >= 2
    proxy.deaf = False
    ids += harness.write(5)
    wait_until_applied(harness, ids)
    # A spare connection in a pool stays open until its next use.
    eventually(lambda: len(before - established(proxy.port)) >= 2, message="both processes close their connections")
    assert [process.poll() for process in processes] == [None, None]


def established(port: int) -> set[str]:
    """Return the local addresses of established connections to `port`."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {row[1] for row in rows if row[2].endswith(f":{port:04X}") and row[3] == "01"}


@pytest.mark.long
def test_blocking_read_may_outlast_the_socket_timeout(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    with pytest.raises(SettingsError, match="CONSUMER_BLOCK_SECONDS"):
        ConsumerSettings(database_url=database_url, redis_url="redis://unused", block_seconds=0)
    server = own_valkey()
    harness = open_harness(stack, database_url, server.url)
    path, relay = tmp_path / "consumer", harness.relay()
    process = start_logged(
        harness,
        path,
        *CONSUMER,
        CONSUMER_BLOCK_SECONDS="5",
        CONSUMER_REDIS_TIMEOUT_SECONDS="4",
        CONSUMER_CHECK_SECONDS="60",
        CONSUMER_CLAIM_SECONDS="60",
    )
    eventually(lambda: "action=start_" in path.read_text())  # the startup check opens its own connections
    ids = harness.write(1)
    drain(relay)
    wait_until_applied(harness, ids)

    def connection_count() -> int:
        return int(harness.redis.info("stats")["total_connections_received"])

    eventually(lambda: harness.redis.info("clients")["blocked_clients"] == 1)
    before = connection_count()
    time.sleep(fault_seconds(5.5, 30))  # the idle time
    assert connection_count() == before
    ids += harness.write(1)
    drain(relay)
    wait_until_applied(harness, ids)
    assert process.poll() is None
    lines = [line for line in path.read_text().splitlines() if "action=start_" not in line]
    assert re.search("WARNING|ERROR", "\n".join(lines)) is None


@pytest.mark.long
def test_startup_waits_for_redis_to_finish_loading(
    stack: ExitStack, database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> None:
    server = own_valkey()
    loading = stack.enter_context(_LoadingServer())
    proxy = stack.enter_context(Proxy(loading.port))
    harness = open_harness(stack, database_url, server.url)
    address = {"REDIS_URL": through(proxy, server.url)}
    paths = [tmp_path / "relay", tmp_path / "consumer"]
    processes = [
        start_logged(harness, paths[0], "outbox", "relay", **address),
        start_logged(harness, paths[1], *CONSUMER, **address),
    ]
    ids = harness.write(5)
    eventually(lambda: all("loading" in path.read_text() for path in paths))
    proxy.redirect(port_of(server.url))
    wait_until_applied(harness, ids)
    assert [process.poll() for process in processes] == [None, None]


class _LoadingServer:
    """Replies LOADING to every command."""

    def __init__(self) -> None:
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        threading.Thread(target=self._run, daemon=True).start()

    def __enter__(self) -> _LoadingServer:
        return self

    def __exit__(self, *_: object) -> None:
        self._server.close()

    def _run(self) -> None:
        while True:
            try:
                client, _ = self._server.accept()
            except OSError:
                return
            threading.Thread(target=self._reply, args=(client,), daemon=True).start()

    def _reply(self, client: socket.socket) -> None:
        try:
            while data := client.recv(65536):
                count = max(1, len(re.findall(rb"(?:^|\r\n)\*\d+\r\n", data)))
                client.sendall(b"-LOADING server is loading the dataset in memory\r\n" * count)
        except OSError:
            pass
