"""Stream inspection and the replacement of externally deleted entries."""

from __future__ import annotations

import time
import uuid
from itertools import pairwise
from typing import Any

import pytest

from outbox.errors import TransportUnavailable
from outbox.operations import opened
from outbox.operations.replay import Selection, replay
from outbox.relay import Counts
from tests.support.relay_groups import GROUP, ManualGroup, acked, eager_relay
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


@pytest.mark.parametrize(("seconds", "in_one_round"), [(60, 3), (0, 1)])
def test_the_groups_of_all_streams_are_looked_at_in_turns(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, seconds: float, in_one_round: int
) -> None:
    relay = harness.relay(trim_seconds=60)
    for topic in ("one", "two", "three"):
        harness.write(topic=topic)
    drain(relay)
    asked, inspect = list[str](), relay._context.transport.inspect

    def note(name: str, **options: Any) -> Any:
        asked.append(name)
        return inspect(name, **options)

    monkeypatch.setattr(relay._context.transport, "inspect", note)
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", seconds)
    relay._inspector.timer.trigger()
    relay.run_once()
    assert len(asked) == in_one_round
    for _ in range(4):
        relay.run_once()
    assert sorted(asked) == ["one", "three", "two"]


def test_a_server_that_goes_while_groups_are_looked_at_is_not_asked_for_each_stream(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = harness.relay()
    harness.write(topic="one")
    harness.write(topic="another")
    drain(relay)
    asked = []

    def inspect(name: str, **_: object) -> None:
        asked.append(name)
        raise TransportUnavailable("gone", "ConnectionError")

    monkeypatch.setattr(relay._context.transport, "inspect", inspect)
    relay._inspector.timer.trigger()
    with pytest.raises(TransportUnavailable, match="gone"):
        relay.run_once()
    assert len(asked) == 1


@pytest.mark.parametrize("how", ["XDEL", "XTRIM"])
def test_entries_that_a_stranger_deletes_before_they_are_delivered_come_again(harness: RelayHarness, how: str) -> None:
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


def test_a_stranger_who_trims_again_and_again_costs_little(harness: RelayHarness) -> None:
    """What comes again is what came since the last look, however long he goes on."""
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    looks = harness.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=2)
    for number in range(60):
        harness.write(4)
        if number % 3:
            harness.write(topic="another")  # so that batches of the stream do not follow each other
        time.sleep(0.002)
        looks.run_once()
        group.take()
        harness.redis.xtrim(harness.key(), maxlen=12, approximate=False)
    relay()
    assert harness.redis.xinfo_stream(harness.key())["entries-added"] < 2 * 60 * 4
    newest = harness.one("SELECT max(seq) FROM public.outbox_stream WHERE stream = %s", TOPIC)
    group.take()
    relay()
    assert acked(harness) >= newest


def test_a_new_group_gets_what_a_stranger_trimmed_that_others_had_acknowledged(harness: RelayHarness) -> None:
    """Also where the stream has been repaired before, and what that brought is whole."""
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


@pytest.mark.parametrize("who", ["one relay", "two by turns", "another each time"])
def test_what_is_new_never_passes_what_a_stranger_deleted(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, who: str
) -> None:
    """That is published again in many turns, and between them relays seal more, or die."""

    def another() -> None:
        relay = harness.relay(batch_rows=2)
        drain(relay)
        relay.close()

    new = who == "another each time"
    relays = [another if new else eager_relay(harness, batch_rows=2) for _ in range(2 if who == "two by turns" else 1)]
    group = ManualGroup(harness)
    ids = harness.write(20)
    for relay in relays:
        relay()
    monkeypatch.setattr(
        "outbox.relay.context._TIME_SLICE_SECONDS", 0.0005
    )  # a batch a turn, or none where the machine is busy
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    took: list[str] = []

    def all_are_here() -> bool:
        ids.extend(harness.write(1) if len(ids) < 30 else ())
        relays.append(relays.pop(0))
        relays[-1]()
        took.extend(group.take())
        return len(ids) == 30 and set(took) >= set(ids)

    eventually(all_are_here)


def test_what_an_older_copy_of_a_stream_lacks_comes_before_what_is_new(harness: RelayHarness) -> None:
    """Also where the relay first notices that a stranger has deleted entries that nobody needs."""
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


def test_deleting_what_everybody_has_acknowledged_publishes_nothing(harness: RelayHarness) -> None:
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


def test_a_new_group_gets_what_a_stranger_deleted_before_anybody_had_seen_it(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(6)
    relay()
    group.take()
    relay()
    late = ManualGroup(harness, "late")
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    relay()
    assert late.take() == ids


def test_a_stand_by_that_finds_entries_missing_does_not_forget_them(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(4)
    relay()
    behind = harness.relay(trim_seconds=0.001, check_seconds=60)
    behind.run_once()
    ids += harness.write(4)
    relay_alone = harness.relay(batch_rows=2, trim_seconds=3600)
    drain(relay_alone)
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    behind._inspector.run(Counts())  # it believes in an older marker
    drain(harness.relay())
    assert set(group.take()) == set(ids)


@pytest.mark.parametrize(
    "groups", [(), (GROUP,), (GROUP, "new")], ids=["no group", "a new one", "a new one beside one that is done"]
)
def test_entries_trimmed_before_a_group_is_known_come_again(harness: RelayHarness, groups: tuple[str, ...]) -> None:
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


def test_a_replay_does_not_hide_that_entries_are_missing(harness: RelayHarness) -> None:
    """What somebody does who has trimmed too much, before the relay has looked."""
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
    assert set(group.take()) == {*ids} - {ids[1]}, "what is not acknowledged, and what was replayed"


def test_many_streams_are_looked_after_in_turns(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between two turns what is new is published."""
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0.0)
    topics = [f"t{n}" for n in range(5)]
    for topic in topics:
        harness.write(1, topic=topic)
        harness.transport().open(GROUP, [topic])
    relay = harness.relay(trim_seconds=0.001)
    seen = []
    for _ in range(7):
        relay.run_once()
        (new,) = harness.write(1, topic="new")
        relay.run_once()
        assert harness.ids("new")[-1] == new
        seen.append(harness.one("SELECT count(*) FROM public.outbox_group"))
    assert seen[0] <= 1
    assert seen[-1] == 5
    assert all(after - before <= 2 for before, after in pairwise(seen)), seen
