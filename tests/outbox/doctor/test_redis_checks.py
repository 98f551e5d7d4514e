"""Checks of Redis."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
import redis as redis_py

from outbox import doctor
from outbox.doctor import Finding, Limits, examine, redis_checks
from outbox.doctor.redis_checks import check_acl
from outbox.embedded import ValkeyServer
from outbox.embedded.system import random_free_port
from outbox.transport import Router, ServerFacts, StreamTransport
from outbox.transport.stream.probes import PROBES, command_name
from tests.support.outbox_findings import GROUP, finding_for, redis_client, redis_facts, single, with_code
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.versions import each_server
from tests.support.waiting import eventually


def redis_finding(server: ValkeyServer | ServerFacts, code: str) -> Finding:
    facts = server if isinstance(server, ServerFacts) else redis_facts(server)
    return single(list(redis_checks.redis(facts, Limits(), 0.8)), code)


@pytest.mark.long
def test_an_evicting_policy_is_found(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    levels = {"noeviction": "ok", "allkeys-lru": "error", "allkeys-random": "error", "volatile-lru": "warning"}
    with RelayHarness(database_url, own_valkey().url) as harness:
        for maxmemory in ("0", "1gb"):
            harness.redis.config_set("maxmemory", maxmemory)
            for policy, level in levels.items():
                harness.redis.config_set("maxmemory-policy", policy)
                found = finding_for(harness, "redis-eviction")
                assert (found.level, policy in found.what) == (level, True), (policy, maxmemory)
        harness.write(2)
        drain(harness.relay())
        harness.transport().open(GROUP, [TOPIC])
        keys = list(harness.redis.scan_iter())
        assert len(keys) == 3, "the stream, its metadata and the publisher lease"
        assert {harness.redis.ttl(key) for key in keys} == {-1}, "volatile-* policies evict only keys with a TTL"


@pytest.mark.parametrize("name", each_server(others=pytest.mark.extended))
@pytest.mark.long
def test_unsatisfiable_wait_settings_are_errors(
    name: str, database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey(name, settings={"repl-diskless-sync-delay": "0"})
    with RelayHarness(database_url, server.url) as harness:
        assert finding_for(harness, "redis-wait").level == "ok"
        for options, message in (
            ({"wait_replicas": 1}, "OUTBOX_WAIT_REPLICAS"),
            ({"wait_aof": "local"}, "WAITAOF" if name == "redis7" else "appendonly is off"),
        ):
            found = finding_for(harness, "redis-wait", **options)
            assert (found.level, message in found.what, doctor.dangerous(found)) == ("error", True, True)
        redis_client(server).config_set("appendonly", "yes")
        assert finding_for(harness, "redis-wait", wait_aof="local").level == ("error" if name == "redis7" else "ok")
        replica = own_valkey(name, settings={"repl-diskless-sync-delay": "0", "replicaof": f"127.0.0.1 {server.port}"})
        eventually(lambda: redis_client(replica).info("replication")["master_link_status"] == "up")
        assert finding_for(harness, "redis-wait", wait_replicas=1).level == "ok"
        assert finding_for(harness, "redis-wait", wait_replicas=2).level == "error"


def test_reports_unlimited_or_low_memory(own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    assert redis_finding(server, "redis-memory").level == "warning"
    used = int(redis_client(server).info("memory")["used_memory"])
    for share, level in ((0.01, "ok"), (0.7, "warning"), (0.95, "error")):
        redis_client(server).config_set("maxmemory", int(used / share))
        assert redis_finding(server, "redis-memory").level == level


def test_reports_persistence_failures(own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    assert redis_finding(server, "redis-aof").level == "warning"
    redis_client(server).config_set("appendonly", "yes")
    eventually(lambda: not redis_client(server).info("persistence")["aof_rewrite_in_progress"])
    assert "appendfsync everysec" in redis_finding(server, "redis-aof").what
    assert redis_finding(server, "redis-snapshot").level == "ok"
    facts = redis_facts(server)
    failed = replace(facts, info={**facts.info, "aof_last_write_status": "err"})
    assert redis_finding(failed, "redis-aof").level == "error"
    shutil.rmtree(server.data_dir / "data")  # neither file can be written now
    with pytest.raises(redis_py.ResponseError):
        redis_client(server).bgrewriteaof()
    eventually(lambda: redis_finding(server, "redis-aof").level == "warning")
    with redis_client(server) as client:
        eventually(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
        client.bgsave()
    eventually(lambda: redis_finding(server, "redis-snapshot").level == "error")


@pytest.mark.long
def test_reports_replication_problems(own_valkey: Callable[..., ValkeyServer]) -> None:
    primary, replica = own_valkey(settings={"repl-diskless-sync-delay": "0"}), own_valkey()
    assert redis_finding(primary, "redis-replication").what.startswith("0 replicas")
    redis_client(primary).config_set("min-replicas-to-write", 1)
    found = redis_finding(primary, "redis-replication")
    assert found.level == "error"
    assert re.search("0 replicas.*min-replicas-to-write.* 1", found.what)
    redis_client(replica).replicaof("127.0.0.1", primary.port)
    eventually(lambda: redis_finding(primary, "redis-replication").level == "ok")
    assert redis_finding(primary, "redis-replication").what.startswith("1 replica")
    found = redis_finding(replica, "redis-replication")
    assert (found.level, found.what) == ("error", "this server is a replica")


def test_reports_cluster_mode_and_renamed_commands(own_valkey: Callable[..., ValkeyServer]) -> None:
    port = str(random_free_port())  # the usual one, 10,000 above, may be taken
    server = own_valkey(settings={"cluster-enabled": "yes", "cluster-port": port, "rename-command": "XCLAIM XTAKE"})
    # Just after it starts, Redis 7.0 reports one shard although it has no slots.
    eventually(lambda: redis_finding(server, "redis-cluster").level == "warning")
    found = redis_finding(server, "redis-commands")
    assert (found.level, found.what.split()[-1]) == ("error", "XCLAIM")


@pytest.mark.long
@pytest.mark.parametrize("name", ["valkey9", "redis8", "redis7"])
@pytest.mark.parametrize("missing", [None, "XINFO"])
def test_missing_commands_are_found_without_command(
    name: str, missing: str | None, harness: RelayHarness, own_valkey: Callable[..., ValkeyServer]
) -> None:
    removed = "\nrename-command ".join(f'{command} ""' for command in ("COMMAND", missing) if command)
    server = own_valkey(name, settings={"rename-command": removed})
    findings = examine(harness.settings(redis_url=server.url))
    errors = [(found.code, found.what) for found in findings if found.level == "error" and "redis" in found.code]
    assert errors == ([("redis-commands", "the server does not support XINFO")] if missing else [])
    assert redis_client(server).dbsize() == 0


def test_denied_commands_are_not_reported_as_missing(own_valkey: Callable[..., ValkeyServer]) -> None:
    url = acl_user_url(own_valkey(settings={"rename-command": 'XCLAIM ""'}), "-@all")
    with closing(StreamTransport.from_url(url)) as transport:
        assert transport.facts().unknown == ["XCLAIM"]


@pytest.mark.parametrize(
    ("name", "product"),
    [("valkey9", "Valkey version 9."), ("redis8", "Redis version 8."), ("redis7", "Redis version 7.")],
)
def test_reports_server_product_and_version(name: str, product: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    facts = redis_facts(own_valkey(name))
    assert redis_finding(facts, "redis-version").what.startswith(product)
    assert redis_finding(facts, "redis-version").level == "ok"
    assert redis_finding(facts, "redis-commands").level == redis_finding(facts, "redis-protocol").level == "ok"
    assert redis_finding(replace(facts, version="6.2.14"), "redis-version").level == "error"
    assert redis_finding(replace(facts, protocol=None), "redis-protocol").level == "warning"


def acl_user_url(server: ValkeyServer, *rules: str) -> str:
    redis_client(server).execute_command("ACL", "SETUSER", "app", "reset", "on", ">pw", *rules)
    return server.url.replace("redis://", "redis://app:pw@")


@pytest.mark.long
@pytest.mark.parametrize("name", ["valkey9", "redis8", "redis7"])
@pytest.mark.parametrize("side", ["relay", "consumer"])
def test_names_each_denied_command(name: str, side: Any, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey(name)
    names = [command_name(probe) for probe in PROBES[side]]
    assert len(names) == len(set(names)) > 5
    for command in names:
        url = acl_user_url(server, "~*", "+@all", f"-{command.lower().replace(' ', '|')}")
        with closing(StreamTransport.from_url(url)) as transport:
            assert transport.refused("a", side) == [command]
    with closing(StreamTransport.from_url(acl_user_url(server, "~{a}*", "+@all"))) as transport:
        assert transport.refused("a", side) == []
        assert {"HMGET", "XPENDING"} <= set(transport.refused("b", side))
    with closing(Router.from_url(url)) as router:
        many = [*(["a"] * 30), "b", "a"]
        (found,) = check_acl(router, many, side)  # including a stream beyond the fully probed ones
        assert found.level == "error"
        assert "on stream b" in found.what


@pytest.mark.long
def test_checks_work_with_least_privilege(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    least = [f"+{command_name(probe).lower().replace(' ', '|')}" for probe in PROBES["relay"]]
    with RelayHarness(database_url, acl_user_url(server, "~*", *least)) as harness:
        harness.write(1)
        assert drain(harness.relay()).published == 1, "these permissions suffice for the relay"
        findings = examine(harness.settings())
        assert single(findings, "redis-rights").level == "warning", "they do not suffice for backfills"
        least.append("+hgetall")
        acl_user_url(server, "~*", *least)
        findings = examine(harness.settings())
        assert single(findings, "redis-rights").level == single(findings, "redis-info").level == "ok"
        assert "CONFIG GET" in single(findings, "redis-replication").what
        acl_user_url(server, "~*", *least, "-xadd", "-xtrim")
        found = finding_for(harness, "redis-rights")
        assert found.level == "error"
        assert re.search(f" XADD, XTRIM .*{TOPIC}", found.what)
        assert found.do.endswith("ACL SETUSER … +xadd +xtrim")
    with RelayHarness(database_url, acl_user_url(server, "~*", "+@all", "-info")) as harness:
        findings = examine(harness.settings())
        assert single(findings, "redis-info").level == "warning"
        version = single(findings, "redis-version").what
        assert version.startswith(("Valkey version ", "Redis version ")), "HELLO reports the version"
        assert not with_code(findings, "redis-memory"), "a skipped check must not be reported as passed"


@pytest.mark.long
def test_permissions_are_checked_before_any_stream_exists(
    harness: RelayHarness, own_valkey: Callable[..., ValkeyServer]
) -> None:
    url = acl_user_url(own_valkey(), "~*", "+@all", "-xadd")
    assert finding_for(harness, "redis-rights", redis_url=url).level == "warning"


def test_omitted_eviction_policy_is_a_warning(own_valkey: Callable[..., ValkeyServer]) -> None:
    facts = redis_facts(own_valkey())
    assert redis_finding(facts, "redis-eviction").level == "ok"
    info = {name: value for name, value in facts.info.items() if name != "maxmemory_policy"}
    assert redis_finding(replace(facts, info=info), "redis-eviction").level == "warning"


@pytest.mark.long
def test_cluster_of_one_shard_needs_neither_a_cluster_url_nor_asking(own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey(settings={"cluster-enabled": "yes", "cluster-port": str(random_free_port())})
    admin = redis_client(server)
    admin.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    eventually(lambda: admin.execute_command("CLUSTER INFO")["cluster_state"] == "ok")
    assert redis_finding(server, "redis-cluster").level == "ok"
    with closing(Router.from_url(server.url.replace("redis", "redis+cluster"))) as router:
        assert [finding.level for finding in check_acl(router, [TOPIC], "relay")] == ["ok"]
        admin.execute_command("ACL", "SETUSER", "default", "-asking")
        assert [finding.level for finding in check_acl(router, [TOPIC], "relay")] == ["warning"]
