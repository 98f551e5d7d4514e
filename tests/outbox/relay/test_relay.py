"""The relay between a real PostgreSQL and a real Valkey: what reaches the streams, and from where it goes on."""

from __future__ import annotations

import logging
import random
import secrets
import subprocess
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import count, pairwise
from statistics import median
from types import SimpleNamespace
from typing import Any, ClassVar
from urllib.parse import urlsplit

import psycopg
import pytest
import redis

from outbox import operations, record
from outbox import relay as relays
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.errors import (
    NotYetSafe,
    SchemaError,
    SettingsError,
    StaleRelay,
    StreamUnusable,
    TooLarge,
    TransportError,
    TransportUnavailable,
)
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay
from outbox.store import Connection, Store, Window, moves
from outbox.telemetry import (
    EventsLost,
    Measurement,
    Published,
    RoundFailed,
    StandBy,
    StreamBehind,
    StreamFailed,
    WaitedInVain,
)
from outbox.transport import Marker, Part, StreamTransport
from outbox.transport.base import stream_of
from tests.support.relay_harness import TOPIC, RelayHarness, drain, version_order
from tests.support.waiting import eventually, flush_statistics, stops_within


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


# --- rounds ---


def test_counts_of_a_round(bench: RelayHarness) -> None:
    relay = bench.relay(batch_rows=4)
    assert relay.run_once() == Counts()
    bench.write(10)
    assert relay.run_once() == Counts(sealed=10, published=10)
    assert relay.run_once() == Counts()
    bench.redis.delete(bench.key())
    relay._check_due = 0
    assert relay.run_once() == Counts(repaired=10)


def test_streams_are_looked_at_however_much_is_new(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relays, "_CATCH_UP_SECONDS", 0)
    relay = bench.relay(batch_rows=1, check_seconds=0.001)
    bench.write(50)
    counts = relay.run_once()
    assert 0 < counts.sealed == counts.published < 50


