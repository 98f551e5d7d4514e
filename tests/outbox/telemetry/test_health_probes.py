"""Health reflects progress (case O-96): what hangs, and how, is seen from outside, named, and forgotten when it goes on."""

from __future__ import annotations

import os
import re
import signal
import time
from functools import partial

import pytest

from tests.support.consumer_harness import TOPIC, ConsumerHarness, Process, QueueHarness, both, site
from tests.support.probing import asked, free_port, health
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

__all__ = ["site"]  # the fixture

#: After so long without progress something stands still here: longer than a busy machine keeps a process waiting.
LIMIT = 2.0
#: By then it must have been said; far less than ten times the limit, and more than a busy machine keeps us waiting.
WINDOW = LIMIT + 6


class Watched:
    """A relay or a consumer that is asked how it is."""

    def __init__(self, site: ConsumerHarness, *command: str, **environment: str) -> None:
        self.port = free_port()
        name = command[0].upper()
        settings = {f"{name}_HTTP_PORT": str(self.port), f"{name}_STANDSTILL_SECONDS": str(LIMIT)}
        self.process: Process = site.run(*command, **settings | environment)

    def becomes(self, status: str, why: str = "", *, starts: bool = False) -> None:
        """Wait until its first loop that is not ok, or all, are so; the probes say what belongs to it.

        What is wrong must be said within the `WINDOW`, unless the process `starts` only now.
        """
        codes = {"ok": (200, 200), "waits": (200, 503), "stands still": (503, 503)}[status]

        def is_so() -> bool:
            (live, loops), (ready, _) = health(self.port, "/livez"), health(self.port, "/readyz")
            found = next((loop for loop in loops.values() if loop["status"] != "ok"), {"status": "ok", "why": ""})
            return (live, ready) == codes and found["status"] == status and re.search(why, found["why"]) is not None

        patience = 30 if starts or status == "ok" else WINDOW
        eventually(is_so, patience, f"{status}: {why}", ignoring=(OSError,))


RELAY = ("outbox", "relay")
CONSUMER = ("consumer", "run", "shop:wallet")


def test_o_96_idle_is_healthy(site: ConsumerHarness) -> None:
    """Also a relay that stands by, or rather has nothing to seal."""
    watched = [Watched(site, *command) for command in (RELAY, RELAY, CONSUMER)]
    for each in watched:
        each.becomes("ok")
    until = time.monotonic() + LIMIT + 1
    while time.monotonic() < until:
        assert [health(each.port, "/readyz")[0] for each in watched] == [200] * 3
        time.sleep(0.1)


def test_o_96_a_handler_that_hangs(site: ConsumerHarness) -> None:
    gate = site.folder / "go"
    consumer = Watched(site, *CONSUMER, GATE=str(gate))
    consumer.becomes("ok")
    site.add(1)
    consumer.becomes("stands still", r"^in the handler of credited for \d+ s$")
    gate.touch()
    consumer.becomes("ok")
    consumer.process.send_signal(signal.SIGSTOP)
    with pytest.raises(TimeoutError):
        asked(consumer.port, "/livez", 0.3)
    consumer.process.send_signal(signal.SIGCONT)
    consumer.becomes("ok")


@both
def test_o_96_scripts_that_are_gone_and_cannot_be_loaded(site: ConsumerHarness) -> None:
    """Every process that needs scripts says so: relays, and workers of queues."""
    watched = {Watched(site, *RELAY): f"^cannot publish to .*{TOPIC}: NOPERM$"}
    if isinstance(site, QueueHarness):
        watched[Watched(site, *CONSUMER)] = "^Redis is away or refuses: NOPERM$"
    site.record(1)
    for each in watched:
        each.becomes("ok")
    eventually(lambda: site.redis.dbsize() > 1)
    site.redis.execute_command("ACL", "SETUSER", "default", "-eval", "-script|load")
    site.redis.script_flush()
    site.record(1)
    for each, why in watched.items():
        each.becomes("waits", why)
    site.redis.execute_command("ACL", "SETUSER", "default", "+eval", "+script|load")
    for each in watched:
        each.becomes("ok")


