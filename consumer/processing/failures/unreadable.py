"""Leave a payload that does not match to a worker with another payload type, as in a rolling deployment.

Workers list the digests of their payload types in Redis. Start times would not tell which release is newer, because old
workers restart too, and a rollback starts them last. So each payload type that runs gets an attempt:

* The event is parked like one without a handler, and its row records the digests that have rejected it.
* A worker with another digest wakes it at once. The others wake it rarely, to see whether that worker still runs.
* It is dead-lettered when every listed digest has rejected it, or after CONSUMER_NO_HANDLER_SECONDS.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from consumer.handlers import Consumer
from consumer.handlers.payload_digests import digest_key
from consumer.handlers.table import CATCH_ALL
from consumer.ledger.retries import UNREADABLE, rejection
from consumer.processing.failures.policy import park
from consumer.processing.outcomes import DEAD, PARKED, Item, Outcome, Readers
from outbox.envelope import Envelope
from outbox.errors import NodeUnavailable, TransportError, TransportUnavailable
from outbox.transport.workers import WorkerRegistry


def find_readers(items: Sequence[Item], consumer: Consumer, registry: WorkerRegistry) -> None:
    """Set the `Item.readers` of decoded items. Reads Redis only if a payload does not match."""
    unreadable = [item for item in items if item.dead_letter and _is_unreadable(item)]
    if not unreadable:
        return
    try:
        listed = [worker.payloads for worker in registry.read() if worker.consumer == consumer.name]
    except (TransportUnavailable, NodeUnavailable):
        listed = None
    except TransportError:  # denied access, for example, which waiting would not resolve
        return
    for item in unreadable:
        assert item.event is not None
        own = handler_digest(consumer.handler_table.payload_digests(), item.event)
        if listed is None:
            item.readers = Readers(own, others=None)
        elif others := frozenset(handler_digest(each, item.event) for each in listed) - {own, ""}:
            item.readers = Readers(own, others)


def park_for_other_readers(item: Item, readers: Readers, rejections: Sequence[str], seconds: float) -> Outcome:
    """Park an event for up to `seconds` if a payload type that has not rejected it may still read it.

    Args:
        rejections: Those that the event's row has recorded.
    """
    row = item.leased_retry
    if row and row.expired and row.reason == "no_handler":
        return DEAD
    if readers.others is not None and all(rejection(digest) in rejections for digest in readers.others):
        return DEAD
    assert item.dead_letter is not None
    park(item, "no_handler", seconds, f"{item.dead_letter.error}; it waits for a worker with another payload type")
    assert item.next_retry is not None
    causes = sorted({*rejections, rejection(readers.own)})
    item.next_retry = replace(item.next_retry, error_class=UNREADABLE, causes=causes, traceback="")
    return PARKED


def _is_unreadable(item: Item) -> bool:
    """Whether decoding has just rejected its payload. A dead letter that awaits `on_dead` is final."""
    return item.dead_letter is not None and item.dead_letter.reason == "payload" and not item.pending_dead_letter


def handler_digest(digests: Mapping[str, str], event: Envelope) -> str:
    """Return the digest of the handler that receives an event, or an empty string if there is none."""
    bound = digests.get(digest_key(event.topic, event.type))
    return bound or digests.get(event.type) or digests.get(CATCH_ALL, "")
