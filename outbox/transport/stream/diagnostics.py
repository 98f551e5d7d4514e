"""Server configuration and permission checks for the doctor commands."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from outbox.errors import StreamUnusable, TransportError
from outbox.transport.redis.replies import is_refusal, parse_info, parse_pairs, query_optional
from outbox.transport.redis.scripts import LOADED
from outbox.transport.redis.servers import Command, Server, Servers
from outbox.transport.stream.probes import METADATA_KEY, PROBES, QUEUE_WRITES, STREAM_KEY, WAIT_PROBES, command_name
from outbox.transport.types import ServerFacts

_CHECK_COMMAND = "return redis.acl_check_cmd(unpack(ARGV)) and 1 or 0"


def server_facts(server: Server, node: str) -> ServerFacts:
    """Return a server's diagnostics, omitting those that it denies."""
    hello = parse_pairs(query_optional(server, b"HELLO"))
    info = parse_info(query_optional(server, b"INFO") or b"")
    if info.get("cluster_enabled") == "1":
        info |= parse_info(query_optional(server, b"CLUSTER", b"INFO") or b"")
    settings: dict[str, str] = {}
    for name in ("appendfsync", "min-replicas-to-write"):
        settings |= parse_pairs(query_optional(server, b"CONFIG", b"GET", name))
    before, clock = time.time(), query_optional(server, b"TIME")
    ahead = None if clock is None else int(clock[0]) + int(clock[1]) / 1e6 - (before + time.time()) / 2
    names = sorted({command_name(probe).split()[0] for probes in PROBES.values() for probe in probes})
    known = query_optional(server, b"COMMAND", b"INFO", *names) or ()
    valkey = "valkey_version" in info or hello.get("server") == "valkey"
    version = info.get("valkey_version") or info.get("redis_version") or hello.get("version") or ""
    return ServerFacts(
        "Valkey" if valkey else "Redis",
        str(version),
        int(hello["proto"]) if "proto" in hello else None,
        ahead,
        info,
        settings,
        [name for name, reply in zip(names, known, strict=False) if not reply],
        node,
    )


def refused_features(servers: Servers, key: str, queues: bool, waits: Sequence[str]) -> dict[str, str]:
    """Return the server's error for each script, and each command without a harmless probe, that it refuses.

    Args:
        key: A key that the user may access. It selects the node.
        queues: Include the scripts and commands of queues.
        waits: The durability commands in use.
    """
    probes: dict[str, Command] = {
        f"script {name}": (b"EVAL", script.dry_run(), 1, key)
        for name, script in sorted(LOADED.items())
        if queues or not name.startswith("queue/")
    }
    probes["the Lua library cmsgpack"] = (b"EVAL", "return cmsgpack.unpack(cmsgpack.pack(0))", 1, key)
    if queues:
        # Scripts declare a queue's base key and derive the others, which share its hash tag.
        probes["undeclared keys in scripts"] = (b"EVAL", "return redis.call('EXISTS', KEYS[1] .. ':x')", 1, key)
    for name in waits:
        probes[name] = (name.encode(), *WAIT_PROBES[name])
    replies = servers.run([(key, probe) for probe in probes.values()])
    refused = {name: reply for name, reply in zip(probes, replies, strict=True) if isinstance(reply, StreamUnusable)}
    # Key permissions and redirections have their own findings.
    found = {name: str(error) for name, error in refused.items() if error.code == "ERR" or is_refusal(error)}
    if queues and not found:
        checks = [[part.replace(STREAM_KEY, key) for part in probe] for probe in QUEUE_WRITES]
        replies = servers.run([(key, (b"EVAL", _CHECK_COMMAND, 1, key, *check)) for check in checks])
        for (name, *_), reply in zip(checks, replies, strict=True):
            if reply == 0 or "Invalid command" in str(reply):
                found[name] = "denied by the ACL" if reply == 0 else "unknown command"
    return found


def denied_probes(
    servers: Servers, key_of: Callable[[str], str], probes: Sequence[tuple[str, Command]]
) -> list[tuple[str, Command]]:
    """Run (stream, probe) pairs in one round trip, and return those that the server denies or lacks."""
    calls = []
    for stream, probe in probes:
        key = key_of(stream)
        placeholders = {STREAM_KEY: key, METADATA_KEY: f"{key}:relay"}
        calls.append((key, tuple(placeholders.get(part, part) for part in probe)))
    replies = servers.run(calls) if calls else []
    return [
        probe
        for probe, reply in zip(probes, replies, strict=True)
        if is_refusal(reply) or (isinstance(reply, TransportError) and reply.code == "NOPERM")
    ]
