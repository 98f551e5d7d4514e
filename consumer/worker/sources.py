"""The sources of a worker's deliveries: each topic or queue, and the events that wait in PostgreSQL."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from outbox.transport import Delivery, topic_of

#: The source of the deliveries that are leased from PostgreSQL. No topic has this name.
RETRIES: Final = ":retries"


def source_of(delivery: Delivery) -> str:
    if isinstance(delivery, LeasedRetry):
        return RETRIES
    return topic_of(delivery.stream)


def claimed(deliveries: Iterable[Delivery]) -> list[Delivery]:
    """Return the deliveries that are pending in Redis."""
    return [delivery for delivery in deliveries if not isinstance(delivery, LeasedRetry)]


def leased(deliveries: Iterable[Delivery]) -> list[LeasedRetry]:
    """Return the deliveries that are leased from PostgreSQL."""
    return [delivery for delivery in deliveries if isinstance(delivery, LeasedRetry)]


def deliveries_by_source(deliveries: Iterable[Delivery]) -> dict[str, list[Delivery]]:
    groups = defaultdict[str, list[Delivery]](list)
    for delivery in deliveries:
        groups[source_of(delivery)].append(delivery)
    return groups


def items_by_source(items: Iterable[Item]) -> dict[str, list[Item]]:
    groups = defaultdict[str, list[Item]](list)
    for item in items:
        groups[source_of(item.delivery)].append(item)
    return groups
