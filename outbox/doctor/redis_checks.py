"""Checks of Redis settings, persistence, replication and ACL permissions."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final, Literal

from outbox.diagnostics.findings import Finding, error, ok, split_remedy, warning
from outbox.doctor.examination import Examination
from outbox.doctor.findings import Limits
from outbox.errors import StreamUnusable, TransportError
from outbox.settings import RelaySettings
from outbox.text.counts import format_count
from outbox.text.formatting import one_line
from outbox.transport import ServerFacts, is_queue, is_too_old
from outbox.transport.router import Router
from outbox.transport.stream.probes import RECOVERY_PROBES, command_name

_WAITAOF_AT_LEAST = (7, 2)

#: Probed when no stream is known yet.
_PROBE_STREAM = "doctor"
#: Number of streams, and of queues, on which every command is probed.
_FULL_PROBES: Final = 10


def query_servers(examination: Examination, router: Router) -> list[ServerFacts]:
    """Query the properties of the server or of each cluster primary. A failure is recorded as a finding."""
    results = [examination.attempt(partial(router.facts, node)) for node in examination.attempt(router.nodes) or ()]
    return [facts for facts in results if facts is not None]


def check_redis_servers(servers: Sequence[ServerFacts], limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Run `redis` for each server. Report problems per node, and passed checks once."""
    if len(servers) == 1:
        yield from redis(servers[0], limits, pause_share)
        return
    found = [(facts.node, finding) for facts in servers for finding in redis(facts, limits, pause_share)]
    for code in dict.fromkeys(finding.code for _, finding in found):
        results = [(node, finding) for node, finding in found if finding.code == code]
        failed = [(node, finding) for node, finding in results if finding.level != "ok"]
        for node, finding in failed:
            yield replace(finding, what=f"node {node}: {finding.what}")
        if not failed:
            node, finding = results[0]
            yield replace(finding, what=f"node {node}: {finding.what}; the other nodes also passed")


