"""Health probes of real processes detect a stall or outage, name its cause and recover."""

from __future__ import annotations

import os
import re
import signal
import time
from functools import partial

import pytest

from outbox.embedded.system import random_free_port
from tests.support.consumer_harness import TOPIC, ConsumerHarness, Process, QueueHarness, both, site
from tests.support.probing import health, http_request, refusing_port
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

__all__ = ["site"]  # the fixture

#: A stall timeout for tests that wait for a stall. A busy machine may cause others, from which the process recovers.
SHORT_TIMEOUT = 0.5


class ProbedProcess:
    """A relay or consumer process with its health endpoint enabled."""

    def __init__(self, site: ConsumerHarness, *command: str, stall_seconds: float = 3600, **environment: str) -> None:
        self.port = random_free_port()
        name = command[0].upper()
        settings = {f"{name}_HTTP_PORT": str(self.port), f"{name}_STANDSTILL_SECONDS": str(stall_seconds)}
        self.process: Process = site.run(*command, **settings | environment)

    def wait_for(self, status: str, expected_reason: str = "") -> None:
        """Wait until the first unhealthy loop has this status and reason (or all are ok), and both probes agree."""
        codes = {"ok": (200, 200), "waits": (200, 503), "stands still": (503, 503)}[status]

        def matches() -> bool:
            (live, loops), (ready, _) = health(self.port, "/livez"), health(self.port, "/readyz")
            unhealthy = next((loop for loop in loops.values() if loop["status"] != "ok"), {"status": "ok", "why": ""})
            return (
                (live, ready) == codes
                and unhealthy["status"] == status
                and re.search(expected_reason, unhealthy["why"]) is not None
            )

        eventually(matches, message=f"{status}: {expected_reason}", ignoring=(OSError,), poll_seconds=0.05)


RELAY = ("outbox", "relay")
CONSUMER = ("consumer", "run", "shop:wallet")


@pytest.mark.long
def test_idle_processes_are_healthy(site: ConsumerHarness) -> None:
    """Includes a standby relay."""
    processes = [ProbedProcess(site, *command, stall_seconds=2) for command in (RELAY, RELAY, CONSUMER)]
    for probed in processes:
        probed.wait_for("ok")
    time.sleep(2.1)  # a loop without idle heartbeats now counts as stalled for good
    for probed in processes:
        probed.wait_for("ok")


@pytest.mark.long
def test_hung_handler_fails_readiness(site: ConsumerHarness) -> None:
    gate = site.folder / "go"
    consumer = ProbedProcess(site, *CONSUMER, stall_seconds=SHORT_TIMEOUT, GATE=str(gate))
    consumer.wait_for("ok")
    site.add(1)
    consumer.wait_for("waits", r"credited.* for \d+ s$")
    gate.touch()
    consumer.wait_for("ok")
    consumer.process.send_signal(signal.SIGSTOP)
    with pytest.raises(TimeoutError):
        http_request(consumer.port, "/livez", 0.3)
    consumer.process.send_signal(signal.SIGCONT)
    consumer.wait_for("ok")


@pytest.mark.long
@both
def test_unloadable_scripts_fail_readiness(site: ConsumerHarness) -> None:
    """Relays and queue workers both depend on Lua scripts."""
    processes = {ProbedProcess(site, *RELAY): f"{TOPIC}.*NOPERM"}
    if isinstance(site, QueueHarness):
        processes[ProbedProcess(site, *CONSUMER)] = "^Redis.*NOPERM"
    site.record(1)
    for probed in processes:
        probed.wait_for("ok")
    eventually(lambda: site.redis.dbsize() > 1)
    site.redis.execute_command("ACL", "SETUSER", "default", "-eval", "-script|load")
    site.redis.script_flush()
    site.record(1)
    for probed, expected_reason in processes.items():
        probed.wait_for("waits", expected_reason)
    site.redis.execute_command("ACL", "SETUSER", "default", "+eval", "+script|load")
    for probed in processes:
        probed.wait_for("ok")


