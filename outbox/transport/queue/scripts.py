"""The Lua scripts of a queue. Each file documents its arguments and reply."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from outbox.envelope import QUEUE_PREFIX
from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.types import or_raise

_log = Logger("outbox.transport.list")

CLAIM = Script.of("queue/queue", "queue/queue_claim", flags="allow-oom")
HOLD = Script.of("queue/queue", "queue/queue_hold", flags="allow-oom")
SETTLE = Script.of("queue/queue", "queue/queue_settle", flags="allow-oom")
INSPECT = Script.of("queue/queue", "queue/queue_inspect")
GROUP = Script.of("queue/queue", "queue/queue_group", flags="allow-oom")  # draining a full server needs a consumer
DELAYED = Script.of("queue/queue", "queue/queue_delayed", flags="allow-oom")
PUBLISH = Script.of("queue/queue", "redis/pieces", "queue/queue_publish")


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


class QueueScripts:
    """Runs a script on one queue or on several."""

    def __init__(self, run: ScriptRunner) -> None:
        self.run = run

    def on_queue(self, stream: str, script: Script, *arguments: Any) -> Any:
        """Run a script on one queue. An error reply raises `TransportError`."""
        (reply,) = self.run(script, [(stream, arguments)])
        return or_raise(reply)

    def on_each(
        self, streams: Sequence[str], script: Script, arguments: tuple[Any, ...], level: int
    ) -> list[tuple[str, Any]]:
        """Run a script on each queue. Unusable queues are logged and skipped.

        Raises:
            TransportError: No queue is usable.
        """
        found, failed = [], []
        replies = self.run(script, [(stream, arguments) for stream in streams])
        for stream, reply in zip(streams, replies, strict=True):
            if isinstance(reply, TransportError):
                _log.log(
                    level,
                    "skipping queue %s: %s",
                    stream.removeprefix(QUEUE_PREFIX),
                    reply,
                    extra={"action": "queue_failed", "stream": stream},
                )
                failed.append(reply)
            else:
                found.append((stream, reply))
        if failed and not found:
            raise failed[0]
        return found
