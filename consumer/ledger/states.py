"""The digest by which `Order.LATEST` tells a change from a state that was sent again.

It covers the ID of the event that the row of ``entity_versions`` names. A stored row may have the digest of an earlier
event, which then matches none.

Its low bits describe the event's scope, and are zero for an empty one. They count only in a row that lacks a
``tenant_digest``, where nothing else tells two tenants apart. A worker of 0.9.0 reads them in every row.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from decimal import MAX_PREC, Context, Decimal

import msgspec

from outbox.envelope.scope import ContextScope
from outbox.transport import Delivery

_EXACT = Context(prec=MAX_PREC)
#: Larger whole numbers keep their exponent, because converting them is slow.
_MAX_DIGITS = 100
_SCOPE_MASK = 2**24 - 1


def _number(text: str) -> Decimal | int:
    """Return one form for all spellings of a number. Amounts may differ by less than a float resolves."""
    number = Decimal(text).normalize(_EXACT)
    if number.adjusted() < _MAX_DIGITS and number == int(number):
        return int(number)
    return number


_DECODER = msgspec.json.Decoder(float_hook=_number)
_ENCODER = msgspec.json.Encoder(order="sorted", decimal_format="number")


def state_digest(delivery: Delivery, event_id: str, scope: ContextScope) -> int:
    """Return a signed 64-bit digest of an event's type, payload and scope. The JSON's formatting does not count."""
    data = delivery.fields.get(b"data", b"")
    with suppress(msgspec.DecodeError, ValueError, ArithmeticError, RecursionError):  # other data is compared as bytes
        data = _ENCODER.encode(_DECODER.decode(data))
    parts = (event_id.encode(), delivery.fields[b"type"], data)
    digest = _hash(b"\0".join(parts)) & ~_SCOPE_MASK
    if not scope:
        return digest
    return digest | max(1, _hash(_ENCODER.encode(scope)) & _SCOPE_MASK)


def is_same_state(first: int, second: int) -> bool:
    """Return whether two digests have the same type and payload."""
    return first & ~_SCOPE_MASK == second & ~_SCOPE_MASK


def are_different_scopes(first: int, second: int) -> bool:
    """Return whether both digests have a scope, and not the same one."""
    first_scope = first & _SCOPE_MASK
    second_scope = second & _SCOPE_MASK
    return bool(first_scope and second_scope) and first_scope != second_scope


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:8], signed=True)
