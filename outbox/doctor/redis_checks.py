"""Checks of Redis settings, persistence, replication and ACL permissions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Literal

from outbox.doctor.examination import Examination
from outbox.doctor.findings import Finding, Limits, error, ok, split_remedy, warning
from outbox.errors import StreamUnusable
from outbox.settings import RelaySettings
from outbox.text.formatting import one_line
from outbox.transport.base import ServerFacts, is_queue
from outbox.transport.redis.relayed import is_too_old
from outbox.transport.router import Router

_WAITAOF_AT_LEAST = (7, 2)

#: Probed when no stream is known yet.
_PROBE_STREAM = "doctor"
#: Number of streams, and of queues, on which every command is probed.
_FULL_PROBES: Final = 10


def facts_of(examination: Examination, router: Router) -> list[ServerFacts]:
    """Query the properties of the server or of each cluster primary. A failure is recorded as a finding."""
    results = [examination.ask(partial(router.facts, node)) for node in examination.ask(router.nodes) or ()]
    return [facts for facts in results if facts is not None]


def every_redis(servers: Sequence[ServerFacts], limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Run `redis` for each server. Report problems per node, and passed checks once."""
    if len(servers) == 1:
        yield from redis(servers[0], limits, pause_share)
        return
    found = [(facts.node, finding) for facts in servers for finding in redis(facts, limits, pause_share)]
    for code in dict.fromkeys(finding.code for _, finding in found):
        these = [(node, finding) for node, finding in found if finding.code == code]
        wrong = [(node, finding) for node, finding in these if finding.level != "ok"]
        for node, finding in wrong:
            yield replace(finding, what=f"node {node}: {finding.what}")
        if not wrong:
            node, finding = these[0]
            yield replace(finding, what=f"node {node}: {finding.what}; the others are in order too")