def test_a_long_repair_goes_on_in_the_next_rounds(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    relay = bench.relay(batch_rows=1, check_seconds=60)
    bench.write(5)
    relay.run_once()
    monkeypatch.setattr(relays, "_CATCH_UP_SECONDS", 0.0001)  # a batch a turn, or none where the machine is busy
    bench.redis.delete(bench.key())
    relay._check_due = 0
    repaired = [relay.run_once().repaired for _ in range(100)]
    assert sum(repaired) == 5
    assert max(repaired) == 1, "others have their turn between"
    assert bench.ids() == bench.outbox()


def test_a_long_repair_is_no_standstill(bench: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[int] = []
    relay = bench.relay(batch_rows=1)
    bench.write(5)
    drain(relay)
    bench.redis.delete(bench.key())
    relay._check_due = 0
    monkeypatch.setattr(relays, "_CATCH_UP_SECONDS", 60)
    monkeypatch.setattr(relay._pulse, "step", lambda: steps.append(bench.length()))
    assert relay.run_once() == Counts(repaired=5)
    assert steps == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("counts", "pause"),
    [(Counts(standing_by=True), 7), (Counts(sealed=1), 0.01), (Counts(repaired=1), 0.01), (Counts(), 0.5)],
)
def test_a_relay_looks_again_soon_where_there_was_something(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch, counts: Counts, pause: float
) -> None:
    relay = bench.relay(check_seconds=7, poll_min_seconds=0.01, poll_max_seconds=0.5)
    clock, pauses = count(step=10), list[float]()

    def wait(seconds: float) -> bool:
        pauses.append(seconds)
        relay.stop()
        return True

    monkeypatch.setattr(relays, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(relay, "run_once", lambda: counts)
    monkeypatch.setattr(relay._stopping, "wait", wait)
    relay.run()
    assert pauses == [pause]


def test_what_is_closed_leaves_no_session(bench: RelayHarness) -> None:
    relay = bench.relay()
    relay.run_once()
    connection = relay._connection
    assert connection is not None
    relay.close()
    assert connection.closed


def test_batches_for_many_streams_are_larger(bench: RelayHarness) -> None:
    relay = bench.relay(batch_rows=4)
    with bench.db.transaction():
        record(bench.db, *(bench.event(topic=f"{TOPIC}-{n % 5}") for n in range(44)))
    assert relay.run_once() == Counts(sealed=44, published=44)
    sizes = [events for (events,) in bench.db.execute("SELECT events FROM public.outbox_batch ORDER BY seq")]
    assert sizes[0] == 4, "which is four streams with one each"
    assert sizes[1:] == [16, 16, 8], "four of each stream"


def test_everything_of_an_event_reaches_the_wire_exactly(bench: RelayHarness) -> None:
    raw = bytes(range(256))
    full = bench.event(
        key="é:{}",
        version=2**63 - 1,
        id=uuid.UUID(int=7),
        payload=raw,
        content_type="application/octet-stream",
        time=datetime(2026, 2, 3, 4, 5, 6, 789012, UTC),
        source="/bank/é",
        headers={"traceparent": "00-1", "tenant": "ü"},
    )
    plain = bench.event(key=None, version=None, payload={"amount": 10**30, "text": "é\u0000"})
    with bench.db.transaction():
        record(bench.db, full, plain)
    drain(bench.relay())
    first, second = (fields for _, fields in bench.redis.xrange(bench.key()))
    assert first == {
        b"data": raw,
        b"id": str(uuid.UUID(int=7)).encode(),
        b"type": b"credited",
        b"subject": "é:{}".encode(),
        b"version": b"9223372036854775807",
        b"datacontenttype": b"application/octet-stream",
        b"time": b"2026-02-03T04:05:06.789012Z",
        b"source": "/bank/é".encode(),
        b"traceparent": b"00-1",
        b"tenant": "ü".encode(),
    }
    label = bench.transport().markers([TOPIC])[TOPIC].label.encode()  # type: ignore[union-attr]
    assert second == {b"data": plain.data, b"id": str(plain.id).encode(), b"type": b"credited", b"batch": label}
    assert label.startswith(b"1:")


def test_a_new_relay_goes_on_where_the_last_one_was(bench: RelayHarness) -> None:
    for _ in range(3):
        bench.write(5)
        assert drain(bench.relay(batch_rows=2)) == Counts(sealed=5, published=5)
    assert bench.ids() == bench.outbox()


def test_a_sealed_batch_that_nobody_published_is_published(bench: RelayHarness) -> None:
    """As when a relay dies between the two."""

    class Unreachable(StreamTransport):
        def publish(self, parts: Sequence[Any]) -> Any:
            raise TransportUnavailable("gone", "gone")

    bench.write(5)
    with pytest.raises(TransportUnavailable):
        bench.relay(transport=Unreachable(bench.redis, bench.prefix)).run_once()
    assert bench.one("SELECT sum(events) FROM public.outbox_batch") == 5
    assert bench.length() == 0
    assert drain(bench.relay()) == Counts(repaired=5)
    assert bench.ids() == bench.outbox()


def test_two_relays_of_which_one_seals_the_other_stands_by(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    first, second = bench.relay(batch_rows=5), bench.relay(batch_rows=5, observer=seen.append)
    drain(first), drain(second)
    bench.write(5)
    drain(first)
    bench.write(5)
    assert second.run_once().standing_by  # it believes that the next batch is number 1
    assert bench.length() == 5
    drain(second), drain(first)
    assert bench.ids() == bench.outbox()
    assert [m for m in seen if isinstance(m, StandBy)] == [StandBy(1), StandBy(None)]


def test_nothing_of_the_outbox_is_updated_or_deleted_and_little_wal_is_written(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str
) -> None:
    url = own_postgres(settings={"autovacuum": "off", "full_page_writes": "off"}).url
    schemas.upgrade(url, "outbox")
    with RelayHarness(url, redis_url, prefix) as bench:
        relay = bench.relay()
        drain(relay)
        bench.fill(20_000)
        before = bench.one("SELECT pg_current_wal_insert_lsn()")
        assert drain(relay).published == 20_000
        written = bench.one("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", before)
        assert written < 64 * 20_000, written
        flush_statistics(bench.db)
        touched = "SELECT sum(n_tup_upd + n_tup_del), sum(n_tup_ins) FROM pg_stat_user_tables WHERE relname ~ '^outbox_(def|[0-9])'"
        assert bench.one(touched) == (0, 20_000)
        assert bench.ids() == bench.outbox()


# --- running and stopping ---


def test_run_publishes_until_stop(bench: RelayHarness) -> None:
    relay = bench.relay()
    thread = threading.Thread(target=relay.run)
    thread.start()
    try:
        ids = bench.write(3)
        eventually(lambda: bench.ids() == ids)
    finally:
        relay.stop()
        thread.join(5)
    assert not thread.is_alive()


@pytest.mark.parametrize("load", [False, True], ids=["idle", "under load"])
def test_sigterm_ends_the_command_within_two_seconds(bench: RelayHarness, load: bool) -> None:
    if load:
        bench.fill(100_000)

    def working() -> subprocess.Popen[bytes]:
        process, before = bench.start(OUTBOX_BATCH_ROWS="20" if load else "1000"), bench.length()
        eventually(bench.relays_connected)
        if load:
            eventually(lambda: bench.length() > before)
        return process

    stops_within(2, working)
    if load:
        assert 0 < bench.length() < 100_000  # it was in the middle of it
        sealed = bench.one("SELECT sum(events) FROM public.outbox_batch")
        assert bench.length() == sealed  # what was sealed was also published


# --- catching up ---


def delete_marker(bench: RelayHarness) -> None:
    bench.redis.delete(f"{bench.key()}:relay")


def delete_stream(bench: RelayHarness) -> None:
    bench.redis.delete(bench.key())


def delete_both(bench: RelayHarness) -> None:
    bench.redis.delete(bench.key(), f"{bench.key()}:relay")


def remake_stream(bench: RelayHarness) -> None:
    """A consumer that finds its group gone makes it again."""
    bench.redis.delete(bench.key())
    bench.redis.xgroup_create(bench.key(), "group", id="0", mkstream=True)


def break_marker(bench: RelayHarness) -> None:
    bench.redis.hset(f"{bench.key()}:relay", "batch", "nonsense")


@pytest.mark.parametrize("lose", [delete_marker, delete_stream, delete_both, remake_stream, break_marker])
@pytest.mark.parametrize("fresh", [False, True], ids=["same relay", "new relay"])
def test_whatever_is_lost_is_published_again(
    bench: RelayHarness, lose: Callable[[RelayHarness], None], fresh: bool
) -> None:
    relay = bench.relay(batch_rows=3)
    bench.write(10)
    drain(relay)
    lose(bench)
    later = bench.write(2)
    relay = bench.relay(batch_rows=3) if fresh else relay
    relay._check_due = 0
    drain(relay)
    assert list(dict.fromkeys(bench.ids())) == bench.outbox()
    assert bench.ids()[-2:] == later
    relay._check_due = 0
    assert relay.run_once() == Counts()


def test_a_loss_is_found_by_the_next_publish_too(bench: RelayHarness) -> None:
    relay = bench.relay(check_seconds=60)
    bench.write(5)
    drain(relay)
    remake_stream(bench)
    bench.write(5)
    relay.run_once()  # the compare-and-set refuses, and asks for a look
    drain(relay)
    assert bench.ids() == bench.outbox()


def test_an_older_marker_is_gone_on_from(bench: RelayHarness) -> None:
    """As after a failover to a replica that was behind: stream and marker of an earlier moment."""
    relay = bench.relay(batch_rows=3)
    bench.write(6)
    drain(relay)
    stream, marker = bench.redis.dump(bench.key()), bench.redis.dump(f"{bench.key()}:relay")
    bench.write(6)
    drain(relay)
    bench.redis.restore(bench.key(), 0, stream, replace=True)
    bench.redis.restore(f"{bench.key()}:relay", 0, marker, replace=True)
    relay._check_due = 0
    assert drain(relay) == Counts(repaired=6)
    assert bench.ids() == bench.outbox()


def test_a_stream_of_the_wrong_type_holds_no_other_back(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = bench.relay(observer=seen.append, check_seconds=60)
    bench.redis.set(bench.key("bad"), "x")
    for _ in range(3):
        bench.write(2, topic="bad")
        bench.write(2, topic="good")
        assert relay.run_once().behind == 1
    assert bench.ids("good") == bench.outbox("good")
    assert bench.redis.get(bench.key("bad")) == b"x"
    assert {m.stream for m in seen if isinstance(m, StreamFailed)} == {"bad"}
    bench.redis.delete(bench.key("bad"))
    relay._check_due = 0
    drain(relay)
    assert bench.ids("bad") == bench.outbox("bad")
    assert any(isinstance(m, StreamBehind) and m.stream == "bad" for m in seen)


def test_o_48_script_flush(own_valkey: Callable[..., ValkeyServer], database_url: str) -> None:
    server = own_valkey()
    with RelayHarness(database_url, server.url) as bench:
        relay = bench.relay()
        for number in range(6):
            bench.write(3)
            bench.redis.script_flush()
            drain(relay)
            assert bench.length() == 3 * (number + 1)
        server.kill()
        server.start()  # without persistence: all is lost, the script too
        bench.write(2)
        eventually(lambda: drain(relay) and bench.length() == 20, ignoring=(TransportUnavailable,))
        assert bench.ids() == bench.outbox()


# --- lanes ---


def test_lanes_keep_each_key_in_order_and_cannot_be_changed(bench: RelayHarness) -> None:
    for number in range(40):
        bench.write(key=f"k{number % 8}", topic="pay")
    drain(bench.relay(lanes={"pay": 3}, batch_rows=7))
    lanes = {f"pay:{lane}": bench.entries(f"pay:{lane}") for lane in range(3)}
    assert sum(map(len, lanes.values())) == 40
    for stream, entries in lanes.items():
        for key, versions in version_order(entries).items():
            assert stream_of("pay", key, 3) == stream
            assert versions == sorted(versions)
    bench.redis.delete(*map(bench.key, lanes))
    bench.write(key="k1", topic="pay")
    for changed in ({"pay": 2}, {}):
        with pytest.raises(SettingsError, match="OUTBOX_LANES: topic pay is spread over 3 lanes"):
            bench.relay(lanes=changed).run_once()
    drain(bench.relay(lanes={"pay": 3}))
    for stream, entries in lanes.items():
        assert [e["id"] for e in bench.entries(stream)][: len(entries)] == [e["id"] for e in entries]
    assert sum(bench.length(f"pay:{lane}") for lane in range(3)) == 41
    assert {bench.redis.hget(bench.key(stream) + ":relay", "lanes") for stream in lanes} == {b"3"}


# --- epochs ---


def test_an_unknown_marker_opens_a_new_epoch_and_the_older_relay_refuses(
    bench: RelayHarness, empty_database_url: str
) -> None:
    """PostgreSQL went back: a copy of the database before the last batches, and the original still alive."""
    bench.write(4)
    old = bench.relay()
    drain(old)
    with RelayHarness(empty_database_url, bench.redis_url, bench.prefix) as restored:
        restored.restore(bench)
        ids = restored.write(3)
        drain(restored.relay())
        assert restored.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
        assert set(ids) <= set(bench.ids())
        assert bench.ids()[-3:] == ids
        length = bench.length()
        bench.write(2)
        old._check_due = 0
        with pytest.raises(StaleRelay):
            drain(old)
        assert bench.length() == length
        more = restored.write(2)
        drain(restored.relay())
        assert bench.ids()[length:] == more


def test_one_epoch_for_a_timeline_however_many_relays_see_it(bench: RelayHarness) -> None:
    store = Store()
    assert not store.epochs.follow_timeline(bench.db)
    bench.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    relays = [bench.relay() for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(Relay._load, relays))
    assert {relay._epoch for relay in relays} == {2}
    assert bench.one("SELECT count(*), count(DISTINCT timeline) FROM public.outbox_epoch") == (2, 2)


def test_a_server_that_does_not_say_its_timeline_begins_no_epoch(bench: RelayHarness) -> None:
    role = f"relay_{secrets.token_hex(4)}"
    bench.db.execute(f"CREATE ROLE {role}; GRANT SELECT, INSERT ON public.outbox_epoch TO {role}")
    bench.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    try:
        bench.db.execute("REVOKE EXECUTE ON FUNCTION pg_catalog.pg_walfile_name(pg_lsn) FROM PUBLIC")
        bench.db.execute(f"SET ROLE {role}")
        assert Store().epochs.timeline(bench.db) is None
        assert not Store().epochs.follow_timeline(bench.db)
        Store().epochs.open(bench.db, 2)
        bench.db.execute("RESET ROLE")
        assert bench.one("SELECT epoch, timeline FROM public.outbox_epoch ORDER BY epoch DESC LIMIT 1") == (2, None)
        assert Store().epochs.follow_timeline(bench.db), "it says so again, and nobody knows what was in between"
    finally:
        bench.db.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")


def test_what_postgresql_lost_is_reported_once_and_no_more_than_was_looked_at(
    bench: RelayHarness, empty_database_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay._LOOKED_AT", 3)

    class Full(StreamTransport):
        refusals = 2

        def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
            self.refusals -= 1
            return [TransportUnavailable("full", "OOM")] if self.refusals >= 0 else super().publish(parts)

    lost = bench.write(5)
    drain(bench.relay())
    with RelayHarness(empty_database_url, bench.redis_url, bench.prefix) as restored, caplog.at_level(logging.ERROR):
        restored.restore(bench)
        restored.write(2)
        relay = restored.relay(transport=Full.from_url(bench.redis_url, prefix=bench.prefix))
        for _ in range(2):
            restored.write(1)
            with pytest.raises(TransportUnavailable):
                drain(relay)
        drain(relay)
        drain(restored.relay())
        assert set(restored.ids()) == {*lost, *restored.outbox()}
    (said,) = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert (said.stream, said.events, said.ids) == (TOPIC, 3, lost[:1:-1])  # type: ignore[attr-defined]
    assert "at least 3" in said.getMessage()


def test_of_what_a_stream_holds_only_what_the_outbox_lacks_is_lost(
    bench: RelayHarness, empty_database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[Measurement] = []
    ids = bench.write(3)
    drain(bench.relay())
    with RelayHarness(empty_database_url, bench.redis_url, bench.prefix) as restored, caplog.at_level(logging.ERROR):
        restored.restore(bench)
        restored.write(id=uuid.UUID(ids[0]))
        drain(restored.relay(observer=seen.append))
    (said,) = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert (said.events, {*said.ids}) == (2, {*ids[1:]})  # type: ignore[attr-defined]
    assert [m for m in seen if isinstance(m, EventsLost)] == [EventsLost(TOPIC, 2)]


def test_an_outbox_too_large_to_look_for_lost_events_does_not_hold_up_publishing(
    bench: RelayHarness, empty_database_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay._LOOKING_SECONDS", 0.3)
    bench.write(2)
    bench.write(2, topic="other")
    drain(bench.relay())
    with RelayHarness(empty_database_url, bench.redis_url, bench.prefix) as restored, caplog.at_level(logging.ERROR):
        restored.restore(bench)
        ids = restored.write(2) + restored.write(1, topic="other")
        relay, looked = restored.relay(), list[float]()

        def known(connection: Connection, published: Sequence[uuid.UUID]) -> set[uuid.UUID]:
            looked.append(time.monotonic())
            connection.execute("SELECT pg_sleep(60)")
            return set()

        monkeypatch.setattr(relay._store.events, "existing_ids", known)
        drain(relay)
        assert time.monotonic() - looked[0] < 30
        assert set(ids) <= {*restored.ids(), *restored.ids("other")}
    assert len(looked) == 1
    said = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert {(r.stream, r.events) for r in said} == {(TOPIC, None), ("other", None)}  # type: ignore[attr-defined]


# --- acceptance cases ---


def test_o_01_late_commits_of_lower_positions(bench: RelayHarness) -> None:
    """Half as many rounds of the eight writers as in the case."""
    relay, late = bench.relay(), bench.connect()
    held = bench.write(connection=late)
    first = bench.write()
    drain(relay)
    assert bench.ids() == first
    late.commit()
    drain(relay)
    assert bench.ids() == first + held

    def write(seed: int) -> None:
        chance = random.Random(seed)
        with psycopg.connect(bench.database_url) as connection:
            for _ in range(100):
                bench.write(connection=connection, key=f"w{seed}")
                time.sleep(chance.random() * 0.05)  # the hold
                connection.commit()

    running = threading.Thread(target=relay.run)
    running.start()
    writers = [threading.Thread(target=write, args=(seed,)) for seed in range(8)]
    for thread in writers:
        thread.start()
    for thread in writers:
        thread.join()
    try:
        eventually(lambda: bench.length() >= 802)
    finally:
        relay.stop()
        running.join()
    assert sorted(bench.ids()) == sorted(bench.outbox())
    assert len(bench.ids()) == 802
    assert_all_applied(bench)


def assert_all_applied(bench: RelayHarness) -> None:
    """A consumer applies every event of the outbox once, and nothing is pending or dead."""
    assert bench.consume() == Counter(dict.fromkeys(bench.outbox(), 1))
    assert bench.one("SELECT count(*) FROM public.processed_messages") == len(bench.outbox())
    assert bench.dead() == 0


def test_o_02_rolled_back_positions_do_not_stall(bench: RelayHarness) -> None:
    relay, writer = bench.relay(), bench.connect()
    for _ in range(5):
        bench.write()
        for _ in range(10):
            bench.write(connection=writer)
            writer.rollback()
    bench.db.execute("SELECT nextval('public.outbox_position_seq') FROM generate_series(1, 1000)")
    last = bench.write()
    drain(relay)
    assert bench.ids() == bench.outbox()
    assert bench.ids()[-1:] == last
    assert len(bench.ids()) == 6
    assert_all_applied(bench)


@pytest.mark.parametrize("with_event", [False, True], ids=["unrelated", "with its own event"])
def test_o_03_an_open_transaction_delays_nobody_else(bench: RelayHarness, with_event: bool) -> None:
    relay, forgotten = bench.relay(), bench.connect()
    forgotten.execute("SELECT pg_current_xact_id()")
    held = bench.write(connection=forgotten) if with_event else []
    for _ in range(5):
        ids = bench.write()
        drain(relay)
        assert bench.ids()[-1:] == ids
    assert len(bench.ids()) == 5
    forgotten.commit()
    drain(relay)
    assert bench.ids()[5:] == held


def test_o_08_order_after_a_heap_shuffle(bench: RelayHarness) -> None:
    bench.fill(500, keys=1)
    bench.db.execute("UPDATE public.outbox SET source = 'x' WHERE position % 2 = 0 AND position <= 250")
    bench.db.execute("VACUUM public.outbox_default")
    heap = [row[0] for row in bench.db.execute("SELECT position FROM public.outbox ORDER BY ctid")]
    assert heap != sorted(heap)
    relay = bench.relay(batch_rows=100)
    drain(relay)
    assert [int(entry["version"]) for entry in bench.entries()] == list(range(1, 501))
    bench.redis.delete(bench.key())  # published again by another statement
    relay._check_due = 0
    eventually(lambda: drain(relay) and bench.length() >= 500)
    assert [int(entry["version"]) for entry in bench.entries()] == list(range(1, 501))


@pytest.mark.long
def test_o_56_a_long_snapshot_leaves_the_lag_alone(bench: RelayHarness) -> None:
    """Shortened from five minutes to a thousand events."""
    reading = bench.connect()
    reading.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    reading.execute("SELECT count(*) FROM public.outbox, pg_current_xact_id()")
    relay = bench.relay()
    thread = threading.Thread(target=relay.run)
    thread.start()
    lags = []
    try:
        for number in range(1, 201):
            bench.write(5)
            committed = time.monotonic()
            eventually(lambda wanted=5 * number: bench.length() == wanted)
            lags.append(time.monotonic() - committed)
    finally:
        relay.stop()
        thread.join()
    assert sorted(lags)[-2] < 2
    assert max(lags[-50:]) < 2
    assert median(lags[-50:]) < 3 * median(lags[:50])
    assert bench.one("SELECT sum(n_dead_tup) FROM pg_stat_user_tables WHERE relname ~ '^outbox'") == 0


@pytest.mark.long
def test_o_57_idle_polls_use_the_indexes(bench: RelayHarness) -> None:
    """300,000 published rows instead of two million, in partitions of 100,000; forty polls instead of a minute of them.

    The relay prepares nothing, so that no plan can become a generic one. `test_consumer.py` has the ledger's look-ups.
    """
    relay = bench.relay(partition_rows=100_000, batch_rows=10_000)
    drain(relay)  # makes partitions
    bench.fill(300_000)
    bench.db.execute("ANALYZE public.outbox")
    connection, store = bench.connect(autocommit=True), Store()
    assert drain(relay).published == 300_000
    newest = store.batches.newest(connection)
    assert newest is not None
    window = Window(prev=newest.snap, snap=newest.snap, after=newest.last, open=False)

    def scans() -> Any:
        bench.db.execute("SELECT pg_stat_clear_snapshot()")
        return bench.one(
            "SELECT sum(seq_scan) FROM pg_stat_user_tables "
            "WHERE relname ~ '^outbox_(def|[0-9])' AND pg_relation_size(relid) > 65536"  # an empty one is cheapest read whole
        )

    def buffers() -> Any:
        flush_statistics(connection)
        return bench.one(
            "SELECT sum(heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit) FROM pg_statio_user_tables "
            "WHERE relname ~ '^outbox'"
        )

    store.windows.advance(connection, window)
    # What filling and draining did is counted first, so that only the polls are counted after.
    flush_statistics(relay._connection)  # type: ignore[union-attr]
    before, blocks = scans(), buffers()
    polls = 20
    for _ in range(polls):
        window = store.windows.advance(connection, window)
        assert not window.open
    assert buffers() - blocks < 50 * polls
    assert scans() == before
    for _ in range(polls):
        assert relay.run_once() == Counts()
    flush_statistics(relay._connection)  # type: ignore[union-attr]
    assert scans() == before


def test_o_30_nothing_counts_as_published_while_redis_is_away(
    own_valkey: Callable[..., ValkeyServer], database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The relay runs through an outage of refusals and one of time-outs, each until it has tried several times."""
    caplog.set_level(logging.DEBUG, "outbox")
    server = own_valkey(settings={"appendonly": "yes"})

    def tries() -> int:
        return sum(getattr(record, "action", "") == "relay_waits" for record in caplog.records)

    with RelayHarness(database_url, server.url) as bench:
        seen: list[Measurement] = []

        def published() -> int:
            return sum(m.events for m in seen if isinstance(m, Published))

        relay = bench.relay(observer=seen.append, redis_timeout_seconds=0.2)
        drain(relay)
        server.stop()
        bench.write(5)
        with pytest.raises(TransportUnavailable):  # a round says so itself
            relay.run_once()
        thread = threading.Thread(target=relay.run, daemon=True)
        thread.start()
        try:
            eventually(lambda: tries() >= 5)
            assert published() == 0
            server.start()
            eventually(lambda: bench.ids() == bench.outbox(), ignoring=(redis.RedisError,))
            eventually(lambda: published() == 5)
            server.pause()
            try:
                before = tries()
                bench.write(5)
                eventually(lambda: tries() >= before + 3)
                assert published() == 5
            finally:
                server.resume()
            eventually(lambda: set(bench.ids()) == set(bench.outbox()))
        finally:
            relay.stop()
            thread.join(10)
        assert not thread.is_alive()
        assert bench.ids() == bench.outbox()
        assert_all_applied(bench)


@pytest.mark.parametrize(("seconds", "in_one_round"), [(60, 3), (0, 1)])
def test_the_groups_of_all_streams_are_looked_at_in_turns(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch, seconds: float, in_one_round: int
) -> None:
    relay = bench.relay(trim_seconds=60)
    for topic in ("one", "two", "three"):
        bench.write(topic=topic)
    drain(relay)
    asked, inspect = list[str](), relay._transport.inspect

    def note(name: str, **options: Any) -> Any:
        asked.append(name)
        return inspect(name, **options)

    monkeypatch.setattr(relay._transport, "inspect", note)
    monkeypatch.setattr(relays, "_CATCH_UP_SECONDS", seconds)
    relay._groups_due = 0
    relay.run_once()
    assert len(asked) == in_one_round
    for _ in range(4):
        relay.run_once()
    assert sorted(asked) == ["one", "three", "two"]


def test_what_is_published_is_measured(bench: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = bench.relay(observer=seen.append, batch_rows=3)
    bench.write(5)
    relay.run_once()
    bench.redis.delete(bench.key())
    relay._check_due = 0
    relay.run_once()
    published = [m for m in seen if isinstance(m, Published)]
    assert [(m.stream, m.batch, m.events, m.repair) for m in published] == [
        (TOPIC, 1, 3, False), (TOPIC, 2, 2, False), (TOPIC, 1, 3, True), (TOPIC, 2, 2, True),
    ]  # fmt: skip
    assert all(0 < m.seconds < 60 for m in published)


def test_an_event_that_redis_cannot_take_holds_no_other_stream_back(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    size = 2**20  # the least that proto-max-bulk-len can be, and the largest payload that a Writer takes
    with RelayHarness(database_url, own_valkey(settings={"proto-max-bulk-len": str(size)}).url) as bench:
        relay = bench.relay()
        huge = {"topic": "huge", "payload": "x" * (size - 2)}
        others = [bench.write(topic="before"), bench.write(**huge), bench.write(topic="later")]
        drain(relay)
        following = bench.write(topic="huge")
        drain(relay)
        assert [bench.ids(topic) for topic in ("before", "huge", "later")] == [others[0], [], others[2]]
        assert (
            f"bytes is more than Redis takes ({size}): raise its proto-max-bulk-len, or delete event {others[1][0]}"
            in caplog.text
        )
        bench.db.execute("DELETE FROM public.outbox WHERE event_id = %s", others[1])
        eventually(lambda: relay.run_once() and bench.ids("huge") == following)
        caplog.clear()
        together = bench.write(3, topic="huge", payload="x" * (size * 3 // 5))
        drain(relay)
        assert "more than Redis takes" in caplog.text
        assert "delete" not in caplog.text, "none of them is to blame"
        bench.redis.config_set("proto-max-bulk-len", 2 * size)
        eventually(lambda: relay.run_once() and bench.ids("huge") == following + together)
        bench.redis.config_set(
            "proto-max-bulk-len", size
        )  # which the relay learns when it is refused, with its connection or without
        bench.write(3, topic="huge", payload="x" * (size // 2 - 100))
        later = others[2] + bench.write(topic="later")
        eventually(lambda: relay.run_once() and bench.ids("later") == later, ignoring=(TransportUnavailable,))
        assert bench.ids("huge") == following + together
        eventually(lambda: relay.run_once() and relay._refused == {"huge": "TooLarge"})


def test_a_stream_that_rests_before_too_large_a_batch_gets_back_what_redis_lost(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay._REST", 10**9)
    relay = bench.relay(check_seconds=0.001)
    ids = bench.write(3)
    drain(relay)
    publish, tried = relay._transport.publish, list[int]()

    def refuse(parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        tried.extend(part.marker.seq for part in parts if part.marker.seq == 2)
        return [TooLarge("too large") if part.marker.seq == 2 else publish([part])[0] for part in parts]

    monkeypatch.setattr(relay._transport, "publish", refuse)
    bench.write()
    for _ in range(5):
        drain(relay)
    assert tried == [2, 2], "sealed, and once more"
    bench.redis.delete(bench.key())
    drain(relay)
    assert bench.ids() == ids


def test_a_stream_with_too_large_a_batch_rests_the_longer_the_longer_a_try_takes(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = bench.relay(check_seconds=0.05)
    tried: list[float] = []
    publish = relay._transport.publish

    def refuse(parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        tried.append(time.monotonic())
        time.sleep(0.1)
        return [TooLarge("too large") for _ in parts]

    monkeypatch.setattr(relay._transport, "publish", refuse)
    bench.write()

    def has_tried_again() -> bool:
        relay._loaded = False  # as after an error
        relay.run_once()
        return len(tried) == 4

    eventually(has_tried_again)
    assert min(after - before for before, after in pairwise(tried[1:])) > 1.1  # the first was of a batch just sealed
    monkeypatch.setattr(relay._transport, "publish", publish)
    eventually(lambda: relay.run_once() and bench.length() == 1)


@pytest.mark.parametrize(
    ("error", "measured"),
    [
        (NotYetSafe("replicas: 0 of 1", "WAIT"), WaitedInVain("WAIT")),
        (TransportUnavailable("gone", "LOADING"), RoundFailed("LOADING")),
    ],
)
def test_a_round_that_fails_is_measured(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch, error: TransportUnavailable, measured: Measurement
) -> None:
    seen: list[Measurement] = []
    relay = bench.relay(observer=seen.append)
    monkeypatch.setattr(relay._transport, "publish", lambda parts: [error] * len(parts))
    bench.write()
    with pytest.raises(type(error)):
        relay.run_once()
    assert [m for m in seen if isinstance(m, WaitedInVain | RoundFailed)] == [measured]


def test_why_a_stream_fails_is_said_once_and_again_when_it_changes(
    bench: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    relay = bench.relay()
    for code in ("WRONGTYPE", "WRONGTYPE", "NOPERM", "NOPERM"):
        relay._blame("accounts", StreamUnusable(f"told {code}", code))
    told = [record.getMessage().partition("told ")[2] for record in caplog.records]
    assert told == ["WRONGTYPE", "NOPERM"]


def test_an_outbox_without_tables_is_refused(empty_database_url: str, redis_url: str) -> None:
    with RelayHarness(empty_database_url, redis_url) as bench, pytest.raises(SchemaError, match="run: outbox migrate"):
        bench.relay().run_once()


def test_plans_of_a_relay_use_indexes(bench: RelayHarness) -> None:
    relay = bench.relay()
    relay.run_once()
    assert relay._connect().execute("SHOW enable_seqscan").fetchone() == ("off",)


def test_a_relay_goes_on_in_the_epoch_that_another_has_begun(bench: RelayHarness) -> None:
    first = bench.relay()
    bench.write()
    drain(first)
    Store().epochs.open(bench.db, 2)
    drain(bench.relay())
    first._check_due = 0
    assert first.run_once() == Counts()
    bench.write()
    assert first.run_once() == Counts(sealed=1, published=1)


def test_a_server_that_goes_while_groups_are_looked_at_is_not_asked_for_each_stream(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = bench.relay()
    bench.write(topic="one")
    bench.write(topic="another")
    drain(relay)
    asked = []

    def inspect(name: str, **_: object) -> None:
        asked.append(name)
        raise TransportUnavailable("gone", "ConnectionError")

    monkeypatch.setattr(relay._transport, "inspect", inspect)
    relay._groups_due = 0
    with pytest.raises(TransportUnavailable, match="gone"):
        relay.run_once()
    assert len(asked) == 1


def test_a_marker_never_says_more_than_the_stream_holds(bench: RelayHarness) -> None:
    relay = bench.relay()
    bench.write(3)
    drain(relay)
    marker = bench.transport().markers([TOPIC])[TOPIC]
    newest = Store().batches.newest(bench.db)
    assert newest is not None
    assert marker == Marker(1, newest.seq, newest.token)


def test_a_relay_that_may_not_make_partitions_publishes_all_the_same(
    bench: RelayHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relays, "_PARTITION_SECONDS", 0)
    role = f"relay_{secrets.token_hex(4)}"
    bench.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")
    try:
        bench.db.execute(f"""
            GRANT SELECT ON public.outbox, public.outbox_default, public.outbox_schema_version TO {role};
            GRANT SELECT, INSERT ON public.outbox_batch, public.outbox_stream, public.outbox_epoch TO {role};
            GRANT SELECT, INSERT, UPDATE ON public.outbox_group TO {role};
            GRANT SELECT, INSERT, UPDATE, DELETE ON public.outbox_pause TO {role}
        """)
        bench.write(5)
        parts = urlsplit(bench.database_url)
        address = parts._replace(netloc=f"{role}:{role}@{parts.hostname}:{parts.port}").geturl()
        relay = bench.relay(database_url=address)
        with caplog.at_level(logging.WARNING):
            assert drain(relay) == Counts(sealed=5, published=5)
            relay.run_once()
        assert [r.action for r in caplog.records if hasattr(r, "action")] == ["partitions_denied"]  # type: ignore[attr-defined]
        relay.close()
    finally:
        bench.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.parametrize("refused", [0, 1], ids=["the first", "the second"])
def test_of_batches_that_go_out_together_none_overtakes_a_refused_one(
    database_url: str, own_valkey: Callable[..., ValkeyServer], refused: int
) -> None:
    """The server is full for one of them: the rest is refused as well, and the relay backs off, not only blames."""
    server = own_valkey()

    class Full(StreamTransport):
        together: ClassVar[list[int]] = []

        def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
            self.together.append(len(parts))
            if len(parts) != 2 or self.together.count(2) > 1:
                return super().publish(parts)
            answers = super().publish(parts[:refused])
            bench.redis.config_set("maxmemory", 1)
            try:
                return answers + super().publish(parts[refused:])
            finally:
                bench.redis.config_set("maxmemory", 0)

    with RelayHarness(database_url, server.url) as bench:
        relay = bench.relay(transport=Full(redis.Redis.from_url(server.url)), batch_rows=3)
        ids = bench.write(30)
        with pytest.raises(TransportUnavailable, match="OOM|memory"):
            relay.run_once()
        assert bench.ids() == ids[: 3 + 3 * refused]
        eventually(lambda: relay.run_once() == Counts())
        assert bench.ids() == ids
        assert 2 in Full.together


def test_a_stream_that_another_outbox_fills_is_left_alone_until_a_person_says_so(
    bench: RelayHarness, empty_database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Two services share a Redis, and a topic by accident: the first one goes on, and so do the other's other topics."""
    bench.write(4)
    first = bench.relay()
    drain(first)
    schemas.upgrade(empty_database_url, "outbox")
    with RelayHarness(empty_database_url, bench.redis_url, bench.prefix) as other:
        other.write(3)
        elsewhere = other.write(2, topic="elsewhere")
        second = other.relay(trim_seconds=0.001, check_seconds=0.001)
        left = bench.redis.hgetall(f"{bench.key()}:relay")
        with caplog.at_level(logging.WARNING):
            for _ in range(5):
                second.run_once()
        assert other.ids("elsewhere") == elsewhere
        assert bench.redis.hgetall(f"{bench.key()}:relay") == left
        (said,) = [r.getMessage() for r in caplog.records if getattr(r, "action", "") == "stream_failed"]
        assert "another outbox fills it" in said
        assert "OUTBOX_KEY_PREFIX" in said
        bench.write(2)
        first._check_due = 0
        assert drain(first).published == 2
        assert bench.ids() == bench.outbox()
        # It is to take the first one's place.
        operations.new_epoch(other.settings())
        for _ in range(3):
            second.run_once()
        assert bench.ids() == bench.outbox() + other.outbox()
        bench.write()
        first._check_due = 0
        for _ in range(3):
            first.run_once()
        assert bench.length() == 9
        assert first._refused == {"accounts": "OtherOutbox"}


def test_relays_do_not_wait_for_one_that_freezes_while_it_adopts_an_outbox(
    bench: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has locked them out. PostgreSQL ends its session, and when it goes on, it begins anew."""

    def freeze(connection: Connection, _schema: str) -> bool:
        here = "SELECT FROM pg_stat_activity WHERE pid = %s"
        assert bench.db.execute(here, (connection.info.backend_pid,)).fetchall()
        eventually(lambda: not bench.db.execute(here, (connection.info.backend_pid,)).fetchall())
        return bool(connection.execute("SELECT true").fetchone())

    with monkeypatch.context() as patch, psycopg.connect(bench.database_url, autocommit=True) as connection:
        patch.setattr(moves, "locate", freeze)
        with pytest.raises(psycopg.Error) as ended:
            moves.adopt(connection, "public", None)
    assert relays._worth_retrying(ended.value)
    bench.write(3)
    assert drain(bench.relay()).published == 3
