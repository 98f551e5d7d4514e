"""The states of a worker's deliveries, and what each transition tells the transport."""

from types import SimpleNamespace

import pytest

from consumer.processing.barrier import Barrier
from consumer.processing.outcomes import APPLIED, LOCKED, Item
from consumer.worker.deliveries import BLOCKED, FETCHED, FINISHED, RUNNING, UNSTARTED, Deliveries, State
from outbox.errors import StaleConsumer, TransportUnavailable
from outbox.retry import Stop
from tests.support.memory_transport import MemoryTransport


class Scene:
    """Three fetched deliveries."""

    def __init__(self):
        self.transport, self.stopping, self.refusal = MemoryTransport(), Stop(), None
        for _ in range(3):
            self.transport.add("t", {b"data": b""})
        self.transport.open("group", ["t"])
        context = SimpleNamespace(
            consumer=SimpleNamespace(name="group", has_queues=False),
            gateway=SimpleNamespace(release=lambda leased: None),
            name="me",
            acknowledgement_delay=SimpleNamespace(seconds_for=lambda items, waiting: 0),
            transport=self.transport,
            stopping=self.stopping,
        )
        self.owned = Deliveries(context, checkpointer=self, barrier=Barrier(None, None, None))
        self.a, self.b, self.c = self.transport.read("group", "me", ["t"], 3, 0)
        self.owned.add([self.a, self.b, self.c])

    def save(self, streams):
        if self.refusal:
            raise self.refusal

    def released(self):
        return [each.receipt for each in self.transport.claim("group", "other", "t", 3600, 9).deliveries]


@pytest.fixture
def scene():
    return Scene()


def test_delivery_keeps_its_place(scene):
    scene.owned.start([scene.a])
    scene.owned.block([scene.b])
    assert scene.owned.of(FETCHED) == [scene.c]
    scene.owned.put_back([scene.b, scene.a])
    assert scene.owned.of(FETCHED) == [scene.a, scene.b, scene.c]


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ("start", "start", "from RUNNING to RUNNING"),
        ("block", "start", "from BLOCKED to RUNNING"),
        ("start", "add", "already owned"),
    ],
)
def test_illegal_transition_raises_and_changes_nothing(scene, first, second, message):
    getattr(scene.owned, first)([scene.b])
    with pytest.raises(RuntimeError, match=message):
        getattr(scene.owned, second)([scene.a, scene.b])
    assert scene.owned.of(FETCHED) == [scene.a, scene.c]


def test_finished_delivery_cannot_run_again(scene):
    scene.owned.finish([Item(scene.a, outcome=APPLIED)])
    with pytest.raises(RuntimeError, match="from FINISHED to FETCHED"):
        scene.owned.put_back([scene.a])


@pytest.mark.core
def test_released_delivery_neither_starts_nor_is_acknowledged(scene):
    scene.owned.start([scene.a])
    scene.owned.release(*UNSTARTED)
    assert scene.owned.start([scene.b]) == []
    scene.owned.finish([Item(scene.a, outcome=APPLIED), Item(scene.c, outcome=APPLIED)])
    scene.owned.acknowledge()
    assert not scene.owned.has(*State)
    assert scene.released() == [scene.b.receipt, scene.c.receipt]
    assert scene.transport.pending("group", "t") == 2


@pytest.mark.core
def test_only_finished_deliveries_are_acknowledged(scene):
    scene.owned.start([scene.a, scene.b])
    scene.owned.finish([Item(scene.a, outcome=APPLIED)])
    scene.owned.acknowledge()
    assert scene.transport.pending("group", "t") == 2, "the running and the fetched delivery stay pending"


@pytest.mark.core
def test_nothing_is_acknowledged_without_a_checkpoint(scene):
    scene.owned.finish([Item(scene.a, outcome=APPLIED), Item(scene.b, outcome=LOCKED)])
    scene.refusal = StaleConsumer("group", is_copy=True, is_permanent=False)
    with pytest.raises(StaleConsumer):
        scene.owned.acknowledge()
    assert (scene.owned.of(FINISHED), scene.transport.pending("group", "t")) == ([scene.a], 3)
    scene.refusal = None
    scene.owned.acknowledge()
    assert (scene.owned.of(*State), scene.transport.pending("group", "t")) == ([scene.c], 2)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_only_a_stopping_worker_repeats_a_failed_release(scene, monkeypatch, is_stopping):
    def fail(*_):
        raise TransportUnavailable("unavailable", "ECONN")

    scene.owned.start([scene.a])
    scene.owned.block([scene.b])
    if is_stopping:
        scene.stopping.set()
    with monkeypatch.context() as patched:
        patched.setattr(scene.transport, "hand_back", fail)
        with pytest.raises(TransportUnavailable):
            scene.owned.release(RUNNING, BLOCKED)
    scene.owned.put_back([scene.a])  # its transaction was rolled back
    assert scene.owned.of(*State) == [scene.c]
    scene.owned.release(FETCHED)
    assert len(scene.released()) == (3 if is_stopping else 1)
