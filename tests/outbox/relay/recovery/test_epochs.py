"""Epochs, stream ownership and reports of lost events."""

from __future__ import annotations

import logging
import secrets
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from outbox.errors import StaleRelay, TransportError, TransportUnavailable
from outbox.operations import admin
from outbox.relay import Counts, Relay
from outbox.relay.loop import is_retryable
from outbox.store import Connection, Store, moves
from outbox.store.windows import BEGINNING
from outbox.telemetry import EventsLost, Measurement
from outbox.transport import Marker, Part, StreamTransport
from tests.outbox.relay.groups import ManualGroup, eager_relay
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.restore import expire_lease
from tests.support.waiting import eventually, run_steps


@pytest.fixture
def second_url(migrated_databases: Callable[..., str]) -> str:
    return migrated_databases("outbox")


@pytest.mark.long
def test_an_unknown_marker_opens_a_new_epoch_and_the_older_relay_refuses(
    harness: RelayHarness, second_url: str
) -> None:
    """A restored copy lacks the last batches, and the original database is still running."""
    harness.write(4)
    old = harness.relay()
    drain(old)
    with RelayHarness(second_url, harness.redis_url, harness.prefix) as restored:
        restored.restore(harness)
        expire_lease(harness)
        ids = restored.write(3)
        drain(restored.relay())
        assert restored.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
        assert set(ids) <= set(harness.ids())
        assert harness.ids()[-3:] == ids
        length = harness.length()
        harness.write(2)
        old._context.marker_check.trigger()
        with pytest.raises(StaleRelay):
            drain(old)
        assert harness.length() == length
        more = restored.write(2)
        drain(restored.relay())
        assert harness.ids()[length:] == more


@pytest.mark.long
def test_concurrent_relays_open_one_epoch_per_timeline(harness: RelayHarness) -> None:
    store = Store()
    assert not store.epochs.follow_timeline(harness.db)
    harness.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    relays = [harness.relay() for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(Relay._load, relays))
    assert {relay._epochs.current for relay in relays} == {2}
    assert harness.one("SELECT count(*), count(DISTINCT timeline) FROM public.outbox_epoch") == (2, 2)


