"""Compare the consumer's effects with the producers' journals, without using the library's code."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from tests.faults.soak.invariants import APPLIED_TWICE, LOST

OUT_OF_ORDER, WRONG_OUTBOX, PHANTOMS = "out of order", "attributed to the wrong outbox", "applied but never committed"


class Change(NamedTuple):
    """An event in a journal, or its effect. Each outbox numbers a key's versions in commit order."""

    event_id: str
    outbox: str | None
    key: str
    version: int


def count_violations(committed: Collection[Change], effects: Sequence[Change]) -> dict[str, int]:
    """Return the number of events that violate each invariant. `effects` is in the order of application."""
    origins = {change.event_id: change for change in committed}
    counts = dict.fromkeys((LOST, APPLIED_TWICE, OUT_OF_ORDER, WRONG_OUTBOX, PHANTOMS), 0)
    applied: set[str] = set()
    newest: dict[tuple[str | None, str], int] = {}
    for effect in effects:
        origin = origins.get(effect.event_id)
        if origin is None:
            counts[PHANTOMS] += 1
        elif effect.event_id in applied:
            counts[APPLIED_TWICE] += 1
        else:
            applied.add(effect.event_id)
            previous = newest.get((origin.outbox, origin.key), 0)
            newest[origin.outbox, origin.key] = max(previous, origin.version)
            counts[OUT_OF_ORDER] += origin.version < previous
            counts[WRONG_OUTBOX] += effect.outbox != origin.outbox
    counts[LOST] = len(origins.keys() - applied)
    return counts
