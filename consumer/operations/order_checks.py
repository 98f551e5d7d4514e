"""The doctor's checks that a consumer's handlers state what events with versions need."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice

from consumer.handlers import Consumer
from consumer.handlers.validation import check_version_scopes
from outbox.doctor import Finding, error, ok
from outbox.errors import SettingsError, TransportError, UndecodableEntry
from outbox.transport import Router
from outbox.transport.reports import NO_ORDER_REMEDY

#: The newest entries that are read from each stream.
_SAMPLE = 1000


def check_across_types(consumer: Consumer) -> Iterator[Finding]:
    try:
        check_version_scopes(consumer.name, consumer.handler_table)
    except SettingsError as refusal:
        yield error("across-types", str(refusal), "Correct this, or the consumer will not start.")


def check_stated_orders(
    router: Router, consumer: Consumer, streams: Sequence[str], parked: Iterable[tuple[str, str]]
) -> Iterator[Finding]:
    """Report the handlers without an order whose events are known to have versions.

    Args:
        parked: The topics and types of the events that already wait for an order.
    """
    table = consumer.handler_table
    if not any(handler.needs_order for handler in table.entries.values()):
        return
    versioned = {*parked, *_recorded_types(router, consumer.topics), *_published_types(router, streams)}
    if types := sorted({type for topic, type in versioned if table.needs_order(topic, type)}):
        yield error(
            "handler-order",
            f"events of {', '.join(map(repr, types))} have versions, but their handlers state no order, so they are "
            "parked",
            f"{NO_ORDER_REMEDY}.",
        )
    else:
        yield ok("handler-order", "no event with a version was found for a handler that states no order")


def _recorded_types(router: Router, topics: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the topics and types of recorded tables."""
    for topic, listing in router.streams.outboxes.listings(topics).items():
        if not isinstance(listing, TransportError):
            for recording in listing.recordings.values():
                yield topic, f"{recording.type}.saved"
                yield topic, f"{recording.type}.deleted"


def _published_types(router: Router, streams: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the topic and type of each recent event that has a version. Other checks report an unusable stream."""
    for stream in streams:
        entries = chain.from_iterable(router.streams.lost_entries.candidates(stream))
        with suppress(TransportError):
            for entry in islice(entries, _SAMPLE):
                with suppress(UndecodableEntry):
                    event = entry.event()
                    if event.version is not None:
                        yield event.topic, event.type
