"""The Lua scripts of a queue. Each file documents its arguments and reply."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from outbox.transport.redis.scripts import Script

_log = logging.getLogger("outbox.transport.list")

CLAIM = Script.of("queue/queue", "queue/queue_claim", flags="allow-oom")
HOLD = Script.of("queue/queue", "queue/queue_hold", flags="allow-oom")
SETTLE = Script.of("queue/queue", "queue/queue_settle", flags="allow-oom")
INSPECT = Script.of("queue/queue", "queue/queue_inspect")
GROUP = Script.of("queue/queue", "queue/queue_group", flags="allow-oom")  # draining a full server needs a consumer
PUBLISH = Script.of("queue/queue", "queue/queue_publish")


def log_lost(stream: str, lost: Sequence[bytes]) -> None:
    """Log the jobs that `CLAIM` found without data."""
    if lost:
        _log.error(
            "%d jobs of %s lost their data (DEL or eviction); the relay republishes those in the outbox; first: %s",
            len(lost),
            stream,
            lost[0].decode(errors="replace"),
            extra={"action": "jobs_lost", "stream": stream, "lost": len(lost)},
        )
