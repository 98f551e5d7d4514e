"""The reference model: an in-memory specification of the guarantees.

`make models` applies the same random operations to this model and to real servers under faults, and compares them.
`Outbox` specifies stream contents and `Effects` handler effects. `restore_promises` covers databases that are restored,
copied or moved, and `job_promises` covers tasks and schedules. Each `check_*` method states guarantees.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Event:
    """An event about the entity `key`, published to `stream`."""

    id: str
    stream: str
    key: str


class Outbox:
    """Recorded events and the stream contents that they permit.

    Args:
        max_backlog: Maximum unacknowledged events per stream. Further events must stay in the outbox.

    Attributes:
        committed: Events in commit order.
        open: Uncommitted events by writer.
        lost_in_restore: IDs of committed events lost in a PostgreSQL restore. They may have been published.
    """

    def __init__(self, max_backlog: int) -> None:
        self._max_backlog = max_backlog
        self.committed: list[Event] = []
        self.open: dict[str, list[Event]] = {}
        self.lost_in_restore: set[str] = set()
        self._savepoints: dict[str, list[int]] = {}

    # --- producer operations

    def record(self, writer: str, events: Sequence[Event]) -> None:
        self.open.setdefault(writer, []).extend(events)

    def savepoint(self, writer: str) -> None:
        self._savepoints.setdefault(writer, []).append(len(self.open.setdefault(writer, [])))

    def has_savepoint(self, writer: str) -> bool:
        return writer in self._savepoints

    def back_to_savepoint(self, writer: str) -> None:
        del self.open[writer][self._savepoints[writer][-1] :]

    def commit(self, writer: str) -> None:
        self.committed += self.open[writer]
        self.roll_back(writer)

    def roll_back(self, writer: str) -> None:
        del self.open[writer]
        self._savepoints.pop(writer, None)

    def restore(self, events: int) -> None:
        """Keep only the first `events` committed events, and abort open transactions."""
        self.lost_in_restore |= {event.id for event in self.committed[events:]}
        del self.committed[events:]
        self.open, self._savepoints = {}, {}

    # --- guarantees

    def check_stream(self, stream: str, ids: Sequence[str], done: Collection[str], repeated: bool) -> None:
        """Check the stream invariants, which hold during any fault.

        Args:
            ids: Event IDs in stream order.
            done: Events that every group has acknowledged or that were deleted externally.
            repeated: Whether data loss may have caused republishing.
        """
        known = {event.id for event in self.committed} | self.lost_in_restore
        assert set(ids) <= known, f"{stream} has events that are not committed: {set(ids) - known}"

        twice = [event_id for event_id, times in Counter(ids).items() if times > 1]
        assert repeated or not twice, f"{stream} has events twice: {twice}"

        waiting = len(set(ids) - set(done))
        assert repeated or waiting <= self._max_backlog, f"{stream} exceeds its backlog limit: {waiting} events"

        # The events of a key appear in commit order.
        places = {event_id: place for place, event_id in reversed(list(enumerate(ids)))}
        before: dict[str, Event] = {}
        for event in self.committed:
            if event.stream == stream:
                earlier = before.get(event.key)
                if event.id in places and earlier and earlier.id not in done:
                    assert places.get(earlier.id, len(ids)) < places[event.id], f"{stream}: {event} is before {earlier}"
                before[event.key] = event

    def check_batch(self, before: Sequence[str], now: Sequence[str], done: Collection[str]) -> None:
        """A sealed batch never changes, except that fully acknowledged events may be purged."""
        left = [event_id for event_id in before if event_id in now or event_id not in done]
        assert list(now) == left, f"a sealed batch was {before} and is {now}"

    def check_outbox(self, ids: Sequence[str], done: Collection[str]) -> None:
        """Only events that every group has acknowledged are purged from the outbox."""
        missing = {event.id for event in self.committed} - set(ids) - set(done)
        assert not missing, f"the outbox has dropped unacknowledged events: {missing}"

    def check_received(self, group: str, ids: Collection[str]) -> None:
        """Once the system is idle, every group has received every committed event."""
        missing = [event for event in self.committed if event.id not in ids]
        assert not missing, f"{group} never received {missing}"


@dataclass(frozen=True, slots=True, order=True)
class Delivery:
    """An event that may be delivered any number of times and in any order.

    Attributes:
        record: Distinguishes separate events that have the same version. It is the payload.
    """

    type: str
    key: str
    version: int
    record: int = 1


class Effects:
    """Delivered events and the handler effects that they permit.

    Attributes:
        orders: The `consumer.Order` of each type: "any", "key", "latest" or "next".
        discarded: Dead letters that an operator has deleted.
    """

    def __init__(self, orders: dict[str, str]) -> None:
        self.orders = orders
        self.delivered: set[Delivery] = set()
        self.discarded: set[Delivery] = set()
        self._recorded: list[Delivery] = []  # by first delivery
        self._by_key: dict[str, list[Delivery]] = {}  # the events with order "key", by first delivery

    def deliver(self, delivery: Delivery) -> None:
        if self.orders[delivery.type] == "key" and delivery not in self.delivered:
            self._by_key.setdefault(delivery.key, []).append(delivery)
        if delivery not in self.delivered:
            self._recorded.append(delivery)
        self.delivered.add(delivery)

    # --- guarantees

    def check_effects(self, effects: Sequence[Delivery]) -> None:
        """Check the invariants that hold during any fault. `effects` lists the applied events in order."""
        unexpected = set(effects) - self.delivered
        assert not unexpected, f"effects of undelivered events: {unexpected}"

        twice = [event for event, times in Counter(effects).items() if times > 1]
        assert not twice, f"applied twice: {twice}"

        for key, events in self._by_key.items():
            expected = [event for event in events if event not in self.discarded]
            applied = [event for event in effects if event in events]
            assert applied == expected[: len(applied)], f"{key}: applied {applied} out of the order {expected}"

        for (kind, key), versions in _versions(effects).items():
            if self.orders[kind] == "latest":
                assert versions == sorted(set(versions)), f"{kind} of {key}: a stale version was applied: {versions}"
            if self.orders[kind] == "next":
                assert versions == list(range(1, len(versions) + 1)), f"{kind} of {key}: a step is missing: {versions}"

    def check_failures_undone(self, effects: Sequence[Delivery], failing: Collection[Delivery]) -> None:
        """An event whose handler has failed in every attempt has no effect, even if the handler committed first."""
        for event in effects:
            assert event not in failing, f"{event} was applied although its handler failed"

    def check_none_lost(self, effects: Sequence[Delivery], failed: Sequence[Delivery]) -> None:
        """Once the system is idle, each event is applied, stale, or stored exactly once as a retry or dead letter."""
        assert len(failed) == len(set(failed)), f"stored as failed twice: {failed}"
        assert not set(effects) & set(failed), f"both applied and failed: {set(effects) & set(failed)}"
        newest = {name: max(versions) for name, versions in _versions(effects).items()}
        last = {(event.type, event.key): event for event in self._recorded}
        for event in self.delivered - self.discarded - set(effects) - set(failed):
            is_versioned = self.orders[event.type] in ("latest", "next")
            stale = is_versioned and event.version <= newest.get((event.type, event.key), 0)
            assert stale, f"{event} is lost"
            if self.orders[event.type] == "latest" and event == last[event.type, event.key]:
                assert event.version < newest[event.type, event.key], f"{event} reuses a version, and was dropped"

    def check_reuses(self, effects: Sequence[Delivery], reused: Collection[Delivery]) -> None:
        """With order "latest", a late event is not a reuse, unless another event has its version."""
        for event in reused:
            if self.orders[event.type] == "latest":
                earlier = self._recorded[: self._recorded.index(event)]
                rivals = [each for each in effects if each in earlier or each.version == event.version]
                versions = _versions(rivals).get((event.type, event.key), [])
                assert event.version <= max(versions, default=0), f"{event} is dead-lettered, but it is new or late"

    def check_blocked(self, effects: Sequence[Delivery], blocked: Collection[Delivery]) -> None:
        """Once the system is idle, an event is parked for its key only behind an unfinished event of that key."""
        for key, events in self._by_key.items():
            first = next((event for event in events if event not in effects and event not in self.discarded), None)
            assert first not in blocked, f"{key}: {first} is parked, but no earlier event is unfinished"

    def check_all_done(self, effects: Sequence[Delivery]) -> None:
        """After the handlers are fixed and dead letters requeued, every applicable event is applied."""
        done = _versions(effects)
        for (kind, key), received in _versions(sorted(self.delivered - self.discarded)).items():
            versions = done.get((kind, key), [])
            if self.orders[kind] == "latest":
                assert versions[-1:] == received[-1:], (
                    f"{kind} of {key}: version {received[-1]} is missing from {versions}"
                )
            elif self.orders[kind] == "next":
                steps = next(n for n in range(len(received) + 1) if n + 1 not in received)
                assert len(versions) == steps, f"{kind} of {key}: expected {steps} versions, applied {versions}"
            else:
                assert sorted(versions) == received, f"{kind} of {key}: delivered {received}, applied {versions}"


def _versions(events: Sequence[Delivery]) -> dict[tuple[str, str], list[int]]:
    """Group versions by type and key, preserving order."""
    found: dict[tuple[str, str], list[int]] = {}
    for event in events:
        found.setdefault((event.type, event.key), []).append(event.version)
    return found
