"""Replay selection, delivery and rate limits."""

from __future__ import annotations

import threading
import uuid
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import combinations_with_replacement

import pytest

from outbox import Job, record
from outbox.diagnostics.connections import opened
from outbox.embedded import ValkeyServer
from outbox.errors import OtherOutbox, SettingsError, TooLarge
from outbox.operations.replay import EVENTS_PER_SECOND, Selection, replay, survey
from outbox.store import Store
from outbox.transport import replay_stream, stream_of
from tests.outbox.operations.stops import RecordedWaits
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.replays import run_replay


@pytest.mark.long
def test_consumers_deduplicate_replayed_events(harness: RelayHarness) -> None:
    ids = harness.write(510)
    drain(harness.relay())
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))
    assert [step.events for step in run_replay(harness)] == [500, 510]
    assert harness.ids() == ids * 2
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))
    new = harness.write(3)
    assert drain(harness.relay()).published == 3, "the marker was left alone"
    assert harness.consume() == Counter(dict.fromkeys([*ids, *new], 1))


@pytest.mark.long
def test_rejects_a_stream_owned_by_another_outbox(harness: RelayHarness) -> None:
    ids = harness.write(3)
    drain(harness.relay())
    with opened(harness.settings()) as (_, _, transport):
        transport.own([TOPIC], "another")
    with pytest.raises(OtherOutbox):
        run_replay(harness)
    assert harness.ids() == ids


@pytest.mark.parametrize("owned", [TOPIC, f"{TOPIC}:0"])
def test_rejects_one_consumer_of_a_topic_owned_by_another_outbox(harness: RelayHarness, owned: str) -> None:
    """A replay stream has no owner of its own, so staging's events would reach production's consumer."""
    harness.write(3)
    with opened(harness.settings()) as (_, _, transport):
        transport.own([owned], "another")
        with pytest.raises(OtherOutbox):
            run_replay(harness, consumer="ledger")
        assert transport.inspect(replay_stream(TOPIC, "ledger")).length == 0


@pytest.mark.long
def test_uses_the_stored_lane_count(harness: RelayHarness) -> None:
    """The operator's shell may lack the relay's OUTBOX_LANES."""
    ids = harness.write(3, key="k")
    drain(harness.relay(lanes={TOPIC: 4}))
    run_replay(harness)
    assert harness.ids(stream_of(TOPIC, "k", 4)) == ids * 2
    assert harness.ids() == []


@pytest.mark.long
@pytest.mark.parametrize("topic", [TOPIC, "queue/mail"])
def test_keeps_the_retention_that_the_relay_has_stated(harness: RelayHarness, topic: str) -> None:
    """A worker exits if that retention exceeds its ledger's."""
    with harness.db.transaction():
        if topic == TOPIC:
            record(harness.db, harness.event())
        else:
            record(harness.db, Job(queue="mail", type="send", payload={}))
    drain(harness.relay(retention_seconds=3600))
    run_replay(harness)
    with opened(harness.settings()) as (_, _, transport):
        assert transport.info(topic).keep_seconds == 3600


