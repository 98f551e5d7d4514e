"""Server configuration and permission checks for the doctor commands."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from outbox.errors import TransportError
from outbox.transport.redis.replies import parse_info, parse_pairs, query_optional
from outbox.transport.redis.servers import Command, Server, Servers
from outbox.transport.stream.probes import METADATA_KEY, PROBES, STREAM_KEY, command_name
from outbox.transport.types import ServerFacts


def server_facts(server: Server, node: str) -> ServerFacts:
    """Return a server's diagnostics, omitting those that it denies."""
    hello = parse_pairs(query_optional(server, b"HELLO"))
    info = parse_info(query_optional(server, b"INFO") or b"")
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


def denied_probes(
    servers: Servers, key_of: Callable[[str], str], probes: Sequence[tuple[str, Command]]
) -> list[tuple[str, Command]]:
    """Run (stream, probe) pairs in one round trip, and return those that fail with NOPERM."""
    calls = []
    for stream, probe in probes:
        key = key_of(stream)
        placeholders = {STREAM_KEY: key, METADATA_KEY: f"{key}:relay"}
        calls.append((key, tuple(placeholders.get(part, part) for part in probe)))
    replies = servers.run(calls) if calls else []
    return [
        probe
        for probe, reply in zip(probes, replies, strict=True)
        if isinstance(reply, TransportError) and reply.code == "NOPERM"
    ]
