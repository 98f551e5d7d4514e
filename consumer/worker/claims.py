"""Renew a process's claims, release unstarted deliveries, and reclaim those that other processes left pending.

A claim expires when it is not renewed for ``CONSUMER_CLAIM_SECONDS``, by the Redis clock. Claims are advisory: the
ledger guarantees that an event is applied once, so a process that lost its claims (frozen, or disconnected from Redis)
can safely finish its work.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from consumer.worker.background import BackgroundTask
from outbox.errors import GroupLost, StreamUnusable, TransportError
from outbox.transport import Delivery, Transport
from outbox.transport.redis.replies import is_refusal
from outbox.transport.types import READ_BYTES, bytes_of

_log = logging.getLogger("consumer.claims")

#: Renewals per claim period.
_RENEWALS = 3
#: Retry delay after a Redis failure.
_RETRY_SECONDS = 1.0


class Claims:
    """Renews claims while the worker runs handlers, and releases them.

    The renewal thread exists only while deliveries are held. It needs the GIL, so a C extension that holds the GIL for
    too long causes the claims to expire.

    Args:
        held: Returns the deliveries to renew. Called from the renewal thread.
    """

    def __init__(
        self,
        transport: Transport,
        group: str,
        process_name: str,
        claim_seconds: float,
        held: Callable[[], Sequence[Delivery]],
    ) -> None:
        self._transport, self._group, self._process_name, self._held = transport, group, process_name, held
        self._interval_seconds = claim_seconds / _RENEWALS
        self._renewal = BackgroundTask("renew-claims", self._interval_seconds, lambda: bool(held()), self._try_renewal)
        self._request_lock = threading.Lock()  # prevents renewing a delivery that was just released
        self._lost: set[tuple[str, str]] = set()

    def keep(self) -> None:
        """Renew claims until no deliveries are held."""
        self._renewal.start()

    def release(self, deliveries: Sequence[Delivery]) -> None:
        """Release deliveries immediately. `held` must no longer return them, unless `close` was called.

        Raises:
            TransportError: Redis failed; other workers reclaim them later.
        """
        with self._request_lock:
            self._transport.hand_back(self._group, self._process_name, deliveries)

    def close(self) -> None:
        """Stop renewing claims."""
        self._renewal.close()

    def _try_renewal(self) -> float | None:
        try:
            self._renew()
        except Exception as error:
            if not self._renewal.is_closed:
                _log.log(
                    logging.DEBUG if isinstance(error, TransportError) else logging.ERROR,
                    "cannot renew claims; will retry: %s",
                    error,
                    extra={"action": "not_renewed"},
                    exc_info=None if isinstance(error, TransportError) else error,
                )
            return min(self._interval_seconds, _RETRY_SECONDS)
        return None

    def _renew(self) -> None:
        with self._request_lock:
            if self._renewal.is_closed:
                return
            requested = self._held()
            renewed = {_name(d) for d in self._transport.renew(self._group, self._process_name, requested)}
        # Deliveries that are no longer held were acknowledged during the renewal.
        lost = {_name(d) for d in requested} & {_name(d) for d in self._held()} - renewed
        new, self._lost = lost - self._lost, lost
        if new:
            _log.warning(
                "lost claim: %d deliveries were reclaimed by other workers (this process was frozen or "
                "disconnected) or lost by Redis; the ledger prevents duplicate effects; the first is %s %s",
                len(new),
                *min(new),
                extra={"action": "claim_lost", "lost": len(new)},
            )


def _name(delivery: Delivery) -> tuple[str, str]:
    return delivery.stream, delivery.receipt


@dataclass(slots=True)
class PendingScanner:
    """Scans a group's pending deliveries, one page per stream at a time."""

    transport: Transport
    group: str
    process_name: str
    idle_seconds: float
    #: The error, if the server refused a command of the last scan.
    refusal: TransportError | None = None
    _cursors: dict[str, str | None] = field(default_factory=dict)
    _finished: set[str] = field(default_factory=set)  # streams that the current scan has completed

    def claim(self, streams: Sequence[str], count: int) -> tuple[list[Delivery], int, bool]:
        """Reclaim up to `count` deliveries per stream, leaving the remaining streams for later after READ_BYTES.

        Returns:
            The deliveries, the number of entries deleted while pending, and whether more may be due.

        Raises:
            TransportError: Redis failed.
        """
        found: list[Delivery] = []
        missing = size = 0
        more, refusal = False, None
        for stream in streams:
            if stream in self._finished:
                continue
            if size >= READ_BYTES:
                return found, missing, True
            try:
                claim = self.transport.claim(
                    self.group, self.process_name, stream, self.idle_seconds, count, self._cursors.get(stream)
                )
            except (GroupLost, StreamUnusable) as error:
                refusal = error if is_refusal(error) else refusal
                continue  # keep the other streams' deliveries; the next read handles other errors
            self._cursors[stream] = claim.cursor
            if claim.cursor is None:
                self._finished.add(stream)
            else:
                more = True
            found += claim.deliveries
            size += bytes_of(claim.deliveries)
            missing += len(claim.missing)
            log_deleted(self.group, stream, claim.missing)
        self.refusal = refusal
        if not more:
            self._finished.clear()
        return found, missing, more


def log_deleted(group: str, stream: str, receipts: Sequence[str]) -> None:
    """Report pending entries that a claim found deleted, if there are any."""
    if receipts:
        _log.error(
            "%d entries of stream %s were deleted while pending for %s, the first is %s: stop the external "
            "client that trims or deletes unacknowledged entries",
            len(receipts),
            stream,
            group,
            receipts[0],
            extra={"action": "pending_deleted", "stream": stream, "missing": len(receipts)},
        )