@pytest.mark.long
def test_unresponsive_connections_are_reported(site: ConsumerHarness) -> None:
    """Redis commands time out and are retried. PostgreSQL statements have no time limit, so the loop stalls."""
    with Proxy(port_of(site.redis_url)) as redis, Proxy(port_of(site.database_url)) as postgres:
        servers = {"REDIS_URL": through(redis, site.redis_url), "DATABASE_URL": through(postgres, site.database_url)}
        limits = {"OUTBOX_REDIS_TIMEOUT_SECONDS": "0.5", "CONSUMER_REDIS_TIMEOUT_SECONDS": "0.5"}
        processes = [
            ProbedProcess(site, *command, stall_seconds=1.2, **servers, **limits) for command in (RELAY, CONSUMER)
        ]
        for probed in processes:
            probed.wait_for("ok")
        for proxy, status, expected_reason in (
            (redis, "waits", "^Redis"),
            (postgres, "stands still", "server response"),
        ):
            proxy.deaf = True
            for probed in processes:
                probed.wait_for(status, expected_reason)
            proxy.deaf = False
            proxy.cut()
            for probed in processes:
                probed.wait_for("ok")


@pytest.mark.long
def test_relay_blocked_on_a_lock_fails_liveness(site: ConsumerHarness) -> None:
    relay = ProbedProcess(site, *RELAY, stall_seconds=SHORT_TIMEOUT)
    relay.wait_for("ok")
    with site.connect() as connection:
        with connection.transaction():
            connection.execute("LOCK TABLE outbox_batch")
            site.record(1)
            relay.wait_for("stands still", "lock")
        relay.wait_for("ok")


@pytest.mark.long
def test_unavailable_database_does_not_fail_liveness(site: ConsumerHarness) -> None:
    unreachable = f"postgresql://127.0.0.1:{refusing_port()}/x"
    for probed in [ProbedProcess(site, *command, DATABASE_URL=unreachable) for command in (RELAY, CONSUMER)]:
        probed.wait_for("waits", "^PostgreSQL")
        probed.process.terminate()
        assert probed.process.wait(60) == 0


@pytest.mark.long
def test_idle_consumer_stays_unready_during_a_database_outage(site: ConsumerHarness) -> None:
    """An empty read from Redis must not be mistaken for the end of the PostgreSQL outage."""
    with Proxy(port_of(site.database_url)) as postgres:
        consumer = ProbedProcess(site, *CONSUMER, DATABASE_URL=through(postgres, site.database_url))
        site.add(1)
        site.settled(1)
        postgres.redirect(refusing_port())
        postgres.cut()
        consumer.wait_for("waits", "^PostgreSQL")
        deadline = time.monotonic() + 1.5
        while time.monotonic() < deadline:
            assert health(consumer.port, "/readyz")[0] == 503
            time.sleep(0.02)
        postgres.redirect(port_of(site.database_url))
        consumer.wait_for("ok")
    eventually(lambda: "action=consumer_goes_on" in site.output())
    assert site.output().count("action=consumer_goes_on") == 1


@pytest.mark.long
def test_endpoint_process_reports_all_workers_and_is_restarted(site: ConsumerHarness) -> None:
    gate = site.folder / "go"
    consumer = ProbedProcess(site, *CONSUMER, "--processes", "2", GATE=str(gate))
    consumer.wait_for("ok")
    assert list(health(consumer.port)[1]) == ["worker-0", "worker-1"]
    endpoint_pids = partial(re.findall, r"\[(\d+)\] .*action=monitor_started")
    os.kill(int(eventually(lambda: endpoint_pids(site.output()))[0]), signal.SIGKILL)
    eventually(lambda: len(endpoint_pids(site.output())) == 2)
    consumer.wait_for("ok")

    site.add(2)
    eventually(lambda: site.starts.read_text())
    gate.touch()
    site.settled(2)
    applied = b'outbox_consumer_deliveries_total{consumer="ledger",outcome="applied"} 2.0'
    eventually(lambda: applied in http_request(consumer.port, "/metrics")[1])
    gate.unlink()

    site.add(1)
    eventually(lambda: site.starts.read_text().count("\n") == 3)
    consumer.process.terminate()
    consumer.wait_for("waits", "shutting down")
    gate.touch()
    assert consumer.process.wait(60) == 0
    with pytest.raises(ConnectionRefusedError):
        http_request(consumer.port, "/livez")
