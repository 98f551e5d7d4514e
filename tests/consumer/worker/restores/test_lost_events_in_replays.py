"""A replay stream has no list of lost events, so its deliveries depend on the list of the topic's own stream."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest

from consumer import Consumer, Order
from outbox.errors import NodeUnavailable
from outbox.transport.naming import is_replay_stream
from outbox.transport.stream.lost import LostEntries
from outbox.transport.stream.transport import StreamTransport
from tests.consumer.worker.restores import test_lost_events
from tests.consumer.worker.restores.test_lost_events import ACROSS_TYPES, begin
from tests.consumer.worker.restores.test_lost_events import failover as failover
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def replay(failover):
    assert failover.outbox.start("outbox", "replay", "--topic", TOPIC, "--group", "ledger", "--yes").wait() == 0


def replay_reused_version(failover, order):
    """Lose an applied version 2, and replay the event that reuses it. Return the worker and three lists of IDs."""
    worker, first = begin(failover, order)
    lost = failover.publish(order, 2)
    failover.run(worker)
    failover.fail_over()
    committed = failover.publish(order, 2)
    replay(failover)
    return worker, first, lost, committed


@contextmanager
def reading_only_replays(block_seconds):
    """Imitate a worker whose other streams await a backfill. Yields the deliveries that it reads."""
    read, found = StreamTransport.read, []

    def read_replays(transport, group, name, streams, count, _):
        deliveries = read(transport, group, name, list(filter(is_replay_stream, streams)), count, block_seconds)
        found.extend(deliveries)
        return deliveries

    with mock.patch.object(StreamTransport, "read", read_replays):
        yield found


def run_replay(worker, block_seconds=0):
    """Step the worker without advancing its clock, so that no periodic check finds the list."""
    with reading_only_replays(block_seconds) as found:
        for _ in range(10):
            worker.run_once()
    assert len(found) == 2


@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES, Order.NEXT])
def test_replayed_event_takes_the_version_of_an_applied_lost_one(failover, order):
    worker, first, lost, committed = replay_reused_version(failover, order)
    run_replay(worker)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + lost + committed, [(*lost, "lost_applied")])


def test_replay_depends_on_the_list_of_every_lane(failover, monkeypatch):
    """The key is in the last lane."""
    lanes = {TOPIC: 4}
    failover.relay.close()
    monkeypatch.setattr(failover.outbox, "relay", partial(failover.outbox.relay, lanes=lanes))
    failover.relay = failover.outbox.relay()
    worker = failover.worker(lanes=lanes)

    def run_until_applied(ids):
        def is_applied():
            worker.run_once()
            return failover.effects() == ids

        eventually(is_applied)

    first = failover.publish(Order.LATEST, 1)
    failover.back_up()
    lost = failover.publish(Order.LATEST, 2)
    run_until_applied(first + lost)
    failover.fail_over()
    committed = failover.publish(Order.LATEST, 2)
    replay(failover)
    run_replay(worker)
    run_until_applied(first + lost + committed)
    assert failover.letters() == [(*lost, "lost_applied")]


def test_blocking_read_does_not_vouch_for_a_replay(failover, monkeypatch):
    """It looks for the lists of the streams that it reads. Only a consumer without `Order.KEY` relies on that."""
    app = Consumer("ledger", topics=[TOPIC])
    app.on(Order.NEXT.name, order=Order.NEXT)(note)
    monkeypatch.setattr(test_lost_events, "app", app)
    worker, first, lost, committed = replay_reused_version(failover, Order.NEXT)
    run_replay(worker, block_seconds=0.001)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + lost + committed, [(*lost, "lost_applied")])


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_replayed_copy_of_a_lost_event_is_not_applied(failover, is_trimmed):
    worker, first = begin(failover, Order.ANY)
    lost = failover.publish(Order.ANY, 2)
    replay(failover)
    failover.fail_over()
    if is_trimmed:
        failover.outbox.redis.xtrim(failover.outbox.key(), 0, approximate=False)
    run_replay(worker)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first, [(*lost, "lost")])


def test_replay_waits_while_the_list_is_unavailable(failover):
    worker, first, lost, committed = replay_reused_version(failover, Order.LATEST)
    unavailable = NodeUnavailable("timed out", "TIMEOUT")
    with mock.patch.object(LostEntries, "read", lambda _, cursors, _deliveries: dict.fromkeys(cursors, unavailable)):
        run_replay(worker)
    assert (failover.effects(), failover.letters()) == (first + lost, [])
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + lost + committed, [(*lost, "lost_applied")])


@pytest.mark.parametrize("has_new_epoch", [False, True])
@pytest.mark.parametrize("options", [(), ("--group", "ledger")])
def test_replay_is_refused_until_a_relay_has_noticed_the_loss(failover, tmp_path, options, has_new_epoch):
    worker, first = begin(failover, Order.LATEST)
    lost = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    failover.lose()
    if has_new_epoch:
        assert failover.outbox.start("outbox", "new-epoch", "--yes").wait() == 0
    committed = failover.outbox.write(type=Order.LATEST.name, key="A", version=2)
    command = ("outbox", "replay", "--topic", TOPIC, *options, "--yes")
    assert failover.outbox.start(*command, log=tmp_path / "log").wait() != 0
    assert "start a relay" in (tmp_path / "log").read_text()
    failover.run(worker)
    drain(failover.relay)
    assert failover.outbox.start(*command).wait() == 0
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + lost + committed, [(*lost, "lost_applied")])
