"""Compare one consumer's effects and reports with the events that the producers committed."""

from collections import Counter
from typing import NamedTuple

MISSED = "missed events that it must receive"
APPLIED_TWICE = "applied events twice"
TOO_OLD = "applied events from before its start"
UNJUSTIFIED_GAP = "has an unfinished or false gap"


class Committed(NamedTuple):
    """A row of a producer's journal. Its transaction committed after `written_at`, in Unix seconds."""

    event_id: str
    outbox: str
    topic: str
    written_at: float


def violations(journal, effects, gaps, *, owed_since, forbidden):
    """Return the evidence for each violated invariant.

    The outboxes retain every event, so no gap may remain.

    Args:
        effects: The event ID of each effect.
        owed_since: The consumer must apply every event written after this time.
        forbidden: The IDs of the events that it must not apply.
    """
    applied = Counter(effects)
    missing = [event for event in journal if event.event_id not in applied]
    evidence = {
        MISSED: [event for event in missing if event.written_at > owed_since],
        APPLIED_TWICE: [event_id for event_id, count in applied.items() if count > 1],
        TOO_OLD: [event for event in journal if event.event_id in forbidden and event.event_id in applied],
        UNJUSTIFIED_GAP: [(gap.stream, gap.state, gap.cause, gap.events) for gap in gaps],
    }
    return {name: cases for name, cases in evidence.items() if cases}
