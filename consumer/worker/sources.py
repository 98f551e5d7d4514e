"""The sources of a worker's deliveries: each topic or queue, and the events that wait in PostgreSQL."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter
from typing import Final

from consumer.ledger import LeasedRetry
from consumer.processing.outcomes import Item
from outbox.transport import Delivery, topic_of

#: The source of the deliveries that are leased from PostgreSQL. No topic has this name.
RETRIES: Final = ":retries"
#: What determines a delivery's source.
_ORIGIN: Final = attrgetter("__class__", "stream")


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
    """Group deliveries. Each fetch of a backlog regroups the rest, so a run from one stream is classified once."""
    groups = defaultdict[str, list[Delivery]](list)
    for _, consecutive in groupby(deliveries, _ORIGIN):
        run = list(consecutive)
        groups[source_of(run[0])] += run
    return groups


def items_by_source(items: Iterable[Item]) -> dict[str, list[Item]]:
    groups = defaultdict[str, list[Item]](list)
    for item in items:
        groups[source_of(item.delivery)].append(item)
    return groups
