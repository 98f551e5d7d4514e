"""The stored form of a delivery, shared by ``message_failures`` and ``dead_letters``."""

from __future__ import annotations

from outbox.envelope import PRIORITY, is_queue
from outbox.transport import Delivery


def entry_id(delivery: Delivery) -> str:
    """Return the stream entry ID or job ID, without the per-delivery suffix of a job's receipt."""
    return delivery.receipt.partition(":")[0]


def flatten_fields(delivery: Delivery) -> list[bytes]:
    """Return alternating field names and values."""
    return [part for pair in delivery.fields.items() for part in pair]


def priority(delivery: Delivery) -> str:
    """Return a job's priority. Events are ``normal``, because their header of that name belongs to the application."""
    header = delivery.fields.get(PRIORITY.encode())
    if is_queue(delivery.stream) and header in (b"high", b"low"):
        return header.decode()
    return "normal"


def size(delivery: Delivery) -> int:
    """Return the size in bytes of all field names and values."""
    return sum(len(name) + len(value) for name, value in delivery.fields.items())
