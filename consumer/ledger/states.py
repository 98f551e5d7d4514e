"""The digest by which `Order.LATEST` tells a change from a state that was sent again.

It covers the ID of the event that the row of ``entity_versions`` names. A worker of 0.8.0 replaces that ID and leaves
the digest, which then matches no event.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from decimal import MAX_PREC, Context, Decimal

import msgspec

from outbox.transport import Delivery

_EXACT = Context(prec=MAX_PREC)
#: Larger whole numbers keep their exponent, because converting them is slow.
_MAX_DIGITS = 100


def _number(text: str) -> Decimal | int:
    """Return one form for all spellings of a number. Amounts may differ by less than a float resolves."""
    number = Decimal(text).normalize(_EXACT)
    if number.adjusted() < _MAX_DIGITS and number == int(number):
        return int(number)
    return number


_DECODER = msgspec.json.Decoder(float_hook=_number)
_ENCODER = msgspec.json.Encoder(order="sorted", decimal_format="number")


def state_digest(delivery: Delivery, event_id: str) -> int:
    """Return a signed 64-bit digest of an event's type and payload. The formatting of its JSON does not count."""
    data = delivery.fields.get(b"data", b"")
    with suppress(msgspec.DecodeError, ValueError, ArithmeticError, RecursionError):  # other data is compared as bytes
        data = _ENCODER.encode(_DECODER.decode(data))
    parts = (event_id.encode(), delivery.fields[b"type"], data)
    digest = hashlib.sha256(b"\0".join(parts)).digest()
    return int.from_bytes(digest[:8], signed=True)
