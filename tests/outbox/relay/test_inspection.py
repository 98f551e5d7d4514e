"""Stream inspection and the replacement of externally deleted entries."""

from __future__ import annotations

import uuid
from itertools import pairwise
from typing import Any

import pytest

from outbox.diagnostics.connections import opened
from outbox.errors import TransportUnavailable
from outbox.operations.replay import Selection, replay
from outbox.relay import Counts
from tests.outbox.relay.groups import GROUP, ManualGroup, acked, eager_relay
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


@pytest.mark.long
@pytest.mark.parametrize(("seconds", "per_iteration"), [(60, 3), (0, 1)])
def test_inspection_covers_all_streams_in_time_slices(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, seconds: float, per_iteration: int
) -> None:
    relay = harness.relay(trim_seconds=60)
    for topic in ("one", "two", "three"):
        harness.write(topic=topic)
    drain(relay)
    inspected, inspect = list[str](), relay._context.transport.inspect

    def note(name: str, **options: Any) -> Any:
        inspected.append(name)
        return inspect(name, **options)

    monkeypatch.setattr(relay._context.transport, "inspect", note)
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", seconds)
    relay._inspector.timer.trigger()
    relay.run_once()
    assert len(inspected) == per_iteration
    for _ in range(4):
        relay.run_once()
    assert sorted(inspected) == ["one", "three", "two"]


@pytest.mark.long
def test_inspection_stops_when_redis_is_unavailable(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    relay = harness.relay()
    harness.write(topic="one")
    harness.write(topic="another")
    drain(relay)
    inspected = []

    def inspect(name: str, **_: object) -> None:
        inspected.append(name)
        raise TransportUnavailable("gone", "ConnectionError")

    monkeypatch.setattr(relay._context.transport, "inspect", inspect)
    relay._inspector.timer.trigger()
    with pytest.raises(TransportUnavailable, match="gone"):
        relay.run_once()
    assert len(inspected) == 1


@pytest.mark.core
@pytest.mark.parametrize("how", ["XDEL", "XTRIM"])
def test_externally_deleted_entries_are_republished(harness: RelayHarness, how: str) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(10)
    relay()
    assert group.take(4) == ids[:4]
    relay()
    if how == "XDEL":
        harness.redis.xdel(harness.key(), *[entry for entry, _ in harness.redis.xrange(harness.key())][4:7])
    else:
        harness.redis.xtrim(harness.key(), maxlen=2, approximate=False)
    assert relay() == Counts(repaired=6)
    assert set(group.take()) == set(ids[4:])
    relay()
    assert acked(harness) == 5
    assert relay() == Counts(), "repaired once"


@pytest.mark.long
def test_repeated_external_trimming_causes_bounded_republishing(harness: RelayHarness) -> None:
    """Only events since the last inspection are republished."""
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    inspecting = harness.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=2)
    for number in range(60):
        harness.write(4)
        if number % 3:
            harness.write(topic="another")  # creates gaps in the stream's batch numbers
        loop_clock.advance(0.002)
        inspecting.run_once()
        group.take()
        harness.redis.xtrim(harness.key(), maxlen=12, approximate=False)
    relay()
    assert harness.redis.xinfo_stream(harness.key())["entries-added"] < 2 * 60 * 4
    newest = harness.one("SELECT max(seq) FROM public.outbox_stream WHERE stream = %s", TOPIC)
    group.take()
    relay()
    assert acked(harness) >= newest


@pytest.mark.long
def test_new_group_receives_entries_trimmed_after_a_repair(harness: RelayHarness) -> None:
    """This holds even if the entries of an earlier repair are intact."""
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(6)
    relay()
    group.take(4)
    relay()
    harness.redis.xdel(harness.key(), harness.redis.xrange(harness.key())[4][0])
    assert relay() == Counts(repaired=2)
    late = ManualGroup(harness, "late")
    harness.redis.xtrim(harness.key(), maxlen=2, approximate=False)
    relay()
    assert set(late.take()) == set(ids)


@pytest.mark.long
@pytest.mark.parametrize("who", ["one relay", "two alternating", "another each time"])
@pytest.mark.usefixtures("slow_publishing")
def test_new_events_do_not_interrupt_a_repair(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, who: str) -> None:
    """Republishing takes many time slices, between which relays seal more events or exit."""

    def another() -> None:
        relay = harness.relay(batch_rows=2)
        drain(relay)
        relay.close()

    new = who == "another each time"
    relays = [
        another if new else eager_relay(harness, batch_rows=2) for _ in range(2 if who == "two alternating" else 1)
    ]
    group = ManualGroup(harness)
    ids = harness.write(20)
    for relay in relays:
        relay()
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0.0005)  # at most one batch per slice
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    received: list[str] = []

    def all_received() -> bool:
        ids.extend(harness.write(1) if len(ids) < 30 else ())
        relays.append(relays.pop(0))
        relays[-1]()
        received.extend(group.take())
        return len(ids) == 30 and set(received) >= set(ids)

    eventually(all_received)