def redis(facts: ServerFacts, limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Check the Redis version and configuration.

    Args:
        pause_share: Fraction of maxmemory at which the relay pauses.
    """
    yield _version(facts)
    if facts.unknown:
        yield error(
            "redis-commands",
            f"the server does not support {', '.join(facts.unknown)}",
            "Connect directly instead of through a proxy that limits commands, and remove any rename-command settings.",
        )
    else:
        yield ok("redis-commands", "the server supports all required commands")
    if facts.protocol is None:
        yield warning(
            "redis-protocol",
            "HELLO is denied or unsupported, so the protocol version is unknown",
            "Allow HELLO for this user. If you use a proxy, check that it supports HELLO.",
        )
    else:
        yield ok("redis-protocol", f"the protocol is RESP{facts.protocol}")
    if not facts.info:
        yield warning(
            "redis-info",
            "INFO is denied: memory, persistence and replication were not checked, and the relay cannot detect low "
            "memory",
            "Allow INFO for this user (ACL SETUSER … +info).",
        )
        return
    yield ok("redis-info", "INFO is allowed")
    yield _eviction(facts)
    yield _memory(facts, limits, pause_share)
    yield from _persistence(facts)
    yield from _replication(facts)


def _version(facts: ServerFacts) -> Finding:
    what = f"{facts.product} version {facts.version or 'unknown'}"
    if facts.version and is_too_old(facts.version):
        return error("redis-version", what, "Upgrade to Redis 7.0 or later, or to Valkey.")
    return ok("redis-version", what)


def _eviction(facts: ServerFacts) -> Finding:
    if "maxmemory_policy" not in facts.info:
        return warning("redis-eviction", "INFO omits maxmemory-policy", "Check that the provider uses noeviction.")
    policy = str(facts.info["maxmemory_policy"])
    limited = bool(int(facts.info.get("maxmemory", 0)))
    do = "CONFIG SET maxmemory-policy noeviction, and update the configuration file. Use a separate server for caches."
    when = "when memory is full" if limited else "once maxmemory is set"
    if policy.startswith("allkeys"):
        return error("redis-eviction", f"maxmemory-policy is {policy}: Redis can evict entire streams {when}", do)
    if policy.startswith("volatile"):
        return warning(
            "redis-eviction",
            f"maxmemory-policy is {policy}: outbox keys have no TTL and are safe, but other keys can be evicted {when}",
            do,
        )
    return ok("redis-eviction", f"maxmemory-policy is {policy}")


def _memory(facts: ServerFacts, limits: Limits, pause_share: float) -> Finding:
    used, limit = int(facts.info.get("used_memory", 0)), int(facts.info.get("maxmemory", 0))
    if not limit:
        return warning(
            "redis-memory",
            f"maxmemory is not set ({used / 2**20:.0f} MiB in use): the operating system may kill the server",
            "Set maxmemory. The relay pauses before reaching it, and new events remain in the outbox.",
        )
    what = f"{used / limit:.0%} of maxmemory ({limit / 2**20:.0f} MiB) is in use; the relay pauses at {pause_share:.0%}"
    do = "Check for stalled groups (group-silent) and large keys (MEMORY USAGE), or raise maxmemory."
    if used > limit * pause_share:
        return error("redis-memory", what, do)
    if used > limit * pause_share * limits.memory_share:
        return warning("redis-memory", what, do)
    return ok("redis-memory", what)


def _persistence(facts: ServerFacts) -> Iterator[Finding]:
    info, fsync = facts.info, facts.settings.get("appendfsync")
    if not int(info.get("aof_enabled", 0)):
        yield warning(
            "redis-aof",
            "appendonly is off: after a Redis crash, lost events are republished and some are delivered twice",
            "CONFIG SET appendonly yes, and update the configuration file.",
        )
    elif info.get("aof_last_write_status", "ok") != "ok":
        yield error(
            "redis-aof",
            "the last write of the append-only file failed: the server refuses writes",
            "Check the Redis log. The usual cause is a full disk.",
        )
    elif info.get("aof_last_bgrewrite_status", "ok") != "ok":
        yield warning(
            "redis-aof",
            "the last rewrite of the append-only file failed: the file keeps growing",
            "Check the Redis log, free disk space, then run BGREWRITEAOF.",
        )
    else:
        yield ok("redis-aof", f"appendonly is on, appendfsync {fsync or 'unknown (CONFIG GET is denied)'}")
    if info.get("rdb_last_bgsave_status", "ok") != "ok":
        yield error(
            "redis-snapshot",
            "the last snapshot failed: the server refuses writes until one succeeds, unless "
            "stop-writes-on-bgsave-error is no",
            "Check the Redis log, free disk space, then run BGSAVE.",
        )
    else:
        yield ok("redis-snapshot", "the last snapshot was written, or none was due")


def _replication(facts: ServerFacts) -> Iterator[Finding]:
    info, wanted = facts.info, facts.settings.get("min-replicas-to-write")
    replicas, good = int(info.get("connected_slaves", 0)), info.get("min_slaves_good_slaves")
    if info.get("role") == "slave":
        yield error("redis-replication", "this server is a replica", "Point REDIS_URL at the primary.")
    elif good is not None and wanted is not None and int(good) < int(wanted):
        yield error(
            "redis-replication",
            f"{good} replicas are up to date, min-replicas-to-write is {wanted}: writes are refused",
            "Restore the replicas, or lower min-replicas-to-write.",
        )
    else:
        shown = "unknown (CONFIG GET is denied)" if wanted is None else wanted
        yield ok(
            "redis-replication", f"{format_count(replicas, 'replica')} connected, min-replicas-to-write is {shown}"
        )
    if facts.node:
        yield ok("redis-cluster", "cluster mode is on and REDIS_URL is a cluster URL")
    elif int(info.get("cluster_enabled", 0)) and "cluster_state" not in info:
        yield ok(
            "redis-cluster", "cluster mode is on and CLUSTER is blocked, so REDIS_URL is used as a single endpoint"
        )
    elif int(info.get("cluster_size", 0)) == 1:
        yield ok("redis-cluster", "the cluster has one shard, so REDIS_URL is used as a single endpoint")
    elif int(info.get("cluster_enabled", 0)):
        yield warning(
            "redis-cluster",
            "cluster mode is on, but REDIS_URL is not a cluster URL: streams on other nodes are unreachable",
            "Set REDIS_URL to redis+cluster://host:port,… and list several nodes.",
        )
    else:
        yield ok("redis-cluster", "cluster mode is off")


def check_wait_settings(servers: Sequence[ServerFacts], settings: RelaySettings) -> Iterator[Finding]:
    """Check that the servers can satisfy ``OUTBOX_WAIT_…``. Otherwise the relay stalls."""
    failed = [(facts, reason) for facts in servers for reason in _unmet_wait_settings(facts, settings)]
    for facts, reason in failed:
        yield error(
            "redis-wait",
            f"{f'node {facts.node}: ' if facts.node else ''}{reason}",
            "Configure Redis to match, or lower OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF.",
        )
    if not failed:
        yield ok("redis-wait", "Redis can satisfy OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF")


def _unmet_wait_settings(facts: ServerFacts, settings: RelaySettings) -> Iterator[str]:
    consequence = "the relay will stall after one batch"
    replicas = facts.info.get("connected_slaves")
    if replicas is not None and int(replicas) < settings.wait_replicas:
        yield (
            f"OUTBOX_WAIT_REPLICAS is {settings.wait_replicas}, but the number of connected replicas is {replicas}: "
            f"{consequence}"
        )
    if settings.wait_aof == "no":
        return
    parts = [int(part) if part.isdigit() else 0 for part in facts.version.split(".")]
    if facts.product == "Redis" and facts.version and tuple(parts[:2]) < _WAITAOF_AT_LEAST:
        yield (
            f"OUTBOX_WAIT_AOF is {settings.wait_aof}, but Redis {facts.version} does not support WAITAOF: the relay "
            "will not start"
        )
    elif not int(facts.info.get("aof_enabled", 1)):
        yield f"OUTBOX_WAIT_AOF is {settings.wait_aof}, but appendonly is off: {consequence}"


def check_acl(router: Router, streams: Sequence[str], side: Literal["relay", "consumer"]) -> Iterator[Finding]:
    """Check ACL permissions on these streams by probing commands without side effects.

    A full probe is slow, so streams beyond the first `_FULL_PROBES` get one only if they fail a read and write probe.
    """
    refused: dict[tuple[str, ...], list[str]] = {}
    queues = [stream for stream in streams if is_queue(stream)]
    others = [stream for stream in streams if not is_queue(stream)]
    closed = router.closed([*others[_FULL_PROBES:], *queues[_FULL_PROBES:]], side)
    for stream in [*others[:_FULL_PROBES], *queues[:_FULL_PROBES], *closed] or [_PROBE_STREAM]:
        if commands := tuple(router.refused(stream, side)):
            refused.setdefault(commands, []).append(stream)
    for commands, denied_streams in refused.items():
        more = f" and {len(denied_streams) - 3} more" if len(denied_streams) > 3 else ""
        what = f"this user may not run {', '.join(commands)} on stream {', '.join(denied_streams[:3])}{more}"
        names = " ".join(f"+{command.lower().replace(' ', '|')}" for command in commands)
        do = f"Allow these commands and the stream's keys: ACL SETUSER … {names}"
        if commands == ("ASKING",):
            yield warning("redis-rights", f"{what}, which fails while its slot moves to another node", do)
        elif set(commands) <= set(map(command_name, RECOVERY_PROBES[side])) and not any(map(is_queue, denied_streams)):
            what += ", so a restored consumer database is not detected or backfilled"
            yield warning("redis-rights", what, "Apply the output of `outbox acl` again.")
        elif streams:
            yield error("redis-rights", what, do)
        else:
            yield warning("redis-rights", f"{what} (a placeholder name, because no stream exists yet)", do)
    if not refused:
        yield ok("redis-rights", "this user may run all required commands")


def check_scripts(router: Router, streams: Sequence[str], settings: RelaySettings | None = None) -> Iterator[Finding]:
    """Check that the server accepts every script, and the commands that `check_acl` cannot probe.

    Args:
        settings: The relay's settings, which select the durability commands.
    """
    used = {"WAIT": settings.wait_replicas, "WAITAOF": settings.wait_aof != "no"} if settings else {}
    stream = max(streams, key=is_queue, default=_PROBE_STREAM)  # a queue needs the most features
    refused: dict[str, list[str]] = {}
    for name, reason in router.streams.refused_features(stream, [name for name in used if used[name]]).items():
        refused.setdefault(one_line(reason).partition(", with args")[0], []).append(name)
    for reason, names in refused.items():
        what = f"the server refuses {', '.join(names)}: {reason}"
        do = 'Allow it for this user, or choose a service that supports it (see "Hosted services" in the manual).'
        if set(names) <= {"SUBSCRIBE"}:
            yield warning("redis-scripts", f"{what}; idle workers poll for jobs instead", do)
        else:
            yield error("redis-scripts", what, do)
    if not refused:
        yield ok("redis-scripts", "the server accepts all required scripts")


def check_presence(router: Router, consumer: str) -> Iterator[Finding]:
    """Check that a consumer's workers can detect each other's death."""
    try:
        with closing(router.presence(consumer, uuid.uuid4())) as presence:
            presence.probe()
    except TransportError as refusal:  # a proxy may refuse by closing the connection, which must not stop a start
        what = f"a dead worker's events wait for CONSUMER_CLAIM_SECONDS ({one_line(refusal)})"
        do = "Apply the output of `outbox acl` again. Running workers use the new rules within 20 seconds."
        yield warning("redis-takeover", what, do)
    else:
        yield ok("redis-takeover", "workers can detect a dead worker at once")


def stream_unusable(stream: str, failure: StreamUnusable) -> Finding:
    """Create the finding for a stream whose key has the wrong type or is inaccessible."""
    do = (
        "If the key is not a stream, delete it; the relay will republish the events. Otherwise check the "
        "redis-rights finding."
    )
    return error("stream-unusable", *split_remedy(f"stream {stream} cannot be used: {one_line(failure)}", do))
