"""What the relay does about the streams' groups: trimming, back-pressure, and repair no larger than needed."""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, InvalidEvent, SettingsError, Writer
from outbox.embedded import ValkeyServer
from outbox.errors import StreamUnusable
from outbox.operations import drop_group, opened, status
from outbox.operations.replay import Selection, replay
from outbox.postgres import schema as schemas
from outbox.relay import Counts
from outbox.store.groups import GroupQueries
from outbox.telemetry import Measurement, StreamBehind, StreamPaused, Trimmed
from outbox.transport import Marker, StreamTransport
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually

GROUP = "wallet"


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


class Group:
    """A consumer group that reads and acknowledges as it is told."""

    def __init__(self, bench: RelayHarness, name: str = GROUP) -> None:
        self.name, self.transport = name, bench.transport()
        self.transport.open(name, [TOPIC])

    def take(self, count: int = 1000) -> list[str]:
        """Read and acknowledge; returns the ids."""
        found = self.transport.read(self.name, "one", [TOPIC], count, 0.01)
        self.transport.ack(self.name, found)
        return [delivery.fields[b"id"].decode() for delivery in found]


def acked(bench: RelayHarness, name: str = GROUP) -> int | None:
    found: int | None = bench.one("SELECT acked FROM public.outbox_group WHERE name = %s", name)
    return found


def looked(bench: RelayHarness, **options: object) -> Callable[[], Counts]:
    """A relay that looks after its streams in every round."""
    relay = bench.relay(trim_seconds=0.001, check_seconds=0.001, **options)

    def round_of_it() -> Counts:
        time.sleep(0.002)  # the two looks are due
        return drain(relay)

    return round_of_it


