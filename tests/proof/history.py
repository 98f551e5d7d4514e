"""An executable specification of the guarantees that hold under any fault.

Each rule returns the events of a recorded `History` that violate it. The rules use no server and no library code.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Set
from dataclasses import dataclass
from operator import le, lt
from typing import NamedTuple


class Event(NamedTuple):
    """An observed event. All fields are compared, so an altered event counts as a different one."""

    id: str
    type: str
    key: str
    version: int


@dataclass(frozen=True)
class History:
    """The observations for one topic and one consumer.

    Attributes:
        committed: Events whose transactions committed.
        published: Stream entries in order, including duplicates.
        delivered: Events that the ledger records as processed.
        applied: Handler effects, in order for each key.
        latest: Types handled with `Order.LATEST`.
        doubtful: Events that may have committed before PostgreSQL lost data. They are allowed to appear.
    """

    committed: Set[Event]
    published: Collection[Event]
    delivered: Collection[Event]
    applied: Collection[Event]
    latest: Set[str] = frozenset()
    doubtful: Set[Event] = frozenset()


def phantoms(run: History) -> Iterable[Event]:
    """Only committed events are published, delivered or applied."""
    return {*run.published, *run.delivered, *run.applied} - run.committed - run.doubtful


def unpublished(run: History) -> Iterable[Event]:
    """Every committed event is published."""
    return run.committed - {*run.published}


def undelivered(run: History) -> Iterable[Event]:
    """Every committed event is in the ledger."""
    return run.committed - {*run.delivered}


def unapplied(run: History) -> Iterable[Event]:
    """Every committed event is applied or, with Order.LATEST, superseded by an equal or newer version."""
    newest = {(event.type, event.key): event.version for event in sorted(run.applied, key=lambda event: event.version)}
    for event in run.committed - {*run.applied}:
        if event.type not in run.latest or event.version > newest.get((event.type, event.key), -1):
            yield event


def repeated(run: History) -> Iterable[Event]:
    """No event is applied twice."""
    return (event for event, times in Counter(run.applied).items() if times > 1)


def disordered(run: History) -> Iterable[Event]:
    """The events of a key are first published in version order."""
    published = (event for event in dict.fromkeys(run.published) if event in run.committed)
    return _behind(published, lambda event: event.key, lt)


def outdated(run: History) -> Iterable[Event]:
    """With Order.LATEST, the applied versions of committed events strictly increase."""
    applied = (event for event in dict.fromkeys(run.applied) if event.type in run.latest and event not in run.doubtful)
    return _behind(applied, lambda event: (event.type, event.key), le)


def _behind(
    events: Iterable[Event], group: Callable[[Event], Hashable], is_behind: Callable[[int, int], bool]
) -> Iterator[Event]:
    """Yield the events whose version is behind an earlier event of their group."""
    newest: dict[Hashable, int] = {}
    for event in events:
        before = newest.setdefault(group(event), -1)
        if is_behind(event.version, before):
            yield event
        newest[group(event)] = max(event.version, before)


RULES = (phantoms, unpublished, undelivered, unapplied, repeated, disordered, outdated)


def violations(run: History) -> dict[str, str]:
    """Describe each violated rule, with a count and examples, keyed by the rule's name."""
    broken = {rule: sorted(rule(run)) for rule in RULES}
    return {
        rule.__name__: f"{rule.__doc__} Violated by {len(events)} events, including {', '.join(map(str, events[:3]))}"
        for rule, events in broken.items()
        if events
    }