@pytest.mark.long
def test_restored_stream_catches_up_before_new_events(harness: RelayHarness) -> None:
    """This holds even if the relay first detects the deletion of acknowledged entries."""
    relay, group = harness.relay(trim_seconds=0.001, check_seconds=60), ManualGroup(harness)
    harness.write(3)
    relay.run_once()
    group.take()
    relay._inspector.timer.trigger()
    relay.run_once()
    keys = [harness.key(), f"{harness.key()}:relay"]
    copies = [harness.redis.dump(key) for key in keys]
    ids = harness.write(2)
    relay.run_once()
    for key, copy in zip(keys, copies, strict=True):
        harness.redis.restore(key, 0, copy, replace=True)
    harness.redis.xtrim(keys[0], maxlen=1, approximate=False)
    relay._inspector.timer.trigger()
    ids += harness.write(1)
    relay.run_once()
    relay._context.marker_check.trigger()
    relay.run_once()
    assert group.take() == ids


@pytest.mark.long
def test_deleting_acknowledged_entries_republishes_nothing(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness), ManualGroup(harness)
    harness.write(5)
    relay()
    group.take()
    relay()
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    assert relay() == Counts()
    (new,) = harness.write(1)
    relay()
    assert group.take() == [new]
    relay()
    assert acked(harness) == 2


@pytest.mark.long
def test_new_group_receives_entries_deleted_before_its_discovery(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(6)
    relay()
    group.take()
    relay()
    late = ManualGroup(harness, "late")
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    relay()
    assert late.take() == ids


@pytest.mark.long
def test_standby_relay_repairs_missing_entries(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(4)
    relay()
    behind = harness.relay(trim_seconds=0.001, check_seconds=60)
    behind.run_once()
    ids += harness.write(4)
    relay_alone = harness.relay(batch_rows=2, trim_seconds=3600)
    drain(relay_alone)
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    behind._inspector._inspect_streams()  # its cached marker is stale
    drain(harness.relay())
    assert set(group.take()) == set(ids)


@pytest.mark.long
@pytest.mark.parametrize(
    "groups", [(), (GROUP,), (GROUP, "new")], ids=["no group", "a new one", "a new one beside one that is done"]
)
def test_entries_trimmed_before_a_group_is_known_are_republished(
    harness: RelayHarness, groups: tuple[str, ...]
) -> None:
    relay = eager_relay(harness, batch_rows=2)
    ids = harness.write(6)
    relay()
    if len(groups) > 1:
        ManualGroup(harness).take()
        relay()
    relay_of_another_process = eager_relay(harness, batch_rows=2)
    for name in groups[-1:]:
        ManualGroup(harness, name)
    harness.redis.xtrim(harness.key(), maxlen=1, approximate=False)
    relay_of_another_process()
    assert set(ManualGroup(harness, (groups or (GROUP,))[-1]).take()) == set(ids)


@pytest.mark.long
def test_a_replay_does_not_hide_that_entries_are_missing(harness: RelayHarness) -> None:
    """An operator trims too much and replays before the next inspection."""
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(10)
    relay()
    assert group.take(2) == ids[:2]
    relay()
    harness.redis.xtrim(harness.key(), maxlen=2, approximate=False)
    settings = harness.settings()
    with opened(settings) as (store, connection, transport):
        list(replay(store, connection, transport, settings, Selection(ids=(uuid.UUID(ids[0]),))))
    relay()
    assert set(group.take()) == {*ids} - {ids[1]}, "the unacknowledged and the replayed events"


@pytest.mark.long
def test_inspection_alternates_with_publishing(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """New events are published between time slices."""
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0.0)
    topics = [f"t{n}" for n in range(5)]
    for topic in topics:
        harness.write(1, topic=topic)
        harness.transport().open(GROUP, [topic])
    relay = harness.relay(trim_seconds=0.001)
    seen = []
    for _ in range(7):
        loop_clock.advance(0.002)
        relay.run_once()
        (new,) = harness.write(1, topic="new")
        relay.run_once()
        assert harness.ids("new")[-1] == new
        seen.append(harness.one("SELECT count(*) FROM public.outbox_group"))
    assert seen[0] <= 1
    assert seen[-1] == 5
    assert all(after - before <= 2 for before, after in pairwise(seen)), seen