def test_what_a_group_has_acknowledged_is_written_down(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    bench.write(6)
    relay(), relay()
    assert acked(bench) == 0
    group.take(3)
    relay()
    assert acked(bench) == 1
    group.take()
    relay()
    assert acked(bench) == 3


def test_a_stream_that_was_lost_is_published_again_from_the_slowest_group_on(bench: RelayHarness) -> None:
    relay, group, slow = looked(bench, batch_rows=2), Group(bench), Group(bench, "slow")
    ids = bench.write(10)
    relay()
    assert (group.take(), slow.take(5)) == (ids, ids[:5])
    relay()
    assert (acked(bench), acked(bench, "slow")) == (5, 2)
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")
    assert relay() == Counts(repaired=6)
    assert bench.ids() == ids[4:]
    assert (acked(bench), acked(bench, "slow")) == (5, 2), "what was acknowledged stays so"
    assert relay() == Counts()


def test_a_stream_that_nobody_needs_any_more_is_not_published_again(bench: RelayHarness) -> None:
    relay, group = looked(bench), Group(bench)
    bench.write(5)
    relay()
    group.take()
    relay()
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")
    assert relay() == Counts()
    assert bench.length() == 0
    (new,) = bench.write(1)
    assert relay().published == 1
    assert bench.ids() == [new]
    assert relay() == Counts()


def test_a_new_relay_knows_the_groups_of_the_last_one(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(6)
    relay()
    group.take(4)
    relay()
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")
    assert drain(bench.relay()).repaired == 2
    assert bench.ids() == ids[4:]


def test_o_26_streams_are_trimmed_of_what_all_groups_have_acknowledged(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = looked(bench, batch_rows=5, stream_keep_seconds=0, observer=seen.append)
    group, slow = Group(bench), Group(bench, "slow")
    ids = bench.write(100)
    relay()
    group.take()
    slow.take(40)
    relay()
    assert bench.ids()[-60:] == ids[40:]
    assert bench.length() <= 61
    assert sum(m.entries for m in seen if isinstance(m, Trimmed)) == 100 - bench.length()
    slow.take()
    relay()
    assert bench.length() <= 1
    assert bench.redis.xinfo_stream(bench.key())["entries-added"] == 100
    assert relay() == Counts(), "our own trimming is not taken for a loss"


@pytest.mark.long
def test_o_26_a_stopped_consumer_keeps_its_twenty_thousand_entries(bench: RelayHarness) -> None:
    """Everything that others have acknowledged is to go at once; status says who holds it back. MAXLEN is never asked for."""
    relay, group = looked(bench, stream_keep_seconds=0), Group(bench)
    mailer = Consumer("mailer", topics=[TOPIC])
    mailer.on("credited")(lambda event, session: None)

    def work() -> None:
        settings = ConsumerSettings(
            database_url=bench.database_url, redis_url=bench.redis_url, key_prefix=bench.prefix, block_seconds=0.05
        )
        worker = Worker(mailer, settings)
        while worker.run_once():
            pass
        worker.close()

    work()  # its group is there
    with bench.redis.monitor() as monitor:
        for _ in range(20):
            bench.write(1000)
        taken: list[str] = []
        eventually(lambda: (relay(), taken.extend(group.take(5000)), len(taken) >= 20_000)[2], 60)  # type: ignore[func-returns-value]
        relay()
        bench.redis.echo(last := f"{bench.prefix}last")
        commands = []
        for command in monitor.listen():
            commands.append(command["command"])
            if last in commands[-1]:
                break
    added = [command for command in commands if command.startswith("XADD") and bench.key() in command]
    assert len(added) == 20_000
    assert not any("MAXLEN" in command for command in added)
    assert any(command.startswith("XTRIM") and bench.key() in command for command in commands)
    assert bench.length() == 20_000
    held = {found.name: found for found in status(bench.settings()).streams[0].groups}
    assert (held["mailer"].unacknowledged, held["mailer"].undelivered) == (20_000, 20_000)
    assert held[GROUP].unacknowledged == 0
    work()
    assert bench.one("SELECT count(*) FROM public.processed_messages WHERE consumer = 'mailer'") == 20_000
    relay()
    assert bench.length() <= 1


def test_o_26_a_group_that_redis_forgot_keeps_its_entries_untrimmed(bench: RelayHarness) -> None:
    relay, group, lost = looked(bench, stream_keep_seconds=0), Group(bench), Group(bench, "lost")
    ids = bench.write(10)
    relay()
    group.take()
    bench.redis.xgroup_destroy(bench.key(), lost.name)
    relay()
    assert bench.ids() == ids


@pytest.mark.parametrize("how", ["XDEL", "XTRIM"])
def test_entries_that_a_stranger_deletes_before_they_are_delivered_come_again(bench: RelayHarness, how: str) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(10)
    relay()
    assert group.take(4) == ids[:4]
    relay()
    if how == "XDEL":
        bench.redis.xdel(bench.key(), *[entry for entry, _ in bench.redis.xrange(bench.key())][4:7])
    else:
        bench.redis.xtrim(bench.key(), maxlen=2, approximate=False)
    assert relay() == Counts(repaired=6)
    assert set(group.take()) == set(ids[4:])
    relay()
    assert acked(bench) == 5
    assert relay() == Counts(), "repaired once"


def test_a_stranger_who_trims_again_and_again_costs_little(bench: RelayHarness) -> None:
    """What comes again is what came since the last look, however long he goes on."""
    relay, group = looked(bench, batch_rows=2), Group(bench)
    looks = bench.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=2)
    for number in range(60):
        bench.write(4)
        if number % 3:
            bench.write(topic="another")  # so that batches of the stream do not follow each other
        time.sleep(0.002)
        looks.run_once()
        group.take()
        bench.redis.xtrim(bench.key(), maxlen=12, approximate=False)
    relay()
    assert bench.redis.xinfo_stream(bench.key())["entries-added"] < 2 * 60 * 4
    newest = bench.one("SELECT max(seq) FROM public.outbox_stream WHERE stream = %s", TOPIC)
    group.take()
    relay()
    assert acked(bench) >= newest


def test_a_new_group_gets_what_a_stranger_trimmed_that_others_had_acknowledged(bench: RelayHarness) -> None:
    """Also where the stream has been repaired before, and what that brought is whole."""
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(6)
    relay()
    group.take(4)
    relay()
    bench.redis.xdel(bench.key(), bench.redis.xrange(bench.key())[4][0])
    assert relay() == Counts(repaired=2)
    late = Group(bench, "late")
    bench.redis.xtrim(bench.key(), maxlen=2, approximate=False)
    relay()
    assert set(late.take()) == set(ids)


def test_a_stream_that_a_stranger_deleted_and_filled_is_published_again(bench: RelayHarness) -> None:
    relay, group = looked(bench), Group(bench)
    ids = bench.write(3)
    relay()
    with bench.redis.pipeline() as pipeline:
        pipeline.delete(bench.key())
        for _ in range(5):
            pipeline.xadd(bench.key(), {"id": "stranger's"})
        pipeline.execute()
    relay()
    group = Group(bench, "another")
    assert group.take()[-3:] == ids


def test_a_look_at_large_events_reads_few_of_them(bench: RelayHarness) -> None:
    """Redis serves nobody else meanwhile."""
    relay, groups = looked(bench), [Group(bench, name) for name in ("one", "two", "three")]
    for _ in range(10):
        bench.write(3, payload="x" * 100_000)
        relay()
    for group in groups:
        group.transport.read(group.name, "one", [TOPIC], 2, 0.01)
    with bench.redis.monitor() as monitor:
        bench.transport().inspect(TOPIC)
        bench.redis.echo("the end")
        commands = list(iter(lambda: monitor.next_command()["command"], "ECHO the end"))
    read = [int(command.split()[-1]) for command in commands if command.startswith("XRANGE")]
    assert 0 < sum(read) <= 6


@pytest.mark.parametrize("who", ["one relay", "two by turns", "another each time"])
def test_what_is_new_never_passes_what_a_stranger_deleted(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch, who: str
) -> None:
    """That is published again in many turns, and between them relays seal more, or die."""

    def another() -> None:
        relay = bench.relay(batch_rows=2)
        drain(relay)
        relay.close()

    new = who == "another each time"
    relays = [another if new else looked(bench, batch_rows=2) for _ in range(2 if who == "two by turns" else 1)]
    group = Group(bench)
    ids = bench.write(20)
    for relay in relays:
        relay()
    monkeypatch.setattr("outbox.relay._CATCH_UP_SECONDS", 0.0005)  # a batch a turn, or none where the machine is busy
    bench.redis.xtrim(bench.key(), maxlen=0, approximate=False)
    took: list[str] = []

    def all_are_here() -> bool:
        ids.extend(bench.write(1) if len(ids) < 30 else ())
        relays.append(relays.pop(0))
        relays[-1]()
        took.extend(group.take())
        return len(ids) == 30 and set(took) >= set(ids)

    eventually(all_are_here, 60)  # what is late by less might be forgiven, and this is a loss


def test_what_an_older_copy_of_a_stream_lacks_comes_before_what_is_new(bench: RelayHarness) -> None:
    """Also where the relay first notices that a stranger has deleted entries that nobody needs."""
    relay, group = bench.relay(trim_seconds=0.001, check_seconds=60), Group(bench)
    bench.write(3)
    relay.run_once()
    group.take()
    relay._groups_due = 0
    relay.run_once()
    keys = [bench.key(), f"{bench.key()}:relay"]
    copies = [bench.redis.dump(key) for key in keys]
    ids = bench.write(2)
    relay.run_once()
    for key, copy in zip(keys, copies, strict=True):
        bench.redis.restore(key, 0, copy, replace=True)
    bench.redis.xtrim(keys[0], maxlen=1, approximate=False)
    relay._groups_due = 0
    ids += bench.write(1)
    relay.run_once()
    relay._check_due = 0
    relay.run_once()
    assert group.take() == ids


def test_deleting_what_everybody_has_acknowledged_publishes_nothing(bench: RelayHarness) -> None:
    relay, group = looked(bench), Group(bench)
    bench.write(5)
    relay()
    group.take()
    relay()
    bench.redis.xtrim(bench.key(), maxlen=0, approximate=False)
    assert relay() == Counts()
    (new,) = bench.write(1)
    relay()
    assert group.take() == [new]
    relay()
    assert acked(bench) == 2


def test_a_new_group_gets_what_a_stranger_deleted_before_anybody_had_seen_it(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(6)
    relay()
    group.take()
    relay()
    late = Group(bench, "late")
    bench.redis.xtrim(bench.key(), maxlen=0, approximate=False)
    relay()
    assert late.take() == ids


def test_a_lost_stream_of_which_nobody_needs_anything_is_not_behind(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay, group = looked(bench, observer=seen.append), Group(bench)
    bench.write(5)
    relay()
    group.take()
    relay()
    seen.clear()
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")
    assert relay() == Counts()
    assert not [m for m in seen if isinstance(m, StreamBehind)]


def test_a_new_epoch_brings_nothing_that_everybody_has_acknowledged(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    bench.write(4)
    relay()
    group.take()
    relay()
    bench.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    relay = looked(bench)
    assert relay() == Counts()
    marker = bench.transport().markers([TOPIC])[TOPIC]
    assert isinstance(marker, Marker)
    assert (marker.epoch, marker.seq) == (2, 2)
    (new,) = bench.write()
    assert relay() == Counts(sealed=1, published=1)
    assert group.take() == [new]


def test_a_new_epoch_brings_nothing_of_a_stream_that_nobody_reads(bench: RelayHarness) -> None:
    bench.write(4)
    looked(bench)()
    bench.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    assert looked(bench)() == Counts()
    assert bench.length() == 4


def test_a_long_stream_is_paused_and_goes_on_by_itself(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = looked(bench, batch_rows=10, max_stream_length=50, observer=seen.append)
    group = Group(bench)
    ids = bench.write(200)
    bench.write(3, topic="other")
    relay()
    assert 50 < bench.length() <= 70, "what is on its way when the limit is passed still goes out"
    assert bench.length("other") == 3, "the others are not held up"
    assert bench.one("SELECT sum(events) FROM public.outbox_batch") == 203
    assert [(m.stream, m.reason) for m in seen if isinstance(m, StreamPaused)] == [(TOPIC, "length")]
    assert relay().behind == 1
    took: list[str] = []
    waited = []

    def goes_on() -> bool:
        took.extend(group.take(30))
        relay()
        (info,) = bench.redis.xinfo_groups(bench.key())  # type: ignore[misc]
        waited.append(info["lag"])
        return len(took) >= 200

    eventually(goes_on)
    assert took == ids
    assert max(waited) <= 70, "nor does more come when it goes on"
    assert [m.reason for m in seen if isinstance(m, StreamPaused)][-1] is None
    assert relay() == Counts()


def test_o_53_full_memory_pauses_everything_and_frees_itself(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    server = own_valkey(settings={"maxmemory": "30mb", "maxmemory-policy": "noeviction"})
    with RelayHarness(database_url, server.url) as bench:
        seen: list[Measurement] = []
        relay = looked(bench, batch_rows=100, max_memory_share=0.5, stream_keep_seconds=0, observer=seen.append)
        group = Group(bench)
        ids = [event_id for _ in range(60) for event_id in bench.write(100, payload={"x": "x" * 3000})]
        relay()
        share = StreamTransport.from_url(server.url).memory_share()
        assert share is not None
        assert share < 0.8
        assert bench.length() < len(ids)
        assert StreamPaused(TOPIC, "memory") in seen
        took: list[str] = []
        eventually(lambda: (took.extend(group.take(500)), relay(), len(took) >= len(ids))[2], 30)
        assert took == ids
        assert relay() == Counts()


def test_a_stream_made_anew_by_its_consumer_is_published_again(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(6)
    relay()
    bench.redis.delete(bench.key())
    group.transport.open(GROUP, [TOPIC])
    state = bench.relay(trim_seconds=0.001, check_seconds=60)
    state._load()  # the groups are looked at before the markers
    state._look_after_streams(Counts())
    assert acked(bench) == 0
    relay()
    assert group.take() == ids


def test_a_stream_whose_last_id_is_taken_goes_on_when_it_is_deleted(
    bench: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    relay, ids = looked(bench), bench.write(20)
    relay()
    assert len(bench.consume()) == 20
    relay()
    bench.redis.xadd(bench.key(), {"by": "a stranger"}, id="18446744073709551615-18446744073709551615")
    ids += bench.write(5)
    bench.write(5, topic="other")
    assert relay().behind == 1
    assert bench.length("other") == 5
    assert {r.action for r in caplog.records if r.levelno >= logging.WARNING} == {"stream_failed"}  # type: ignore[attr-defined]
    assert "delete it (DEL)" in caplog.text
    bench.redis.delete(bench.key())
    relay()
    assert bench.consume() == Counter(dict.fromkeys(ids, 1))


def test_a_stand_by_that_finds_entries_missing_does_not_forget_them(bench: RelayHarness) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(4)
    relay()
    behind = bench.relay(trim_seconds=0.001, check_seconds=60)
    behind.run_once()
    ids += bench.write(4)
    relay_alone = bench.relay(batch_rows=2, trim_seconds=3600)
    drain(relay_alone)
    bench.redis.xtrim(bench.key(), maxlen=0, approximate=False)
    behind._look_after_streams(Counts())  # it believes in an older marker
    drain(bench.relay())
    assert set(group.take()) == set(ids)


def test_entries_deleted_while_the_stream_is_paused_come_again_when_it_goes_on(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    """Also where the server is so full that it refuses to count them."""
    server = own_valkey()
    with RelayHarness(database_url, server.url) as bench:
        relay, group = looked(bench, batch_rows=2), Group(bench)
        ids = bench.write(10)
        relay()
        assert group.take(4) == ids[:4]
        bench.redis.config_set("maxmemory", 1)
        bench.redis.xdel(bench.key(), *[entry for entry, _ in bench.redis.xrange(bench.key())][4:7])
        for _ in range(3):
            assert relay().behind == 1
        assert group.take() == ids[7:]
        assert relay().behind == 1
        assert acked(bench) < 5, "three of them nobody has seen"
        bench.redis.config_set("maxmemory", 0)
        eventually(lambda: relay() == Counts())
        assert set(group.take()) >= set(ids[4:7])
        relay()
        assert acked(bench) == 5


# --- names ---------------------------------------------------------------------------------------------------------------

TOPICS = ["a", "a.processing", "a/delayed", "a-dead", "relay", "0", "a/0"]
SEPARATED = ["a:processing", "a:0", "a:@reports", "a:relay", "b{x}", "{a}", " ", "a b", "", "\n", "a\x00"]


@pytest.mark.parametrize("name", SEPARATED)
def test_o_90_names_that_could_be_taken_for_keys_of_ours_are_refused(bench: RelayHarness, name: str) -> None:
    with pytest.raises(InvalidEvent, match="topic: must match"):
        Event(topic=name, type="t", payload=None)
    with pytest.raises(SettingsError, match="consumer name: must match"):
        Consumer(name, topics=["a"])
    with pytest.raises(SettingsError, match="topics: one must match"):
        Consumer("c", topics=[name])
    with pytest.raises(SettingsError, match="OUTBOX_LANES: a topic must match"):
        bench.settings(lanes={name: 2})


def test_o_90_streams_and_prefixes_with_separators_do_not_meet(bench: RelayHarness, prefix: str) -> None:
    """Prefixes that begin alike, topics that look like lanes and markers of others: every count is exact."""
    prefixes, expected = [f"{prefix}t1", f"{prefix}t1:", f"{prefix}t1:a"], {}
    for number, own in enumerate(prefixes):
        schema, events = f"tenant{number}", Counter[str]()
        for branch in ("outbox", "consumer"):
            schemas.upgrade(bench.database_url, branch, schema=schema)  # type: ignore[arg-type]
        for place, topic in enumerate(TOPICS):
            events[topic] = 10 * number + place + 20
            batch = [Event(topic=topic, type="t", key=f"{n}", payload=n) for n in range(events[topic])]
            with bench.db.transaction():
                Writer(schema=schema).record(bench.db, *batch)
        drain(bench.relay(schema_name=schema, key_prefix=own, lanes={"a": 2}))
        expected[own] = events
    for number, (own, events) in enumerate(expected.items()):
        seen, reader = Counter[str](), Consumer("a/0", topics=TOPICS)
        reader.on("t")(lambda event, _session, seen=seen: seen.update([event.topic]))  # type: ignore[misc]
        settings = ConsumerSettings(
            database_url=bench.database_url, redis_url=bench.redis_url, key_prefix=own, lanes={"a": 2},
            schema_name=f"tenant{number}", block_seconds=0.01,
        )  # fmt: skip
        worker = Worker(reader, settings)
        while worker.run_once():
            pass
        worker.close()
        assert seen == events
        streams = ["{a:0}", "{a:1}", *(f"{{{topic}}}" for topic in TOPICS[1:])]
        side = [f"{{{topic}:@a/0}}" for topic in TOPICS]
        keys = {own + key for stream in streams for key in (stream, f"{stream}:relay")} | {own + key for key in side}
        found = {key.decode() for key in bench.redis.scan_iter(match=f"{own}{{*", count=1000)}
        assert found == keys
    everything = [key.decode() for key in bench.redis.scan_iter(match=f"*{prefix[:-1]}*", count=1000)]
    assert {key.count(prefix) for key in everything} == {1}
    assert len(everything) == 3 * (2 * 8 + 7)


@pytest.mark.parametrize(
    "groups", [(), (GROUP,), (GROUP, "new")], ids=["no group", "a new one", "a new one beside one that is done"]
)
def test_entries_trimmed_before_a_group_is_known_come_again(bench: RelayHarness, groups: tuple[str, ...]) -> None:
    relay = looked(bench, batch_rows=2)
    ids = bench.write(6)
    relay()
    if len(groups) > 1:
        Group(bench).take()
        relay()
    relay_of_another_process = looked(bench, batch_rows=2)
    for name in groups[-1:]:
        Group(bench, name)
    bench.redis.xtrim(bench.key(), maxlen=1, approximate=False)
    relay_of_another_process()
    assert set(Group(bench, (groups or (GROUP,))[-1]).take()) == set(ids)


def test_a_replay_does_not_hide_that_entries_are_missing(bench: RelayHarness) -> None:
    """What somebody does who has trimmed too much, before the relay has looked."""
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(10)
    relay()
    assert group.take(2) == ids[:2]
    relay()
    bench.redis.xtrim(bench.key(), maxlen=2, approximate=False)
    settings = bench.settings()
    with opened(settings) as (store, connection, transport):
        list(replay(store, connection, transport, settings, Selection(ids=(uuid.UUID(ids[0]),))))
    relay()
    assert set(group.take()) == {*ids} - {ids[1]}, "what is not acknowledged, and what was replayed"


@pytest.mark.parametrize("batch", ["700", "700:abcdef01", "3", "3:abcdef01"])
def test_an_entry_copied_from_another_installation_acknowledges_nothing(bench: RelayHarness, batch: str) -> None:
    relay, group = looked(bench, batch_rows=2), Group(bench)
    ids = bench.write(2)
    relay()
    bench.redis.xadd(bench.key(), {"data": "1", "id": str(uuid.uuid4()), "type": "t", "batch": batch})
    ids += bench.write(10)
    relay()
    assert group.take(2) == ids[:2]
    relay()
    assert acked(bench) in (0, 1)
    assert group.take()[1:] == ids[2:]
    relay()
    assert acked(bench) == 6


def test_a_group_that_is_dropped_while_a_relay_looks_stays_dropped(bench: RelayHarness) -> None:
    relay = looked(bench, stream_keep_seconds=0)
    gone, stays = Group(bench, "gone"), Group(bench)
    bench.write(5)
    relay()
    stop = threading.Event()
    looking = threading.Thread(target=lambda: [relay() for _ in iter(stop.is_set, True)])
    looking.start()
    assert drop_group(bench.settings(), gone.name) == [TOPIC]
    stop.set()
    looking.join()
    stays.take()
    relay()
    assert bench.length() <= 1
    assert acked(bench, "gone") is None


def test_a_look_at_many_idle_streams_reads_the_groups_no_more_often(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All of their batches are dropped, and their groups are declared still: each is trimmed without reading all groups."""
    groups, calls = GroupQueries.all, list[int]()

    def counted(self: GroupQueries, connection: Any) -> Any:
        calls.append(1)
        return groups(self, connection)

    def turn(streams: int) -> int:
        bench.db.execute(
            "INSERT INTO public.outbox_group (stream, name, acked) SELECT 'idle' || i, 'a', 0 FROM generate_series(1, %s) i "
            "ON CONFLICT DO NOTHING",
            (streams,),
        )
        relay = bench.relay()
        calls.clear()
        relay.run_once()
        while relay._unseen:
            relay.run_once()
        relay.close()
        return len(calls)

    monkeypatch.setattr(GroupQueries, "all", counted)
    assert turn(2) == turn(40)


def test_a_relay_is_well_again_when_no_idle_stream_is_in_its_way(bench: RelayHarness) -> None:
    """Nothing is published to them that would show that they can be used again."""
    bench.db.execute(
        "INSERT INTO public.outbox_group (stream, name, acked) VALUES ('mended', 'a', 0), ('gone', 'a', 0)"
    )
    for stream in ("mended", "gone"):
        bench.redis.set(bench.key(stream), "no stream")
    relay = bench.relay(trim_seconds=0.01)

    def why() -> str:
        return relay.pulses["relay"].look("relay", standstill_seconds=60).why

    running = threading.Thread(target=relay.run)
    running.start()
    try:
        eventually(lambda: "gone: WRONGTYPE" in why() and "mended: WRONGTYPE" in why())
        bench.redis.delete(bench.key("mended"))
        eventually(lambda: why() == "cannot publish to gone: WRONGTYPE")
        bench.db.execute("DELETE FROM public.outbox_group WHERE stream = 'gone'")
        eventually(lambda: not why())
    finally:
        relay.stop()
        running.join()


def test_a_relay_is_well_again_when_a_stream_can_be_looked_at_again(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuses, inspect = threading.Event(), StreamTransport.inspect

    def inspected(*arguments: Any, **options: Any) -> Any:
        if refuses.is_set():
            raise StreamUnusable("Redis: no permission", "NOPERM")
        return inspect(*arguments, **options)

    monkeypatch.setattr(StreamTransport, "inspect", inspected)
    bench.write(1)
    relay = bench.relay(trim_seconds=0.01)
    running = threading.Thread(target=relay.run)
    running.start()
    try:
        eventually(lambda: bench.length() == 1)
        refuses.set()
        eventually(lambda: "NOPERM" in relay.pulses["relay"].look("relay", standstill_seconds=60).why)
        refuses.clear()
        eventually(lambda: not relay.pulses["relay"].look("relay", standstill_seconds=60).why)
    finally:
        relay.stop()
        running.join()


def test_a_declared_group_that_redis_lost_keeps_the_entries_of_a_stream_that_is_new(bench: RelayHarness) -> None:
    """New since the relay's last look, in which there was nothing to be known of it."""
    relay, group = bench.relay(trim_seconds=0.3, check_seconds=60, stream_keep_seconds=0), Group(bench)
    relay.run_once()
    bench.db.execute("INSERT INTO public.outbox_group (stream, name, acked) VALUES (%s, 'lost', 0)", (TOPIC,))
    ids = bench.write(10)
    assert relay.run_once().published == 10
    assert group.take() == ids
    time.sleep(0.3)
    relay.run_once()
    assert bench.ids() == ids


def test_a_relay_that_always_has_to_look_after_streams_publishes_many_batches_between(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay._CATCH_UP_SECONDS", 60.0)
    relay = bench.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=2)
    bench.write(1)
    relay.run_once()
    bench.write(100)
    assert relay.run_once().published == 100


def test_many_streams_are_looked_after_in_turns(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between two turns what is new is published."""
    monkeypatch.setattr("outbox.relay._CATCH_UP_SECONDS", 0.0)
    topics = [f"t{n}" for n in range(5)]
    for topic in topics:
        bench.write(1, topic=topic)
        bench.transport().open(GROUP, [topic])
    relay = bench.relay(trim_seconds=0.001)
    seen = []
    for _ in range(7):
        relay.run_once()
        (new,) = bench.write(1, topic="new")
        relay.run_once()
        assert bench.ids("new")[-1] == new
        seen.append(bench.one("SELECT count(*) FROM public.outbox_group"))
    assert seen[0] <= 1
    assert seen[-1] == 5
    assert all(after - before <= 2 for before, after in pairwise(seen)), seen
