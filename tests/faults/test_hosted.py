"""Restrictions of hosted services, simulated on local servers."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg
import pytest
import redis
from psycopg import sql

from consumer.worker import Worker
from outbox import Job, doctor, record
from outbox.doctor import redis_checks
from outbox.embedded import ValkeyServer
from outbox.errors import TransportUnavailable
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import Router, streams_of
from tests.support.backfill import BackfillHarness, handlers
from tests.support.probing import reserved_port
from tests.support.relay_harness import TOPIC
from tests.support.waiting import eventually

QUEUES = ["mail", "reports"]
LANES = {TOPIC: 3}


@pytest.fixture
def sharded(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> Iterator[BackfillHarness]:
    """One cluster node with all slots, which enforces CROSSSLOT and blocks CLUSTER."""
    with reserved_port() as port:
        server = own_valkey(settings={"cluster-enabled": "yes", "cluster-port": str(port)})
    with redis.Redis.from_url(server.url) as admin:
        admin.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        eventually(lambda: admin.execute_command("CLUSTER INFO")["cluster_state"] == "ok")
        admin.execute_command("ACL", "SETUSER", "default", "-cluster")
    with BackfillHarness(database_url, server.url) as site:
        yield site


@pytest.fixture
def site(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> Iterator[BackfillHarness]:
    with BackfillHarness(database_url, own_valkey().url) as created:
        yield created


@pytest.mark.long
def test_busy_reader_of_a_sharded_endpoint_can_add_a_stream(sharded: BackfillHarness) -> None:
    with closing(sharded.transport()) as transport:
        transport.open("group", ["a", "b"])
        first = sharded.redis.xadd("{a}", {"data": 1})
        assert [each.receipt.encode() for each in transport.read("group", "me", ["a"], 1, 1)] == [first]
        second = sharded.redis.xadd("{b}", {"data": 2})
        found = eventually(lambda: transport.read("group", "me", ["a", "b"], 1, 0.05))
        assert [(each.receipt.encode(), each.is_screened) for each in found] == [(second, False)]


@pytest.mark.long
def test_sharded_endpoint_delivers_backfills_and_reports(sharded: BackfillHarness) -> None:
    site = sharded
    site.start_relay(lanes=LANES)
    site.lose(ids := site.deliver(30, lanes=LANES))
    assert all(site.position(stream) for stream in streams_of(TOPIC, 3))
    for stream in streams_of(TOPIC, 3):
        site.open_gap(None, "restored", stream)
    jobs = [Job(queue=queue, type="credited", payload={}) for queue in QUEUES]
    with site.db.transaction():
        record(site.db, *jobs)
    site.start_relay(lanes=LANES)
    worker = site.start_worker(handlers(), lanes=LANES)
    site.start_worker(handlers("jobs", queues=QUEUES))
    site.run_until(lambda: not site.gaps() and len(site.applied()) == 32)
    assert sorted(site.applied()) == sorted([*ids, *(str(job.id) for job in jobs)])
    site.run_until(lambda: site.router.reports and site.router.reports.read())
    findings = doctor.examine(site.settings(lanes=LANES))
    assert {f.level for f in findings if f.code in ("redis-cluster", "redis-rights", "redis-scripts")} == {"ok"}
    for _ in range(20):
        worker.run_once()
    # A refused read costs one error, or three if the worker is already busy with a stream whose backfill ended first.
    refusals = site.redis.info("errorstats")["errorstat_CROSSSLOT"]["count"]
    assert refusals <= 2 * 3, "only the first read of several streams by each of the two stream workers"
    cluster_url = site.redis_url.replace("redis", "redis+cluster")
    with closing(Router.from_url(cluster_url)) as router, pytest.raises(TransportUnavailable, match="use redis://"):
        router.nodes()


@contextmanager
def running(process: Relay | Worker) -> Iterator[Callable[[], Any]]:
    """Run a relay or worker in a thread, and yield a function that returns its health."""
    (heartbeat,) = process.heartbeats.values()
    thread = threading.Thread(target=process.run)
    thread.start()
    try:
        yield lambda: heartbeat.check("loop", 600)
    finally:
        process.stop()
        thread.join()


@pytest.mark.long
@pytest.mark.parametrize("command", ["xreadgroup", "xack", "xpending"])
def test_refused_command_backs_off_and_fails_readiness(
    site: BackfillHarness, caplog: pytest.LogCaptureFixture, command: str
) -> None:
    ids = site.write(2)
    site.start_relay().run_once()
    site.redis.execute_command("ACL", "SETUSER", "default", f"-{command}")
    worker = site.start_worker(handlers(), check_seconds=0.02, backoff_max_seconds=0.05)

    def refusals() -> int:
        return int(site.redis.info("errorstats").get("errorstat_NOPERM", {}).get("count", 0))

    with caplog.at_level(logging.WARNING), running(worker) as health:
        eventually(lambda: refusals() >= 12)
        assert (health().status, "Redis" in health().why) == ("waits", True)
        assert len(caplog.records) <= 5
        site.redis.execute_command("ACL", "SETUSER", "default", f"+{command}")
        eventually(lambda: health().status == "ok" and site.applied() == ids and not site.pending())


@pytest.mark.long
def test_relay_that_cannot_inspect_streams_publishes_but_is_not_ready(site: BackfillHarness) -> None:
    site.write(1)
    site.start_worker(handlers()).run_once()
    relay = site.start_relay(trim_seconds=0.3)
    with running(relay) as health:
        eventually(lambda: site.length() == 1 and health().status == "ok")
        site.redis.execute_command("ACL", "SETUSER", "default", "-xinfo|consumers")
        eventually(lambda: health().status == "waits")
        for length in range(2, 6):
            site.write(1)
            eventually(lambda length=length: site.length() == length)
            assert health().status == "waits"
        site.redis.execute_command("ACL", "SETUSER", "default", "+xinfo|consumers")
        eventually(lambda: health().status == "ok")


def redis_findings(url: str, stream: str, **settings: Any) -> list[doctor.Finding]:
    relay = RelaySettings(database_url="postgresql://127.0.0.1:1/d", redis_url=url, **settings)
    with closing(Router.from_url(url)) as router:
        return [
            *redis_checks.check_scripts(router, [stream], relay),
            *redis_checks.check_acl(router, [stream], "consumer"),
        ]


@pytest.mark.parametrize(
    ("command", "stream", "named"),
    [
        ("EVAL", TOPIC, "script stream/publish"),
        ("WAIT", TOPIC, "WAIT"),
        ("XCLAIM", TOPIC, "XCLAIM"),
        ("RPUSH", "queue/mail", "RPUSH"),
    ],
)
@pytest.mark.parametrize("how", ["denied", "missing"])
def test_doctor_names_refused_redis_features(
    own_valkey: Callable[..., ValkeyServer], command: str, stream: str, named: str, how: str
) -> None:
    server = own_valkey(settings={"rename-command": f"{command} OTHER"} if how == "missing" else {})
    with redis.Redis.from_url(server.url) as admin:
        if how == "denied":
            assert {f.level for f in redis_findings(server.url, stream, wait_replicas=1)} == {"ok"}
            admin.execute_command("ACL", "SETUSER", "default", f"-{command}")
        errors = [f.what for f in redis_findings(server.url, stream, wait_replicas=1) if f.level == "error"]
        assert named in " ".join(errors)
        assert admin.dbsize() == 0


@pytest.mark.parametrize(
    ("function", "level"),
    [("pg_walfile_name", "warning"), ("pg_control_system", "warning"), ("pg_snapshot_xip", "error")],
)
def test_doctor_names_refused_postgresql_functions(database_url: str, function: str, level: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("SET ROLE pg_read_all_stats")
        assert [f.level for f in doctor.check_functions(connection, "outbox", False)] == ["ok"]
        connection.execute("RESET ROLE")
        connection.execute(sql.SQL("REVOKE EXECUTE ON FUNCTION {} FROM PUBLIC").format(sql.Identifier(function)))
        connection.execute("SET ROLE pg_read_all_stats")
        (found,) = doctor.check_functions(connection, "outbox", False)
    assert (found.level, function in found.what) == (level, True)


def test_doctor_detects_a_function_that_fails_when_called(database_url: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("ALTER FUNCTION pg_catalog.pg_current_wal_lsn RENAME TO replaced")
        connection.execute(
            "CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql "
            "AS $$ BEGIN RAISE feature_not_supported; END $$"
        )
        (found,) = doctor.check_functions(connection, "outbox", False)
    assert (found.level, "new-epoch" in found.do) == ("warning", True)
