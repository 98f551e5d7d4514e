"""Claims on running jobs: renewal, release, takeover and expiry."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Sequence
from typing import Any

from outbox.errors import TransportError
from outbox.loggers import Logger
from outbox.transport.queue.codec import decode_text, parse_deliveries, split_receipt
from outbox.transport.queue.scripts import CLAIM, HOLD, QueueScripts, log_lost
from outbox.transport.redis.replies import raise_unless_recoverable
from outbox.transport.types import Claim, Delivery

_log = Logger("outbox.transport.list")

#: Maximum jobs per queue that one `ListTransport.reclaim` call requeues.
RECLAIM_LIMIT = 128


class QueueClaims:
    """Reads and changes the claims of jobs that were delivered and not acknowledged."""

    def __init__(self, scripts: QueueScripts, claim_ms: int, history_size: int) -> None:
        self._scripts = scripts
        self._claim_ms = claim_ms
        self._history_size = history_size

    def take_over(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None
    ) -> Claim:
        """Claim one page of the jobs that have been idle for `idle_seconds`."""
        jobs, lost, next_cursor = self._scripts.on_queue(
            stream,
            CLAIM,
            "overdue",
            self._claim_ms,
            count,
            self._history_size,
            group,
            consumer,
            secrets.token_hex(8),
            round(idle_seconds * 1000),
            cursor or "",
        )
        return Claim(
            parse_deliveries(stream, jobs),
            [each.decode(errors="replace") for each in lost],
            next_cursor.decode() or None,
        )

    def requeue_expired(self, streams: Sequence[str]) -> int:
        """Requeue up to `RECLAIM_LIMIT` abandoned jobs per queue, and return their number."""
        arguments = ("reclaim", self._claim_ms, RECLAIM_LIMIT, self._history_size, "", "", "")
        requeued = 0
        for stream, (_, lost, ready) in self._scripts.on_each(streams, CLAIM, arguments, logging.DEBUG):
            log_lost(stream, lost)
            requeued += ready
            if ready:
                _log.info(
                    "%d jobs of %s were requeued because their claims expired",
                    ready,
                    stream,
                    extra={"action": "reclaimed", "stream": stream, "jobs": ready},
                )
        return requeued

    def owned_by(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        """Return up to `count` jobs that `consumer` holds."""
        jobs, _, _ = self._scripts.on_queue(
            stream, CLAIM, "left", self._claim_ms, count, self._history_size, group, consumer, ""
        )
        return parse_deliveries(stream, jobs)

    def update(
        self,
        mode: str,
        consumer: str,
        owner: str,
        counts: Sequence[tuple[Delivery, int | str]],
        include_failed: bool = True,
    ) -> list[Delivery]:
        """Update and return the deliveries of `owner`. `include_failed` also returns those of failed queues."""
        calls: dict[str, list[Any]] = {}
        for delivery, count in counts:
            arguments = calls.setdefault(delivery.stream, [mode, self._claim_ms, consumer, owner])
            arguments += [*split_receipt(delivery.receipt), count]
        replies = self._scripts.run(HOLD, [(stream, tuple(arguments)) for stream, arguments in calls.items()])
        raise_unless_recoverable(replies)
        owned: dict[str, set[str] | None] = {
            stream: None if isinstance(reply, TransportError) else set(map(decode_text, reply))
            for stream, reply in zip(calls, replies, strict=True)
        }
        return [
            d for d, _ in counts if (include_failed if (receipts := owned[d.stream]) is None else d.receipt in receipts)
        ]
