"""The part of a consumer's report that tells a producer what became of its events.

It comes from one snapshot of the consumer's database, so it stays right if that database is restored. An event has
finished if its batch is complete there and the list of failures, which must reach back to that batch, omits it.
"""

from __future__ import annotations

import uuid
from typing import Final, Literal

import msgspec

#: Unresolved failures that a report lists, and likewise discarded ones.
LISTED_FAILURES: Final = 100

FailureState = Literal["waiting", "dead", "discarded"]


class ListedFailure(msgspec.Struct, frozen=True, array_like=True):
    """An event that the consumer has not applied. `cause` is the exception class, or else the reason code."""

    id: uuid.UUID
    state: FailureState
    cause: str


class CompleteBatches(msgspec.Struct, frozen=True, array_like=True):
    """The batches (`after`, `through`] of a stream, all of whose events have reached the consumer's database.

    Attributes:
        label: The `Marker.label` of batch `through` or a later one. A restored outbox reuses batch numbers.
    """

    after: int
    through: int
    label: str


class Outcomes(msgspec.Struct, frozen=True):
    """What one consumer's database holds.

    Attributes:
        batches: By qualified stream.
        failures: The newest unresolved ones, followed by the newest discarded ones.
        listed_seconds: Every event that first failed within this time before the snapshot is listed. None if all are.
        start_times: By topic, the Redis time before which a consumer with ``start="latest"`` skips events.
    """

    batches: dict[str, CompleteBatches]
    failures: list[ListedFailure]
    listed_seconds: float | None
    start_times: dict[str, float]
