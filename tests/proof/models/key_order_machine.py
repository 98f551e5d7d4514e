"""`ConsumerMachine` with `Order.KEY` handlers, whose workers also lose replies and lanes."""

from __future__ import annotations

from typing import ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule

from consumer.ledger import Operations, Selection
from consumer.operations import dead_letters
from tests.proof.models.consumer_machine import GROUP, ORDERS, Bug, ConsumerMachine
from tests.proof.models.running import one_of
from tests.proof.models.stepped import SteppedLaneWorker


class KeyOrderMachine(ConsumerMachine):
    """Three types share each key's order, one of them without a handler at first."""

    WORK = (*ConsumerMachine.WORK, "deliver_in_sequence", "fetching_worker_is_frozen")
    orders: ClassVar[dict[str, str]] = ORDERS | dict.fromkeys(("paid", "step", "new"), "key")
    worker_class = SteppedLaneWorker

    @rule(key=st.sampled_from(["k1", "k2"]), bug=st.sampled_from([None, None, "fails", "rejects"]))
    def deliver_in_sequence(self, key: str, bug: Bug | None) -> None:
        """Deliver three new events of one key. The second may fail."""
        for type, its_bug in (("paid", None), ("step", bug), ("paid", None)):
            self.deliver(type, key, len(self.entries) + 5, 1, its_bug)

    @precondition(lambda self: self._running())
    @rule(name=one_of(lambda self: self._running()), at=st.sampled_from(SteppedLaneWorker.FETCH_POINTS))
    def fetching_worker_is_frozen(self, name: str, at: str) -> None:
        """Suspend the worker around a request to Redis. If it resumes with a timeout, the reply is lost."""
        self.workers[name].iterate(at)

    @rule(seconds=st.sampled_from([100, 4000]))
    def time_passes(self, seconds: int) -> None:
        """Every lease expires, so the next worker to run takes the lane, even from a frozen owner."""
        super().time_passes(seconds)
        self.db.execute("UPDATE consumer_workers SET expires_at = now()")

    @rule(key=st.sampled_from(["k1", "k2"]))
    def dead_letters_are_discarded(self, key: str) -> None:
        operations, query = Operations(GROUP), "SELECT event_id FROM dead_letters"
        before = self.events_of(query)
        for type in ("paid", "step", "new"):
            chosen = dead_letters.choose(self.db, operations, Selection(key=key, type=type))
            list(dead_letters.discard(self.db, operations, chosen))
        self.model.discarded |= set(before) - set(self.events_of(query))
        self.idle = False
