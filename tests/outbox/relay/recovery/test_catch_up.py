"""Republishing to streams that are behind."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import pytest

from outbox.errors import TooLarge, TransportError, TransportUnavailable
from outbox.relay import Counts
from outbox.telemetry import Measurement, StreamBehind
from outbox.transport import Marker, Part, StreamTransport
from tests.outbox.relay.groups import GROUP, ManualGroup, acked, eager_relay
from tests.outbox.transport.transports import later_ids
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


def delete_marker(harness: RelayHarness) -> None:
    harness.redis.delete(f"{harness.key()}:relay")


def delete_stream(harness: RelayHarness) -> None:
    harness.redis.delete(harness.key())


def delete_both(harness: RelayHarness) -> None:
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")


def remake_stream(harness: RelayHarness) -> None:
    """Recreate the stream as a consumer does when its group is missing."""
    harness.redis.delete(harness.key())
    harness.redis.xgroup_create(harness.key(), "group", id="0", mkstream=True)


def break_marker(harness: RelayHarness) -> None:
    harness.redis.hset(f"{harness.key()}:relay", "batch", "nonsense")


@pytest.mark.long
@pytest.mark.usefixtures("slow_publishing")
def test_catch_up_continues_across_iterations(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    relay = harness.relay(batch_rows=1, check_seconds=60)
    harness.write(5)
    relay.run_once()
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0.0001)  # at most one batch per slice
    harness.redis.delete(harness.key())
    relay._context.marker_check.trigger()
    repaired = [relay.run_once().repaired for _ in range(10)]
    assert sum(repaired) == 5
    assert max(repaired) == 1, "catch-up yields after each batch"
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_catch_up_updates_the_heartbeat(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[int] = []
    relay = harness.relay(batch_rows=1)
    harness.write(5)
    drain(relay)
    harness.redis.delete(harness.key())
    relay._context.marker_check.trigger()
    monkeypatch.setattr(relay._context.heartbeat, "record_progress", lambda: steps.append(harness.length()))
    assert relay.run_once() == Counts(repaired=5)
    assert steps == [1, 2, 3, 4, 5]


@pytest.mark.core
def test_sealed_but_unpublished_batch_is_recovered(harness: RelayHarness) -> None:
    """Simulates a crash between sealing and publishing."""

    class Unreachable(StreamTransport):
        def publish(self, parts: Sequence[Any]) -> Any:
            raise TransportUnavailable("gone", "gone")

    harness.write(5)
    with pytest.raises(TransportUnavailable):
        harness.relay(transport=Unreachable(harness.redis, harness.prefix)).run_once()
    assert harness.one("SELECT sum(events) FROM public.outbox_batch") == 5
    assert harness.length() == 0
    assert drain(harness.relay()) == Counts(repaired=5)
    assert harness.ids() == harness.outbox()


@pytest.mark.core
@pytest.mark.parametrize("lose", [delete_marker, delete_stream, delete_both, remake_stream, break_marker])
@pytest.mark.parametrize("fresh", [False, True], ids=["same relay", "new relay"])
def test_lost_stream_or_marker_is_republished(
    harness: RelayHarness, lose: Callable[[RelayHarness], None], fresh: bool
) -> None:
    relay = harness.relay(batch_rows=3)
    harness.write(10)
    drain(relay)
    lose(harness)
    later = harness.write(2)
    relay = harness.relay(batch_rows=3) if fresh else relay
    relay._context.marker_check.trigger()
    drain(relay)
    assert list(dict.fromkeys(harness.ids())) == harness.outbox()
    assert harness.ids()[-2:] == later
    relay._context.marker_check.trigger()
    assert relay.run_once() == Counts()


@pytest.mark.core
def test_publish_detects_a_lost_stream(harness: RelayHarness) -> None:
    relay = harness.relay(check_seconds=60)
    harness.write(5)
    drain(relay)
    remake_stream(harness)
    harness.write(5)
    relay.run_once()  # the compare-and-set fails and triggers a marker check
    drain(relay)
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_catch_up_resumes_from_an_older_marker(harness: RelayHarness) -> None:
    """Simulates a failover to a lagging Redis replica."""
    relay = harness.relay(batch_rows=3)
    harness.write(6)
    drain(relay)
    stream, marker = harness.redis.dump(harness.key()), harness.redis.dump(f"{harness.key()}:relay")
    harness.write(6)
    drain(relay)
    harness.redis.restore(harness.key(), 0, stream, replace=True)
    harness.redis.restore(f"{harness.key()}:relay", 0, marker, replace=True)
    relay._context.marker_check.trigger()
    assert drain(relay) == Counts(repaired=6)
    assert harness.ids() == harness.outbox()


@pytest.mark.long
@pytest.mark.parametrize("is_new_epoch", [False, True])
def test_reverted_stream_is_complete_for_a_group_that_the_outbox_does_not_know(
    harness: RelayHarness, is_new_epoch: bool
) -> None:
    relay, group = eager_relay(harness), ManualGroup(harness)
    ids = harness.write(2)
    relay()
    snapshot = {key: harness.redis.dump(key) for key in (harness.key(), f"{harness.key()}:relay")}
    ids += harness.write(2)
    relay()
    group.take()
    relay()
    for key, value in snapshot.items():
        harness.redis.restore(key, 0, value, replace=True)
    if is_new_epoch:
        harness.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    ids += harness.write()
    drain(harness.relay())
    assert ManualGroup(harness, "returning").take() == ids


@pytest.mark.long
def test_data_loss_is_repaired_during_oversized_batch_backoff(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.recovery.catch_up._BACKOFF_FACTOR", 10**9)
    relay = harness.relay(check_seconds=0.001)
    ids = harness.write(3)
    drain(relay)
    publish, tried = relay._context.transport.publish, list[int]()

    def refuse(parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        loop_clock.advance(0.001)  # the backoff is a multiple of the attempt's duration
        tried.extend(part.marker.seq for part in parts if part.marker.seq == 2)
        return [TooLarge("too large") if part.marker.seq == 2 else publish([part])[0] for part in parts]

    monkeypatch.setattr(relay._context.transport, "publish", refuse)
    harness.write()
    for _ in range(5):
        drain(relay)
    assert tried == [2, 2], "one publish and one catch-up attempt"
    harness.redis.delete(harness.key())
    drain(relay)
    assert harness.ids() == ids


@pytest.mark.long
def test_oversized_batch_backoff_scales_with_attempt_duration(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = harness.relay(check_seconds=0.01)
    tried: list[float] = []
    publish = relay._context.transport.publish

    def refuse(parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        tried.append(loop_clock.now())
        loop_clock.advance(0.02)
        return [TooLarge("too large") for _ in parts]

    monkeypatch.setattr(relay._context.transport, "publish", refuse)
    harness.write()

    def has_tried_again() -> bool:
        relay._loaded = False  # as after an error
        relay.run_once()
        return len(tried) == 4

    eventually(has_tried_again)
    assert min(after - before for before, after in pairwise(tried[1:])) > 0.22  # backoff starts with catch-up
    monkeypatch.setattr(relay._context.transport, "publish", publish)
    eventually(lambda: relay.run_once() and harness.length() == 1)


@pytest.mark.long
def test_lost_stream_is_republished_from_the_slowest_group(harness: RelayHarness) -> None:
    relay, group, slow = eager_relay(harness, batch_rows=2), ManualGroup(harness), ManualGroup(harness, "slow")
    ids = harness.write(10)
    relay()
    assert (group.take(), slow.take(5)) == (ids, ids[:5])
    relay()
    assert (acked(harness), acked(harness, "slow")) == (5, 2)
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    assert relay() == Counts(repaired=6)
    assert harness.ids() == ids[4:]
    assert (acked(harness), acked(harness, "slow")) == (5, 2), "stored progress is retained"
    assert relay() == Counts()


@pytest.mark.long
def test_fully_acknowledged_stream_is_not_republished(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay, group = eager_relay(harness, observer=seen.append), ManualGroup(harness)
    harness.write(5)
    relay()
    group.take()
    relay()
    seen.clear()
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    assert relay() == Counts()
    assert harness.length() == 0
    assert not [m for m in seen if isinstance(m, StreamBehind)]
    (new,) = harness.write(1)
    assert relay().published == 1
    assert harness.ids() == [new]
    assert relay() == Counts()


@pytest.mark.long
def test_new_relay_uses_stored_group_progress(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(6)
    relay()
    group.take(4)
    relay()
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    assert drain(harness.relay()).repaired == 2
    assert harness.ids() == ids[4:]


@pytest.mark.long
def test_externally_replaced_stream_is_republished(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness), ManualGroup(harness)
    ids = harness.write(3)
    relay()
    later = later_ids(harness.redis, harness.key(), 5)
    with harness.redis.pipeline() as pipeline:
        pipeline.delete(harness.key())
        for entry_id in later:
            pipeline.xadd(harness.key(), {"id": "external"}, entry_id)
        pipeline.execute()
    relay()
    group = ManualGroup(harness, "another")
    assert group.take()[-3:] == ids


@pytest.mark.long
@pytest.mark.parametrize("recreated", [False, True])
def test_progress_is_known_after_an_acknowledged_stream_was_lost(harness: RelayHarness, recreated: bool) -> None:
    relay, group = eager_relay(harness), ManualGroup(harness)
    harness.write(5)
    relay()
    group.take()
    relay()
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    if recreated:
        ManualGroup(harness)
    relay()
    ManualGroup(harness, "late")
    harness.write()
    assert relay() == Counts(sealed=1, published=1)
    state = harness.transport().inspect(TOPIC)
    assert (state.missing, {group.acked for group in state.groups}) == (0, {1})


@pytest.mark.long
def test_stream_recreated_by_a_consumer_is_republished(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(6)
    relay()
    harness.redis.delete(harness.key())
    group.transport.open(GROUP, [TOPIC])
    state = harness.relay(trim_seconds=0.001, check_seconds=60)
    state._load()  # inspect the groups before the markers are checked
    state._inspector._inspect_streams()
    assert acked(harness) == 0
    relay()
    assert group.take() == ids
