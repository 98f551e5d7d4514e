"""The digest by which `Order.LATEST` tells a change from a state that was sent again.

It covers the ID of the event that the row of ``entity_versions`` names. A worker of 0.8.0 replaces that ID and leaves
the digest, which then matches no event.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from decimal import Decimal

import msgspec

from outbox.transport import Delivery

_DECODER = msgspec.json.Decoder(float_hook=Decimal)  # amounts may differ by less than a float resolves
_ENCODER = msgspec.json.Encoder(order="sorted", decimal_format="number")


def state_digest(delivery: Delivery, event_id: str) -> int:
    """Return a signed 64-bit digest of an event's type and payload. JSON's spacing and order of keys do not count."""
    data = delivery.fields.get(b"data", b"")
    with suppress(msgspec.DecodeError, ValueError, ArithmeticError, RecursionError):  # other data is compared as bytes
        data = _ENCODER.encode(_DECODER.decode(data))
    parts = (event_id.encode(), delivery.fields[b"type"], data)
    digest = hashlib.sha256(b"\0".join(parts)).digest()
    return int.from_bytes(digest[:8], signed=True)