@pytest.mark.long
@pytest.mark.parametrize("consumer", [None, "ledger"])
def test_splits_oversized_steps_and_fails_on_an_oversized_event(
    database_url: str, own_valkey: Callable[..., ValkeyServer], consumer: str | None
) -> None:
    size = 2**20  # the minimum value
    with RelayHarness(database_url, own_valkey(settings={"proto-max-bulk-len": str(size)}).url) as harness:
        relay = harness.relay()
        ids = []
        for _ in range(5):  # a batch each
            ids += harness.write(payload="x" * (size // 3))
            drain(relay)
        harness.consume()
        harness.db.execute("TRUNCATE public.effects, public.processed_messages")
        run_replay(harness, consumer)
        assert harness.consume() == Counter(dict.fromkeys(ids, 1))
        harness.write(payload="x" * (size - 2))
        with pytest.raises(TooLarge):
            run_replay(harness, consumer)


@pytest.mark.long
def test_adapts_to_a_lowered_redis_size_limit(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    with RelayHarness(database_url, own_valkey().url) as harness:
        ids = [name for _ in range(20) for name in harness.write(payload="x" * 400_000)]
        drain(harness.relay())
        settings = harness.settings()
        with opened(settings) as (store, connection, transport):
            steps = replay(store, connection, transport, settings, Selection(), events_per_second=None)
            next(steps)
            harness.redis.config_set("proto-max-bulk-len", 2**20)
            assert [step.events for step in steps][-1] == 20
        assert set(harness.ids()[20:]) == set(ids)


@pytest.mark.long
def test_rebuilds_a_lost_ledger(harness: RelayHarness) -> None:
    ids = harness.write(20)
    drain(harness.relay())
    harness.consume()
    harness.db.execute("TRUNCATE public.effects, public.processed_messages")
    run_replay(harness)
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
def test_replays_to_a_single_consumer(harness: RelayHarness) -> None:
    ids = harness.write(30)
    drain(harness.relay())
    harness.consume()
    harness.db.execute("TRUNCATE public.effects, public.processed_messages")
    run_replay(harness, consumer="ledger")
    assert harness.length() == 30, "the shared stream is unchanged"
    assert harness.length(replay_stream(TOPIC, "ledger")) == 30
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
@pytest.mark.parametrize("consumer", [None, "ledger"])
def test_inspection_is_bounded_and_preserves_group_progress(harness: RelayHarness, consumer: str | None) -> None:
    """An unbounded scan of replayed entries would block Redis for seconds."""
    harness.write(100, payload={"x": "x" * 200})
    relay = harness.relay(trim_seconds=0.001)
    drain(relay)
    harness.consume()
    drain(relay)
    acked = "SELECT acked FROM public.outbox_group WHERE stream = 'accounts'"
    assert harness.one(acked) == 1
    steps = run_replay(harness, consumer, batch_bytes=1024)
    assert len(steps) > 10
    (group,) = harness.transport().inspect(replay_stream(TOPIC, consumer) if consumer else TOPIC).groups
    assert 0 < group.undelivered <= 6
    drain(relay)
    assert harness.one(acked) == 1
    harness.write(1)
    drain(relay)
    harness.consume()
    drain(relay)
    assert harness.one(acked) == 2


@pytest.mark.long
def test_backfills_a_new_consumer_with_trimmed_events(harness: RelayHarness) -> None:
    ids = harness.write(10)
    drain(harness.relay())
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    run_replay(harness, consumer="ledger", topic=TOPIC)
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
def test_events_are_selected(harness: RelayHarness) -> None:
    first = harness.write(3, key="A")
    other = harness.write(2, key="B", type="limited")
    later = harness.write(1, topic="other", key="A")
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '1 day' WHERE key = 'A'")
    drain(harness.relay())
    length = harness.length()
    yesterday = datetime.now(UTC) - timedelta(hours=12)
    for selected, wanted in (
        ({"topic": TOPIC, "key": "A"}, first),
        ({"type": "limited"}, other),
        ({"since": yesterday}, other),
        ({"until": yesterday, "topic": TOPIC}, first),
        ({"ids": (uuid.UUID(first[1]),)}, first[1:2]),
        ({"after_position": 3, "topic": TOPIC}, other),
        ({"topic": "none"}, []),
    ):
        run_replay(harness, **selected)
        assert harness.ids()[length:] == wanted, selected
        length = harness.length()
    run_replay(harness, topic="other")
    assert harness.ids("other") == later * 2
    with pytest.raises(SettingsError, match="since: .*time zone"):
        Selection(since=datetime(2026, 1, 1))


@pytest.mark.long
def test_replay_concurrent_with_a_relay_loses_nothing(harness: RelayHarness) -> None:
    """Each replay step competes with the relay, which is publishing the events recorded after the previous step."""
    ids = harness.write(100, payload={"x": "x" * 200})
    relay = harness.relay(batch_rows=2, poll_min_seconds=0.001)
    drain(relay)
    running = threading.Thread(target=relay.run)
    running.start()
    settings = harness.settings(batch_bytes=1024)
    try:
        with opened(settings) as (store, connection, transport):
            for _ in replay(store, connection, transport, settings, Selection(up_to_position=100)):
                ids += harness.write(5)
    finally:
        relay.stop()
        running.join()
    drain(harness.relay())
    assert Counter(harness.ids()) == Counter(ids + ids[:100])
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
def test_batch_selection_includes_late_commits(harness: RelayHarness) -> None:
    """Late commits have low positions but belong to later batches."""
    relay = harness.relay(batch_rows=3)
    for _ in range(3):
        late = harness.connect()
        harness.write(2, connection=late)
        harness.write(7)
        drain(relay)
        late.commit()
        harness.write(1, topic="other")
        drain(relay)
    store = Store()
    newest = store.batches.newest(harness.db)
    assert newest is not None
    batches = [store.batches.up_to(harness.db, seq) for seq in range(1, newest.seq + 1)]
    assert len(batches) >= 9
    inside = [
        {row[1] for topic in (TOPIC, "other") for row in store.windows.read_batch(harness.db, batch, topic)}
        for batch in batches
        if batch
    ]
    with opened(harness.settings()) as (_, connection, transport):
        for first, last in combinations_with_replacement(range(1, newest.seq + 1), 2):
            wanted = set().union(*inside[first - 1 : last])
            chosen = survey(store, connection, Selection(batches=(first, last)))
            assert sum(found.events for found in chosen) == len(wanted), (first, last)
        first, last = 2, newest.seq - 1
        selection = Selection(batches=(first, last))
        list(replay(store, connection, transport, harness.settings(), selection, consumer="x"))
        wanted = set().union(*inside[first - 1 : last])
        for topic in (TOPIC, "other"):
            assert harness.ids(replay_stream(topic, "x")) == [one for one in harness.outbox(topic) if one in wanted]
        for wrong in ((0, 1), (1, newest.seq + 1), (3, 2)):
            with pytest.raises(SettingsError, match=f"batches: .* 1 to {newest.seq}"):
                survey(store, connection, Selection(batches=wrong))


@pytest.mark.long
def test_steps_are_bounded_in_bytes(harness: RelayHarness) -> None:
    ids = harness.write(5, payload={"x": "x" * 600}) + harness.write(2, payload={"x": "x" * 5000}) + harness.write(1)
    drain(harness.relay())
    assert [step.events for step in run_replay(harness, "x", batch_bytes=1024)] == [2, 4, 6, 7, 8]
    assert harness.ids(replay_stream(TOPIC, "x")) == ids


@pytest.mark.long
def test_respects_the_rate_limit(harness: RelayHarness) -> None:
    harness.write(3)
    drain(harness.relay())
    stopping = RecordedWaits()
    with opened(harness.settings()) as (store, connection, transport):
        steps = replay(
            store, connection, transport, harness.settings(), Selection(), events_per_second=1 / 3600, stopping=stopping
        )
        assert [step.events for step in steps] == [1, 2, 3]
    assert stopping.delays == pytest.approx([0, 3600, 7200], abs=60)


@pytest.mark.long
def test_default_rate_does_not_burst_after_a_delay(harness: RelayHarness) -> None:
    stopping = RecordedWaits()
    loop_clock.stop("outbox.operations.replay")
    harness.write(1000)
    harness.write(1000)
    drain(harness.relay())
    with opened(harness.settings()) as (store, connection, transport):
        steps = replay(store, connection, transport, harness.settings(), Selection(), stopping=stopping)
        next(steps)
        loop_clock.advance(3600)  # longer than the remaining replay would take
        events = [step.events for step in steps]
    assert events[-1] == 2000
    assert stopping.delays[-1] == pytest.approx(1000 / EVENTS_PER_SECOND), "two pauses between three steps"
