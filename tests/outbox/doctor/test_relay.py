"""The complete sequence of checks and the doctor command."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from outbox.doctor import examine
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres.roles import PUBLISHING
from outbox.settings import RelaySettings
from outbox.store import read_only_transaction
from tests.outbox.installations import install_outbox
from tests.support import forkserver
from tests.support.outbox_findings import GROUP, redis_client, single
from tests.support.relay_harness import TOPIC, RelayHarness, drain


def run(settings: RelaySettings, *arguments: str) -> subprocess.CompletedProcess[str]:
    return forkserver.run(
        [sys.executable, "-m", "outbox", "doctor", *arguments],
        env=os.environ
        | {
            "DATABASE_URL": settings.database_url.get_secret_value(),
            "REDIS_URL": settings.redis_url.get_secret_value(),
        },
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.long
def test_exit_code_and_output_follow_the_worst_finding(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    database, server = (
        own_postgres(setup=install_outbox, settings={"fsync": "on"}),
        own_valkey(settings={"maxmemory": "1gb", "appendonly": "yes"}),
    )
    with RelayHarness(database.url, server.url) as harness:
        harness.write(3)
        drain(harness.relay())
        harness.transport().open(GROUP, [TOPIC])
        findings = examine(harness.settings())
        assert [finding for finding in findings if finding.level != "ok"] == []
        assert len({finding.code for finding in findings}) == len(findings) > 25
        settings = harness.settings()
        done = run(settings, "--strict")
        assert (done.returncode, done.stderr) == (0, "")
        note, totals = done.stdout.splitlines()
        assert "`outbox status`" in note
        assert totals == f"0 errors, 0 warnings, {len(findings)} ok (--all shows them)"
        assert len(run(settings, "--all").stdout.splitlines()) == len(findings) + 2
        redis_client(server).config_set("maxmemory", 0)
        assert run(settings).returncode == 0
        done = run(settings, "--strict", "--json")
        assert done.returncode == 3
        assert [found["code"] for found in json.loads(done.stdout) if found["level"] == "warning"] == ["redis-memory"]
        redis_client(server).config_set("maxmemory", "100mb")
        redis_client(server).config_set("maxmemory-policy", "allkeys-lru")
        done = run(settings, "--strict")
        assert done.returncode == 1
        assert done.stdout.startswith("FAIL  redis-eviction: ")
        assert "-> CONFIG SET maxmemory-policy noeviction" in done.stdout.splitlines()[1]


def test_unavailable_servers_are_findings() -> None:
    settings = RelaySettings(
        database_url="postgresql://u:geheim@127.0.0.1:1/x", redis_url="redis://:geheim@127.0.0.1:1/0"
    )
    findings = examine(settings)
    assert [(f.code, f.level) for f in findings] == [("database-unavailable", "error"), ("redis-unavailable", "error")]
    done = run(settings)
    assert (done.returncode, done.stderr) == (1, "")
    assert "geheim" not in done.stdout + str(findings)


@pytest.mark.long
def test_one_outage_does_not_skip_the_other_server(
    harness: RelayHarness, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey()
    server.pause()
    findings = examine(harness.settings(redis_url=server.url, redis_timeout_seconds=0.2))
    assert single(findings, "redis-unavailable").level == "error"
    assert single(findings, "schema-revision").level == "ok"
    findings = examine(harness.settings(database_url="postgresql://u@127.0.0.1:1/x"))
    assert single(findings, "database-unavailable").level == "error"
    assert single(findings, "redis-rights").level == "ok"


@pytest.mark.long
def test_checks_are_read_only(harness: RelayHarness) -> None:
    harness.write(3)
    drain(harness.relay())
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    (taken, *_) = transport.read(GROUP, "one", [TOPIC], 1, 0)

    def state() -> Any:
        keys = sorted(harness.redis.scan_iter(match=f"{harness.prefix}*", count=1000))
        rows = [harness.db.execute(f"TABLE public.{t}").fetchall() for t in PUBLISHING]
        groups = [
            harness.redis.xinfo_groups(harness.key()),
            harness.redis.xinfo_consumers(harness.key(), GROUP)[0]["pending"],
        ]
        return keys, [harness.redis.dump(key) for key in keys if key != harness.key().encode()], rows, groups

    before = state()
    for stream in (TOPIC, "nowhere"):
        assert transport.refused(stream, "relay") == []
        assert state() == before
        assert transport.refused(stream, "consumer") == []
        assert state() == before
    examine(harness.settings())
    assert state() == before
    transport.ack(GROUP, [taken])
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction), read_only_transaction(harness.db):
        harness.db.execute("DELETE FROM public.outbox")
    with pytest.raises(psycopg.errors.QueryCanceled), read_only_transaction(harness.db, 0.05):
        harness.db.execute("SELECT pg_sleep(10)")