def test_unknown_timeline_opens_no_epoch(harness: RelayHarness) -> None:
    role = f"relay_{secrets.token_hex(4)}"
    harness.db.execute(f"CREATE ROLE {role}; GRANT SELECT, INSERT ON public.outbox_epoch TO {role}")
    harness.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    try:
        harness.db.execute("REVOKE EXECUTE ON FUNCTION pg_catalog.pg_walfile_name(pg_lsn) FROM PUBLIC")
        harness.db.execute(f"SET ROLE {role}")
        assert Store().epochs.timeline(harness.db) is None
        assert not Store().epochs.follow_timeline(harness.db)
        Store().epochs.open(harness.db, 2)
        harness.db.execute("RESET ROLE")
        assert harness.one("SELECT epoch, timeline FROM public.outbox_epoch ORDER BY epoch DESC LIMIT 1") == (2, None)
        assert Store().epochs.follow_timeline(harness.db), "the timeline may have changed while it was unknown"
    finally:
        harness.db.execute(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.long
def test_lost_events_are_reported_once_up_to_the_scan_limit(
    harness: RelayHarness, second_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.recovery.lost_events._MAX_COMPARED", 3)

    class Full(StreamTransport):
        refusals = 2

        def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
            self.refusals -= 1
            return [TransportUnavailable("full", "OOM")] if self.refusals >= 0 else super().publish(parts)

    lost = harness.write(5)
    drain(harness.relay())
    with (
        RelayHarness(second_url, harness.redis_url, harness.prefix) as restored,
        caplog.at_level(logging.ERROR),
    ):
        restored.restore(harness)
        expire_lease(harness)
        restored.write(2)
        relay = restored.relay(transport=Full.from_url(harness.redis_url, prefix=harness.prefix))
        for _ in range(2):
            restored.write(1)
            with pytest.raises(TransportUnavailable):
                drain(relay)
        drain(relay)
        drain(restored.relay())
        assert set(restored.ids()) == {*lost, *restored.outbox()}
    (logged,) = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert (logged.stream, logged.events, logged.ids) == (TOPIC, 3, lost[:1:-1])  # type: ignore[attr-defined]
    assert "at least 3" in logged.getMessage()


@pytest.mark.long
def test_only_events_missing_from_the_outbox_are_reported_lost(
    harness: RelayHarness, second_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[Measurement] = []
    ids = harness.write(3)
    drain(harness.relay())
    with (
        RelayHarness(second_url, harness.redis_url, harness.prefix) as restored,
        caplog.at_level(logging.ERROR),
    ):
        restored.restore(harness)
        expire_lease(harness)
        restored.write(id=uuid.UUID(ids[0]))
        drain(restored.relay(observer=seen.append))
    (logged,) = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert (logged.events, {*logged.ids}) == (2, {*ids[1:]})  # type: ignore[attr-defined]
    assert [m for m in seen if isinstance(m, EventsLost)] == [EventsLost(TOPIC, 2)]


@pytest.mark.long
def test_slow_lost_event_scan_does_not_block_publishing(
    harness: RelayHarness, second_url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.recovery.lost_events._SCAN_TIMEOUT_SECONDS", 0.3)
    harness.write(2)
    harness.write(2, topic="other")
    drain(harness.relay())
    with (
        RelayHarness(second_url, harness.redis_url, harness.prefix) as restored,
        caplog.at_level(logging.ERROR),
    ):
        restored.restore(harness)
        expire_lease(harness)
        ids = restored.write(2) + restored.write(1, topic="other")
        relay, scans = restored.relay(), list[str]()

        def known(connection: Connection, _ids: Sequence[uuid.UUID], after: str) -> set[uuid.UUID]:
            scans.append(after)
            connection.execute("SELECT pg_sleep(3600)")
            return set()

        monkeypatch.setattr(relay._context.store.events, "existing_ids", known)
        drain(relay)
        assert set(ids) <= {*restored.ids(), *restored.ids("other")}
    assert scans.count(BEGINNING) == 1
    logged = [r for r in caplog.records if getattr(r, "action", "") == "events_lost"]
    assert {(r.stream, r.events) for r in logged} == {(TOPIC, None), ("other", None)}  # type: ignore[attr-defined]


@pytest.mark.long
def test_relay_adopts_an_epoch_opened_by_another_relay(harness: RelayHarness) -> None:
    first = harness.relay()
    harness.write()
    drain(first)
    Store().epochs.open(harness.db, 2)
    drain(harness.relay())
    first._context.marker_check.trigger()
    assert first.run_once() == Counts()
    harness.write()
    assert first.run_once() == Counts(sealed=1, published=1)


@pytest.mark.long
def test_stream_of_another_outbox_is_untouched_until_new_epoch(
    harness: RelayHarness, second_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Two services accidentally share a topic. The owner and all other topics are unaffected."""
    harness.write(4)
    first = harness.relay()
    drain(first)
    with RelayHarness(second_url, harness.redis_url, harness.prefix) as other:
        other.write(3)
        elsewhere = other.write(2, topic="elsewhere")
        second = other.relay(trim_seconds=0.001, check_seconds=0.001)
        left = harness.redis.hgetall(f"{harness.key()}:relay")
        with caplog.at_level(logging.WARNING):
            run_steps(second, 5)
        assert other.ids("elsewhere") == elsewhere
        assert harness.redis.hgetall(f"{harness.key()}:relay") == left
        (logged,) = [r.getMessage() for r in caplog.records if getattr(r, "action", "") == "stream_failed"]
        assert "OUTBOX_KEY_PREFIX" in logged
        harness.write(2)
        first._context.marker_check.trigger()
        assert drain(first).published == 2
        assert harness.ids() == harness.outbox()
        # The operator transfers ownership.
        admin.new_epoch(other.settings())
        run_steps(second, 3)
        assert harness.ids() == harness.outbox() + other.outbox()
        harness.write()
        first._context.marker_check.trigger()
        run_steps(first, 3)
        assert harness.length() == 9
        assert first._failures.codes == {"accounts": "OtherOutbox"}


@pytest.mark.long
def test_frozen_adoption_does_not_block_other_relays(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL terminates the session that holds the lock, and the resulting error is retryable."""

    def freeze(connection: Connection, _schema: str) -> bool:
        here = "SELECT FROM pg_stat_activity WHERE pid = %s"
        eventually(lambda: not harness.db.execute(here, (connection.info.backend_pid,)).fetchall())
        return bool(connection.execute("SELECT true").fetchone())

    with monkeypatch.context() as patch, psycopg.connect(harness.database_url, autocommit=True) as connection:
        patch.setattr(moves, "locate", freeze)
        patch.setattr(moves, "_IDLE_TIMEOUT_SECONDS", 0.2)
        with pytest.raises(psycopg.Error) as ended:
            moves.adopt(connection, "public", None)
    assert is_retryable(ended.value)
    harness.write(3)
    assert drain(harness.relay()).published == 3


@pytest.mark.long
def test_new_epoch_skips_acknowledged_events(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    harness.write(4)
    relay()
    group.take()
    relay()
    harness.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    relay = eager_relay(harness)
    assert relay() == Counts()
    marker = harness.transport().markers([TOPIC])[TOPIC]
    assert isinstance(marker, Marker)
    assert (marker.epoch, marker.seq) == (2, 2)
    (new,) = harness.write()
    assert relay() == Counts(sealed=1, published=1)
    assert group.take() == [new]


@pytest.mark.long
def test_new_epoch_skips_streams_without_groups(harness: RelayHarness) -> None:
    harness.write(4)
    eager_relay(harness)()
    harness.db.execute("UPDATE public.outbox_epoch SET timeline = timeline + 1")
    assert eager_relay(harness)() == Counts()
    assert harness.length() == 4


@pytest.mark.long
@pytest.mark.parametrize(("adopted", "outdated"), [(False, True), (True, True), (True, False)])
def test_restore_is_reported_although_the_lost_events_were_trimmed(
    harness: RelayHarness, adopted: bool, outdated: bool
) -> None:
    first = harness.relay()
    for _ in range(2):
        last = harness.write(2)
        drain(first)
    first.close()
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    if outdated:
        harness.db.execute("DELETE FROM outbox WHERE event_id = ANY (%s::uuid[])", (last,))
        harness.db.execute("DELETE FROM outbox_stream WHERE seq = 2; DELETE FROM outbox_batch WHERE seq = 2")
    if adopted:  # as after loading a dump
        harness.db.execute("UPDATE outbox_batch SET seq = seq")
    expire_lease(harness)
    seen: list[Measurement] = []
    drain(harness.relay(observer=seen.append))
    assert [m for m in seen if isinstance(m, EventsLost)] == [EventsLost(TOPIC, None)] * outdated