def test_o_96_connections_that_are_dead(site: ConsumerHarness) -> None:
    """Redis' calls have a time limit of their own; what PostgreSQL may take for a statement, nobody knows."""
    with Proxy(port_of(site.redis_url)) as redis, Proxy(port_of(site.database_url)) as postgres:
        servers = {"REDIS_URL": through(redis, site.redis_url), "DATABASE_URL": through(postgres, site.database_url)}
        limits = {"OUTBOX_REDIS_TIMEOUT_SECONDS": "0.5", "CONSUMER_REDIS_TIMEOUT_SECONDS": "0.5"}
        watched = [Watched(site, *command, **servers, **limits) for command in (RELAY, CONSUMER)]
        for each in watched:
            each.becomes("ok")
        for proxy, status, why in ((redis, "waits", "^Redis is away"), (postgres, "stands still", "has not answered")):
            proxy.deaf = True
            for each in watched:
                each.becomes(status, why)
            proxy.deaf = False
            proxy.cut()
            for each in watched:
                each.becomes("ok")


def test_o_96_a_relay_at_a_lock(site: ConsumerHarness) -> None:
    relay = Watched(site, *RELAY)
    relay.becomes("ok")
    with site.connect() as connection:
        with connection.transaction():
            connection.execute("LOCK TABLE outbox_batch")
            site.record(1)
            relay.becomes("stands still", "holds a lock")
        relay.becomes("ok")


def test_servers_that_are_away_are_no_reason_to_restart(site: ConsumerHarness) -> None:
    nobody = f"postgresql://127.0.0.1:{free_port()}/x"
    for each in [Watched(site, *command, DATABASE_URL=nobody) for command in (RELAY, CONSUMER)]:
        each.becomes("waits", "^PostgreSQL is away", starts=True)
        each.process.terminate()
        assert each.process.wait(20) == 0


def test_an_outage_of_postgresql_is_one_for_a_consumer_that_has_nothing_to_do(site: ConsumerHarness) -> None:
    """Redis answers all the while: a round that finds nothing there must not seem to end it, again and again."""
    with Proxy(port_of(site.database_url)) as postgres:
        consumer = Watched(site, *CONSUMER, DATABASE_URL=through(postgres, site.database_url))
        site.add(1)
        site.settled(1)
        postgres.redirect(free_port())
        postgres.cut()
        consumer.becomes("waits", "^PostgreSQL is away")
        until = time.monotonic() + 1.5
        while time.monotonic() < until:
            assert health(consumer.port, "/readyz")[0] == 503
        postgres.redirect(port_of(site.database_url))
        consumer.becomes("ok")
    eventually(lambda: "goes on after" in site.output())
    assert site.output().count("goes on after") == 1


def test_of_several_processes_one_more_serves_and_is_replaced(site: ConsumerHarness) -> None:
    gate = site.folder / "go"
    consumer = Watched(site, *CONSUMER, "--processes", "2", GATE=str(gate))
    consumer.becomes("ok")
    assert list(health(consumer.port)[1]) == ["worker-0", "worker-1"]
    serving = partial(re.findall, r"\[(\d+)\] health is served")
    os.kill(int(serving(site.output())[0]), signal.SIGKILL)
    eventually(lambda: len(serving(site.output())) == 2)
    consumer.becomes("ok")

    site.add(2)
    eventually(lambda: site.starts.read_text())
    gate.touch()
    site.settled(2)
    applied = b'outbox_consumer_deliveries_total{consumer="ledger",outcome="applied"} 2.0'
    eventually(lambda: applied in asked(consumer.port, "/metrics")[1])
    gate.unlink()

    site.add(1)
    eventually(lambda: site.starts.read_text().count("\n") == 3)
    consumer.process.terminate()
    consumer.becomes("waits", "asked to stop")
    gate.touch()
    assert consumer.process.wait(20) == 0
    with pytest.raises(ConnectionRefusedError):
        asked(consumer.port, "/livez")
