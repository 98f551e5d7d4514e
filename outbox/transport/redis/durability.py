"""The WAIT and WAITAOF commands for a durability setting."""

from __future__ import annotations

from outbox.transport.redis.servers import Command
from outbox.transport.types import Wait


def max_wait_seconds(wait: Wait | None) -> float:
    """Return the maximum total duration of the durability waits, in seconds."""
    return sum(wait.timeout_seconds for _ in wait_commands(wait)) if wait else 0.0


def wait_commands(wait: Wait) -> list[Command]:
    """Build the commands that wait for this connection's writes. Each blocks for at most `timeout_seconds`."""
    milliseconds = max(1, round(wait.timeout_seconds * 1000))
    found: list[Command] = []
    if wait.replicas and wait.aof != "all":
        found.append((b"WAIT", wait.replicas, milliseconds))
    if wait.aof != "no":
        found.append((b"WAITAOF", 1, wait.replicas if wait.aof == "all" else 0, milliseconds))
    return found
