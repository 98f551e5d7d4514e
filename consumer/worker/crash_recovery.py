"""Recover a crashed worker's deliveries. The crash counts against the one that caused it; the others resume.

Recovery is idempotent, because it is repeated if the replacement worker dies before marking it complete: recorded
crashes are already in the ledger, and reclaimed deliveries no longer belong to the dead worker. Deliveries that another
worker has since finished, claimed or leased are left alone.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from consumer.processing.outcomes import Item, Outcome
from consumer.processing.processor import Processor
from consumer.worker.shared_state import CrashRecord
from outbox.envelope import is_queue
from outbox.errors import GroupLost, StreamUnusable, TransportError
from outbox.transport import Delivery, Transport
from outbox.transport.base import Settled

_log = logging.getLogger("consumer.inheritance")

#: An event with more unexplained deliveries than this is a suspected poison message.
SUSPECT_AFTER = 2
#: Maximum deliveries recovered per stream. The rest follow in the next pass, or when their claims expire.
_MOST = 10_000
#: Outcomes that change the status of a waiting job.
_ENDS = (Outcome.APPLIED, Outcome.IGNORED, Outcome.DEAD, Outcome.RETRY, Outcome.PARKED)


@dataclass(slots=True)
class RecoveredDeliveries:
    """Deliveries recovered from a crashed worker.

    Attributes:
        innocent: Deliveries that were not running at the crash.
        suspects: Possible causes. Each runs in isolation and counts as delivered only then.
        told: Number of deliveries that the crash was recorded against.
        held: Number to check again because another transaction, probably the dead worker's, locks their rows.
    """

    innocent: list[Delivery] = field(default_factory=list)
    suspects: list[Delivery] = field(default_factory=list)
    told: int = 0
    held: int = 0


def settle(
    will: CrashRecord,
    processor: Processor,
    transport: Transport,
    group: str,
    name: str,
    streams: Sequence[str],
    estate: RecoveredDeliveries,
) -> None:
    """Take over a crashed worker's deliveries.

    Args:
        name: The replacement worker's name in the group.
        estate: Receives the recovered deliveries. The caller owns them even if this function raises.

    Raises:
        TransportError: Redis failed; retry later.
        DatabaseUnavailable: PostgreSQL failed; retry later.
    """
    _settle_leased(will, processor, transport, estate)
    for stream in streams:
        try:
            left = transport.left(group, will.name, stream, _MOST)
        except (GroupLost, StreamUnusable):
            continue
        if len(will.deliveries) == 1:
            for delivery in [d for d in left if _name(d) in will.deliveries]:
                left.remove(delivery)
                if item := _said(processor, delivery, estate):
                    transport.ack(group, [delivery], *([[item.settled]] if is_queue(stream) else []))
        _take_over(will, left, lambda those: transport.inherit(group, name, will.name, those), estate)
    if estate.innocent or estate.suspects:
        _log.info(
            "took over from %s: %d deliveries, and %d to be run alone",
            will.name, len(estate.innocent), len(estate.suspects), extra={"action": "inherited"},
        )  # fmt: skip


def _name(delivery: Delivery) -> tuple[str, str]:
    return delivery.stream, delivery.receipt


def _take_over(
    will: CrashRecord,
    left: Sequence[Delivery],
    inherit: Callable[[Sequence[Delivery]], list[Delivery]],
    estate: RecoveredDeliveries,
) -> None:
    """Reclaim deliveries. If the crash is unexplained, any may have caused it, so all delivery counts increase."""
    innocent, suspects = [], []
    for delivery in left:
        count = delivery.count + (not will.explained)
        if will.many or _name(delivery) in will.deliveries or count > SUSPECT_AFTER:
            suspects.append(delivery)
        else:
            innocent.append(replace(delivery, count=count))
    estate.innocent += inherit(innocent)
    estate.suspects += [replace(d, count=d.count + 1) for d in inherit(suspects)]


def _settle_leased(will: CrashRecord, processor: Processor, transport: Transport, estate: RecoveredDeliveries) -> None:
    if will.lease is None:
        return
    innocent = []
    for row in processor.leased(will.lease):
        if will.many or row.id in will.rows or not will.explained:
            if item := _said(processor, row, estate):
                tell_ended(transport, [item])
        else:
            innocent.append(row)
    if innocent:
        processor.release(innocent)


def _said(processor: Processor, delivery: Delivery, estate: RecoveredDeliveries) -> Item | None:
    """Record a crash against a delivery. Return None if it could not be recorded."""
    item = processor.died(delivery)
    done = item.outcome not in (None, Outcome.HELD)
    estate.told += done
    estate.held += not done
    return item if done else None


def tell_ended(transport: Transport, items: Sequence[Item]) -> None:
    """Update the Redis status of jobs retried from PostgreSQL. On failure, lookups return a stale status."""
    ended: dict[str, dict[uuid.UUID, Settled]] = {}
    for item in items:
        if is_queue(item.delivery.stream) and item.outcome in _ENDS:
            with suppress(ValueError):  # an external client's entry, without a job ID
                job = item.event.id if item.event else uuid.UUID(item.delivery.receipt)
                ended.setdefault(item.delivery.stream, {})[job] = item.settled
    for stream, some in ended.items():
        try:
            transport.settle(stream, some)
        except TransportError as error:
            _log.debug("not said in queue %s what has become of %d jobs: %s", stream, len(some), error)