def redis(facts: ServerFacts, limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Check the Redis version and configuration.

    Args:
        pause_share: Fraction of maxmemory at which the relay pauses.
    """
    yield _version(facts)
    if facts.unknown:
        yield error(
            "redis-commands",
            f"the server does not know {', '.join(facts.unknown)}",
            "Use a server and not a proxy that knows only some commands; undo rename-command.",
        )
    else:
        yield ok("redis-commands", "the server knows all commands that are needed")
    if facts.protocol is None:
        yield warning(
            "redis-protocol",
            "HELLO is refused or unknown, so the protocol cannot be told",
            "Allow HELLO to this user; a proxy in between may not know it.",
        )
    else:
        yield ok("redis-protocol", f"RESP{facts.protocol} is spoken")
    if not facts.info:
        yield warning(
            "redis-info",
            "INFO is refused: memory, persistence and replication were not looked at, and the relay does not "
            "see when memory gets full",
            "Allow INFO to this user (ACL SETUSER … +info).",
        )
        return
    yield ok("redis-info", "INFO is allowed")
    yield _eviction(facts)
    yield _memory(facts, limits, pause_share)
    yield from _persistence(facts)
    yield from _replication(facts)


def _version(facts: ServerFacts) -> Finding:
    what = f"{facts.product} is {facts.version or 'of a version that it does not tell'}"
    if facts.version and is_too_old(facts.version):
        return error("redis-version", what, "Upgrade it: Redis 7.0 or newer, or Valkey.")
    return ok("redis-version", what)


def _eviction(facts: ServerFacts) -> Finding:
    policy, limited = str(facts.info.get("maxmemory_policy")), bool(int(facts.info.get("maxmemory", 0)))
    do = "CONFIG SET maxmemory-policy noeviction, and the same in its configuration file. Caches go to another server."
    when = "once its memory is full" if limited else "as soon as maxmemory is set"
    if policy.startswith("allkeys"):
        return error("redis-eviction", f"maxmemory-policy is {policy}: {when}, whole streams are thrown away", do)
    if policy.startswith("volatile"):
        return warning(
            "redis-eviction",
            f"maxmemory-policy is {policy}: no key of ours has a TTL, so none of ours is thrown away, but "
            f"{when} others on the server are",
            do,
        )
    return ok("redis-eviction", f"maxmemory-policy is {policy}")


def _memory(facts: ServerFacts, limits: Limits, pause_share: float) -> Finding:
    used, limit = int(facts.info.get("used_memory", 0)), int(facts.info.get("maxmemory", 0))
    if not limit:
        return warning(
            "redis-memory",
            f"maxmemory is not set ({used / 2**20:.0f} MiB are used): the operating system may kill the server",
            "Set maxmemory to what the machine can spare; the relay pauses before it is reached, and the outbox holds the rest.",
        )
    what = f"{used / limit:.0%} of maxmemory ({limit / 2**20:.0f} MiB) are used; the relay pauses at {pause_share:.0%}"
    do = "See which group or which other key takes the room (group-silent, MEMORY USAGE), or raise maxmemory."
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
            "appendonly is off: what a crash loses is published again, and consumers get some of it twice",
            "CONFIG SET appendonly yes, and the same in its configuration file.",
        )
    elif info.get("aof_last_write_status", "ok") != "ok":
        yield error(
            "redis-aof",
            "the last write of the append-only file failed: the server refuses writes",
            "See its log; most often the disk is full.",
        )
    elif info.get("aof_last_bgrewrite_status", "ok") != "ok":
        yield warning(
            "redis-aof",
            "the last rewrite of the append-only file failed: it goes on growing",
            "See the server's log, make room on its disk, then BGREWRITEAOF.",
        )
    else:
        yield ok("redis-aof", f"appendonly is on, appendfsync {fsync or 'unknown, CONFIG GET is refused'}")
    if info.get("rdb_last_bgsave_status", "ok") != "ok":
        yield error(
            "redis-snapshot",
            "the last snapshot failed: the server refuses writes until one succeeds, unless "
            "stop-writes-on-bgsave-error is no",
            "See its log, make room on its disk, then BGSAVE.",
        )
    else:
        yield ok("redis-snapshot", "the last snapshot was written, or none was due")


def _replication(facts: ServerFacts) -> Iterator[Finding]:
    info, wanted = facts.info, facts.settings.get("min-replicas-to-write")
    replicas, good = int(info.get("connected_slaves", 0)), info.get("min_slaves_good_slaves")
    if info.get("role") == "slave":
        yield error("redis-replication", "this server is a replica", "Let REDIS_URL lead to the primary.")
    elif good is not None and wanted is not None and int(good) < int(wanted):
        yield error(
            "redis-replication",
            f"{good} replicas are up to date, min-replicas-to-write is {wanted}: writes are refused",
            "Bring the replicas back, or lower min-replicas-to-write.",
        )
    else:
        shown = "unknown, CONFIG GET is refused" if wanted is None else wanted
        yield ok("redis-replication", f"{replicas} replicas are connected, min-replicas-to-write is {shown}")
    if facts.node:
        yield ok("redis-cluster", "cluster mode is on, and REDIS_URL says so")
    elif int(info.get("cluster_enabled", 0)):
        yield warning(
            "redis-cluster",
            "cluster mode is on, and REDIS_URL does not say so: streams of other nodes are refused",
            "Set REDIS_URL to redis+cluster://host:port,… with this and some other nodes.",
        )
    else:
        yield ok("redis-cluster", "cluster mode is off")


def check_wait_settings(servers: Sequence[ServerFacts], settings: RelaySettings) -> Iterator[Finding]:
    """Check that the servers can satisfy ``OUTBOX_WAIT_…``. Otherwise the relay stalls."""
    wrong = [(facts, why) for facts in servers for why in _unmet_wait_settings(facts, settings)]
    for facts, why in wrong:
        yield error(
            "redis-wait",
            f"{f'node {facts.node}: ' if facts.node else ''}{why}",
            "Bring that about, or lower OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF.",
        )
    if not wrong:
        yield ok("redis-wait", "what is published can be as safe as OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF want it")


def _unmet_wait_settings(facts: ServerFacts, settings: RelaySettings) -> Iterator[str]:
    then = "the relay publishes a batch, and then waits"
    replicas = facts.info.get("connected_slaves")
    if replicas is not None and int(replicas) < settings.wait_replicas:
        yield f"OUTBOX_WAIT_REPLICAS is {settings.wait_replicas}, and {replicas} replicas are connected: {then}"
    if settings.wait_aof == "no":
        return
    parts = [int(part) if part.isdigit() else 0 for part in facts.version.split(".")]
    if facts.product == "Redis" and facts.version and tuple(parts[:2]) < _WAITAOF_AT_LEAST:
        yield f"OUTBOX_WAIT_AOF is {settings.wait_aof}, and Redis {facts.version} does not know WAITAOF: the relay does not start"
    elif not int(facts.info.get("aof_enabled", 1)):
        yield f"OUTBOX_WAIT_AOF is {settings.wait_aof}, and appendonly is off: {then}"


def redis_rights(router: Router, streams: Sequence[str], side: Literal["relay", "consumer"]) -> Iterator[Finding]:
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
    for commands, some in refused.items():
        more = f" and {len(some) - 3} more" if len(some) > 3 else ""
        what = f"this user may not run {', '.join(commands)} on stream {', '.join(some[:3])}{more}"
        names = " ".join(f"+{command.lower().replace(' ', '|')}" for command in commands)
        do = f"Allow the commands, and the stream's keys: ACL SETUSER … {names}"
        if streams:
            yield error("redis-rights", what, do)
        else:
            yield warning("redis-rights", f"{what}, which is only a name to try: no stream is known yet", do)
    if not refused:
        yield ok("redis-rights", "this user may run every command that is needed")


def stream_unusable(stream: str, failure: StreamUnusable) -> Finding:
    """Create the finding for a stream whose key has the wrong type or is inaccessible."""
    do = "Remove the key if it is not a stream (the relay publishes it again), or see redis-rights."
    return error("stream-unusable", *split_remedy(f"stream {stream} cannot be used: {one_line(failure)}", do))
