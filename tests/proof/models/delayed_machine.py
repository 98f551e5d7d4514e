"""Add delayed events to the relay's machine.

In the model, a delayed event commits when it becomes due, and has a key of its own. `promises.Outbox` then requires
that no stream has it earlier, that it is published once, and that the other events of its real key do not wait for it.
"""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from outbox import Event as Recorded
from outbox import record
from outbox.relay import delayed_events
from outbox.transport import stream_of
from tests.proof.models.promises import Event
from tests.proof.models.relay_machine import LANES, RelayMachine, keys, topics
from tests.proof.models.running import one_of
from tests.proof.models.stepped import SteppedRelay, _suspend_around


class DelayedEventMachine(RelayMachine):
    """Delayed events under the relay's faults, and with relays that fail while they release them."""

    WORK = (*RelayMachine.WORK, "delay", "become_due")
    ALWAYS = ("release_is_interrupted",)

    def __init__(self) -> None:
        super().__init__()
        self._patches.append(mock.patch.multiple(delayed_events, clock=self.clock, _PAGE=2))
        self._patches[-1].start()
        self.waiting: list[Event] = []
        self.waiting_in_backup: list[Event] = []

    def _relay(self) -> SteppedRelay:
        relay = super()._relay()
        _suspend_around(relay._relay._context.store.delayed, "release_due", relay.reach)
        return relay

    @rule(key=keys, topic=topics, number=st.integers(1, 5), commits=st.booleans())
    def delay(self, key: str, topic: str, number: int, commits: bool) -> None:
        day = timedelta(days=1)
        events = [Recorded(topic=topic, type="expired", key=key, payload=n, run_at=day) for n in range(number)]
        with self.db.transaction(force_rollback=not commits):
            record(self.db, *events)
        if commits:
            stream = stream_of(topic, key, LANES[topic])
            self.waiting += [Event(str(event.id), stream, key=str(event.id)) for event in events]
        self.idle = False

    @precondition(lambda self: self.waiting)
    @rule(number=st.integers(1, 5))
    def become_due(self, number: int) -> None:
        due = self.waiting[:number]
        del self.waiting[:number]
        ids = [event.id for event in due]
        self.db.execute("UPDATE outbox_delayed SET due_at = now() WHERE event_id = ANY (%s::uuid[])", (ids,))
        self.model.committed += due
        self.clock.now += 1  # the relays' next check
        self.idle = False

    @precondition(lambda self: self.waiting and self._running())
    @rule(
        name=one_of(lambda self: self._running()),
        at=st.sampled_from(["before release_due", "after release_due"]),
        fate=st.sampled_from(["is frozen", "is killed", "loses the reply"]),
    )
    def release_is_interrupted(self, name: str, at: str, fate: str) -> None:
        self.become_due(3)
        relay = self.relays[name]
        relay.iterate(at)
        if relay.stopped and fate == "is killed":
            self.relay_is_killed(name, at)
        elif relay.stopped and fate == "loses the reply":
            relay.resume("timeout")

    @precondition(lambda self: self.copied != len(self.model.committed))
    @rule()
    def postgres_is_copied(self) -> None:
        super().postgres_is_copied()
        self.waiting_in_backup = list(self.waiting)

    @precondition(lambda self: self.copied is not None and self.copied < len(self.model.committed))
    @rule()
    def postgres_is_restored(self) -> None:
        super().postgres_is_restored()
        self.waiting = list(self.waiting_in_backup)

    @invariant()
    def each_event_is_stored_once(self) -> None:
        waiting = [event_id for (event_id,) in self.db.execute("SELECT event_id::text FROM outbox_delayed")]
        released = [event_id for (event_id,) in self.db.execute("SELECT event_id::text FROM outbox")]
        twice = [event_id for event_id, times in Counter(waiting + released).items() if times > 1]
        assert not twice, f"events are stored twice: {twice}"
        gone = {event.id for event in self.waiting} - set(waiting)
        assert not gone, f"events were released early, or lost: {gone}"
