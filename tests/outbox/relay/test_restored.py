"""PostgreSQL failovers and restores, with real servers, standbys and archives."""

from __future__ import annotations

import logging
import math
import os
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import psycopg
import pytest

from consumer.operations.reconcile import reconcile
from outbox import Event, record
from outbox.embedded import PostgresServer, ValkeyServer, postgres_servers
from outbox.errors import RelayRefused, StaleRelay
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay
from outbox.store import Store
from outbox.telemetry import EventsLost
from pytest_outbox import missing
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness, drain, ledger, version_order
from tests.support.restore import BINARIES, drained, every_version, expire_lease, once, records
from tests.support.standby import PRIMARY, base_backup, copied, folder, hold_back, promote
from tests.support.waiting import eventually

OTHER = "others"  # a topic that is first used while the standby lags


@pytest.fixture
def binaries(request: pytest.FixtureRequest) -> Path:
    return BINARIES.get(getattr(request, "param", max(BINARIES, default=""))) or missing("no pg_basebackup here")


@pytest.fixture
def failover(
    binaries: Path,
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    database_url: str,
) -> Iterator[FailoverSetup]:
    with ExitStack() as stack:
        yield FailoverSetup(stack, binaries, own_postgres, own_valkey().url, database_url)


class FailoverSetup:
    """An outbox behind a redirectable proxy. The consumer's database is on a separate server."""

    def __init__(
        self,
        stack: ExitStack,
        binaries: Path,
        start: Callable[..., PostgresServer],
        redis_url: str,
        ledger_url: str,
        **settings: str,
    ) -> None:
        self._stack, self._start, self._redis_url, self.binaries = stack, start, redis_url, binaries
        self.primary = start(binaries=binaries, settings=PRIMARY | settings)
        schemas.upgrade(self.primary.url, "outbox")
        self.proxy = stack.enter_context(Proxy(port_of(self.primary.url)))
        self.old = self.harness(self.primary.url)
        self.consumer = self.harness(ledger_url)

    def harness(self, url: str) -> RelayHarness:
        return self._stack.enter_context(RelayHarness(url, self._redis_url))

    def standby(self, name: str = "standby") -> PostgresServer:
        return self._start(data_dir=base_backup(self.primary, self.binaries, name), binaries=self.binaries)

    def relay(self, **options: Any) -> Relay:
        """Create a relay that connects through the proxy."""
        return self.old.relay(database_url=through(self.proxy, self.primary.url), batch_rows=3, **options)

    def redirect(self, server: PostgresServer) -> RelayHarness:
        """Redirect the proxy to another server."""
        self.proxy.redirect(port_of(server.url))
        return self.harness(server.url)

    def extra(self, outbox: RelayHarness) -> set[str]:
        """Return the IDs that `consumer reconcile` reports as extra."""
        with outbox.connect() as recorded, self.consumer.connect() as processed:
            now = Store().events.now(recorded)
            since = now - timedelta(days=1)
            return {str(i) for i in reconcile(ledger, recorded, processed, since=since, now=now).extra}


@pytest.mark.long
@every_version
def test_a_standby_that_was_behind_is_promoted(failover: FailoverSetup, caplog: pytest.LogCaptureFixture) -> None:
    """Surviving events are applied once, lost events are reported, and the old primary cannot publish."""
    old, consumer, seen = failover.old, failover.consumer, list[Any]()
    relay = failover.relay(observer=seen.append)
    kept = old.write(10)
    drain(relay)
    assert consumer.consume() == once(kept)
    standby = failover.standby()
    kept += old.write(4)  # the standby receives these events but not their batches
    pending = old.connect()
    kept_back = old.write(2, connection=pending)
    hold_back(failover.primary, standby)
    pending.commit()  # the standby has the rows and not the commit
    lost = old.write(7)
    lost_elsewhere = old.write(2, topic=OTHER)
    drain(relay)
    assert consumer.consume() == once(kept, kept_back, lost)
    never_published = old.write(3)
    highest = old.one("SELECT max(position) FROM public.outbox")
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    assert new.outbox() == kept
    after = new.write(6) + new.write(5, key="B")
    after_elsewhere = new.write(3, topic=OTHER)
    # Positions of lost events may be reused or skipped.
    assert new.one("SELECT min(position) FROM public.outbox WHERE event_id = %s", after[0]) <= highest + 32
    failover.relay()._load()  # opens the epoch without publishing
    with caplog.at_level(logging.WARNING):
        drained(relay)
    assert consumer.consume() == once(kept, kept_back, lost, after)
    assert set(after_elsewhere) <= set(new.ids(OTHER))
    assert not set(never_published) & set(new.ids())
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
    reported = {record.stream: (record.events, set(record.ids)) for record in records(caplog, "events_lost")}
    assert reported == {"accounts": (9, {*kept_back, *lost}), OTHER: (2, set(lost_elsewhere))}
    assert {(m.stream, m.events) for m in seen if isinstance(m, EventsLost)} == {("accounts", 9), (OTHER, 2)}
    assert failover.extra(new) == {*kept_back, *lost}
    # The old primary restarts with its own producers and relay.
    failover.primary.start()
    stale = failover.harness(failover.primary.url)
    stale.write(4)
    stale.write(4, topic="third")
    before = [new.ids(stream) for stream in ("accounts", OTHER, "third")]
    for _ in range(2):
        with pytest.raises(StaleRelay, match=r"outbox new-epoch"):
            stale.relay().run_once()
    assert [new.ids(stream) for stream in ("accounts", OTHER, "third")] == before
    after += new.write(4)
    drained(relay)
    assert consumer.consume() == once(kept, kept_back, lost, after)
    assert len(records(caplog, "events_lost")) == 2


@pytest.mark.long
def test_a_failover_under_load(failover: FailoverSetup) -> None:
    """Four writers and two relays run while replication stops and one relay is killed."""
    old, consumer, stop = failover.old, failover.consumer, threading.Event()
    address = through(failover.proxy, failover.primary.url)

    def produce(number: int) -> None:
        versions = count(1)
        while not stop.is_set():
            with suppress(psycopg.OperationalError), psycopg.connect(address) as connection:
                while not stop.wait(0.01):  # relays with small batches have to keep up
                    with connection.transaction():
                        record(
                            connection,
                            *(
                                Event(
                                    topic="accounts",
                                    type="credited",
                                    key=f"k{number}",
                                    version=next(versions),
                                    payload={},
                                )
                                for _ in range(number)
                            ),
                        )

    writers = [threading.Thread(target=produce, args=(number,)) for number in range(1, 5)]
    environment = {"DATABASE_URL": address, "OUTBOX_BATCH_ROWS": "20"}
    relays = [old.start(**environment) for _ in range(2)]
    try:
        for writer in writers:
            writer.start()
        standby = failover.standby()
        eventually(lambda: old.length() > 200)
        hold_back(failover.primary, standby)
        lost = old.write()
        eventually(lambda: set(lost) <= set(old.ids()))
        relays[0].kill()
        failover.primary.kill()
        promote(standby)
        new = failover.redirect(standby)
        survived = new.outbox()
        eventually(lambda: len(new.outbox()) > len(survived) + 200, ignoring=(psycopg.OperationalError,))
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    recorded = set(new.outbox())
    eventually(lambda: recorded <= set(new.ids()))
    effects = consumer.consume()
    assert max(effects.values()) == 1
    assert recorded <= effects.keys()
    assert effects.keys() - recorded == failover.extra(new) >= set(lost)
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
    assert new.one("SELECT count(*) = count(DISTINCT position) FROM public.outbox")
    inherited = {event_id: index for index, event_id in enumerate(new.outbox())}
    since = [e for e in new.entries() if inherited.get(e["id"], -1) >= len(survived)]
    assert all(versions == sorted(versions) for versions in version_order(since).values())


@pytest.mark.long
def test_lossless_failover_fences_the_old_primary(failover: FailoverSetup, caplog: pytest.LogCaptureFixture) -> None:
    """Only the new timeline reveals the failover."""
    old, consumer, relay = failover.old, failover.consumer, failover.relay()
    ids = old.write(8)
    drain(relay)
    standby = failover.standby()
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):  # a relay cannot publish from a standby
        failover.harness(standby.url).relay().run_once()
    hold_back(failover.primary, standby)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    ids += new.write(5)
    drained(relay)
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
    length = new.length()
    assert length == 13, "nothing is published again"
    failover.primary.start()
    stale = failover.harness(failover.primary.url)
    stale.write(5)
    with pytest.raises(StaleRelay):
        stale.relay().run_once()
    assert new.length() == length
    ids += new.write(5)
    with caplog.at_level(logging.WARNING):
        drained(relay)
    assert consumer.consume() == once(ids)
    assert new.ids() == ids
    assert not records(caplog, "events_lost")
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2


@pytest.mark.long
def test_ledger_reverted_with_the_outbox_receives_events_again(failover: FailoverSetup) -> None:
    """The standby has every batch but lacks consumer commits that were acknowledged in Redis."""
    old, relay = failover.old, failover.relay()
    schemas.upgrade(failover.primary.url, "consumer")
    ids = old.write(4)
    drain(relay)
    assert old.consume() == once(ids)
    relay._inspector.timer.trigger()
    drain(relay)  # records the acknowledgements
    standby = failover.standby()
    ids += old.write(8)
    drain(relay)
    hold_back(failover.primary, standby)
    assert old.consume() == once(ids)
    relay._inspector.timer.trigger()
    drain(relay)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    assert new.effects() == once(ids[:4])
    drained(relay)
    assert new.length() == 12 + 8, "earlier acknowledged events are not republished"
    ids += new.write(2)
    eventually(lambda: drain(relay) and new.consume() == once(ids))  # new events wait for the backfill


@pytest.mark.long
@pytest.mark.parametrize("checks_markers", [True, False], ids=["checks_markers", "seals immediately"])
def test_failover_behind_a_pooler_is_detected(
    failover: FailoverSetup, checks_markers: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The connection survives, and the relay still caches the old primary's snapshots."""
    old, relay, consumer = failover.old, failover.relay(), failover.consumer
    ids = old.write(6)
    drain(relay)
    consumer.consume()
    standby = failover.standby()
    hold_back(failover.primary, standby)
    for _ in range(50):  # unrelated transactions that are not replicated
        old.db.execute("SELECT pg_current_xact_id()")
    drain(relay)
    lost = old.write(4)
    drain(relay)
    consumer.consume()
    for _ in range(50):
        old.db.execute("SELECT pg_current_xact_id()")
    drain(relay)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    relay._context._connection = new.connect(autocommit=True)
    ids += new.write(6)  # the old snapshots treat these transaction IDs as finished
    if not checks_markers:
        for _ in range(200):
            new.db.execute("SELECT pg_current_xact_id()")
        ids += new.write(3)
    relay._context.marker_check.reset(0 if checks_markers else math.inf)
    relay._inspector.timer.trigger()
    with caplog.at_level(logging.ERROR):
        drained(relay)
    assert new.one("SELECT coalesce(max(acked), 0) FROM public.outbox_group") <= 2, (
        "progress from the old timeline is ignored"
    )
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
    assert consumer.consume() == once(ids, lost)
    assert failover.extra(new) == set(lost)
    assert new.one("SELECT count(*) = max(seq) FROM public.outbox_batch")


@pytest.mark.long
def test_replicated_batches_are_published_after_failover(failover: FailoverSetup) -> None:
    """Transactions that were open during sealing are either committed or lost in the failover."""
    old, consumer = failover.old, failover.consumer
    committed, lost = old.connect(), old.connect()
    late = old.write(2, connection=committed)
    never = old.write(2, connection=lost)
    relay = failover.relay()
    ids = old.write(3)
    drain(relay)
    standby = failover.standby()
    ids += old.write(7)
    relay._load()
    published, unpublished = relay._sealer._seal_next(), relay._sealer._seal_next()
    assert published is not None
    assert unpublished is not None
    relay._publisher.publish([published], Counts())
    committed.commit()
    hold_back(failover.primary, standby)
    lost.commit()
    old.write(2)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    assert sorted(new.outbox()) == sorted(ids + late)
    more = new.write(3)
    drained(failover.relay())
    assert new.ids() == [*ids, *late, *more]
    assert not set(never) & set(new.ids())
    assert consumer.consume() == once(ids, late, more)


@pytest.mark.long
def test_a_relay_that_commits_synchronously_publishes_nothing_that_the_standby_lacks(
    failover: FailoverSetup, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the relay waits for the standby, which suffices to preserve every published event."""
    old, consumer = failover.old, failover.consumer
    ids = old.write(3)
    drain(failover.relay())
    standby = failover.standby()
    old.db.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
    old.db.execute("ALTER SYSTEM SET synchronous_commit = 'local'")
    old.db.execute("SELECT pg_reload_conf()")
    waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'outbox relay'"
    process = old.start(PGOPTIONS="-c synchronous_commit=on")
    ids += old.write(3)
    eventually(lambda: old.length() == 6)
    hold_back(failover.primary, standby)
    old.write(4)
    eventually(lambda: old.one(waits) == 1)
    assert old.length() == 6
    failover.primary.kill()
    assert old.length() == 6
    process.kill()
    promote(standby)
    new = failover.redirect(standby)
    ids += new.write(4)
    with caplog.at_level(logging.WARNING):
        drained(failover.relay())
    assert consumer.consume() == once(ids)
    assert not records(caplog, "events_lost")


@pytest.mark.long
def test_a_consumers_database_fails_over_to_a_standby_that_was_behind(
    binaries: Path,
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    database_url: str,
) -> None:
    """The ledger loses effects whose entries are already trimmed. `reconcile --repair` restores them."""
    redis_url, primary = own_valkey().url, own_postgres(binaries=binaries, settings=PRIMARY)
    schemas.upgrade(primary.url, "consumer")
    with RelayHarness(database_url, redis_url) as outbox, RelayHarness(primary.url, redis_url) as before:
        relay = outbox.relay(batch_rows=3, trim_seconds=0.001, stream_keep_seconds=0)
        ids = outbox.write(6) + outbox.write(2, type="limited", key="C")
        drain(relay)
        before.consume()
        standby = own_postgres(data_dir=base_backup(primary, binaries, "standby"), binaries=binaries)
        hold_back(primary, standby)
        lost = outbox.write(5)
        newest = outbox.write(3, type="limited", key="C")
        drain(relay)
        assert before.consume() == once(ids[:6], lost)
        eventually(lambda: relay.run_once() and outbox.length() <= 1)
        primary.kill()
        promote(standby)
        with RelayHarness(standby.url, redis_url) as after:
            assert after.consume() == once(ids[:6]), "the loss is not yet detected"
            repair = ("consumer", "reconcile", "tests.support.relay_harness:ledger", "--grace", "0")
            environment = {"OUTBOX_DATABASE_URL": database_url}
            assert after.start(*repair, "--repair", **environment).wait() == 3
            assert after.consume() == once(ids[:6], lost)
            versions = outbox.one("SELECT max(version) FROM public.outbox WHERE event_id = %s", newest[-1])
            assert (
                after.one("SELECT version FROM public.effects WHERE key = 'C' ORDER BY number DESC LIMIT 1") == versions
            )
            assert after.start(*repair, **environment).wait() == 0


@pytest.mark.long
@every_version
def test_a_backup_is_restored_to_a_point_in_time(
    failover: FailoverSetup, own_postgres: Callable[..., PostgresServer], caplog: pytest.LogCaptureFixture
) -> None:
    """Two restores of one archive share a timeline, and the second still gets the newer epoch."""
    old, consumer, primary = failover.old, failover.consumer, failover.primary
    archive = folder(primary, "archive")
    primary.settings |= {"archive_mode": "on", "archive_command": f"cp %p {archive}/%f"}
    primary.restart()
    old = failover.redirect(primary)
    relay = failover.relay()
    kept = old.write(5)
    drained(relay)
    backup = base_backup(primary, failover.binaries, "backup")
    again = copied(backup, "again")
    kept += old.write(5)
    drained(relay)
    assert consumer.consume() == once(kept)
    unpublished = old.write(4)
    old.db.execute("SELECT pg_create_restore_point('before')")
    lost = old.write(6)
    drained(relay)
    assert consumer.consume() == once(kept, unpublished, lost)
    segment = old.one("SELECT pg_walfile_name(pg_switch_wal())")
    eventually(lambda: (archive / segment).exists())
    primary.stop()
    target = {
        "restore_command": f"cp {archive}/%f %p",
        "recovery_target_name": "before",
        "recovery_target_action": "promote",
        "archive_mode": "off",
    }

    def restored(directory: Path) -> RelayHarness:
        (directory / "data" / "standby.signal").rename(directory / "data" / "recovery.signal")
        server = own_postgres(data_dir=directory, binaries=failover.binaries, settings=target)
        harness = failover.redirect(server)
        eventually(lambda: not harness.one("SELECT pg_is_in_recovery()"))
        return harness

    new = restored(backup)
    assert new.outbox() == kept + unpublished
    after = new.write(5)
    with caplog.at_level(logging.WARNING):
        drained(relay)
        assert consumer.consume() == once(kept, unpublished, lost, after)
        assert [(r.events, set(r.ids)) for r in records(caplog, "events_lost")] == [(6, set(lost))]
        assert failover.extra(new) == set(lost)
        caplog.clear()
        newer = restored(again)
        expire_lease(new)
        assert newer.outbox() == kept + unpublished
        last = newer.write(5)
        drained(relay)
    assert newer.one("SELECT count(DISTINCT timeline) FROM public.outbox_epoch") == 2
    assert newer.one("SELECT max(epoch) FROM public.outbox_epoch") == 3
    assert consumer.consume() == once(kept, unpublished, lost, after, last)
    assert failover.extra(newer) == {*lost, *after}
    with pytest.raises(StaleRelay):
        new.relay().run_once()


@pytest.mark.long
def test_disk_snapshot_cannot_publish_until_new_epoch(failover: FailoverSetup) -> None:
    """The timeline is unchanged, so PostgreSQL cannot detect the restore."""
    old, consumer, relay = failover.old, failover.consumer, failover.relay()
    ids = old.write(4)
    drain(relay)
    standby = failover.standby()
    hold_back(failover.primary, standby)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    lost = new.write(3)
    drained(relay)
    assert consumer.consume() == once(ids, lost)
    standby.kill()
    failover.primary.start()
    chosen = failover.redirect(failover.primary)
    ids += chosen.write(3)
    with pytest.raises(StaleRelay):
        drained(relay)
    assert chosen.start("outbox", "new-epoch", "--yes").wait() == 0
    assert chosen.one("SELECT max(epoch) FROM public.outbox_epoch") == 3
    drained(relay)
    assert consumer.consume() == once(ids, lost)
    assert failover.extra(chosen) == set(lost)


@pytest.mark.long
@pytest.mark.parametrize("promoted", [False, True])
def test_base_backup_started_beside_production_is_refused(
    failover: FailoverSetup,
    own_postgres: Callable[..., PostgresServer],
    monkeypatch: pytest.MonkeyPatch,
    promoted: bool,
) -> None:
    monkeypatch.setattr("outbox.relay.succession.EXPIRY_SECONDS", 300)
    old = failover.old
    old.write(3)
    drain(old.relay())
    backup = base_backup(failover.primary, failover.binaries, "staging")
    if not promoted:
        (backup / "data" / "standby.signal").unlink()
    server = own_postgres(data_dir=backup, binaries=failover.binaries)
    if promoted:
        promote(server)
        old.db.execute("UPDATE public.outbox_lease SET stamp = stamp + 3600000")  # an hour passes
    drain(old.relay())
    staging = failover.harness(server.url)
    staging.write(2)
    with pytest.raises(RelayRefused):
        staging.relay().run_once()
    assert staging.one("SELECT max(epoch) FROM public.outbox_epoch") == 1
    failover.primary.stop()
    failover.primary.start()
    restarted = failover.harness(failover.primary.url)
    restarted.write(2)
    drain(restarted.relay())
    assert restarted.ids() == restarted.outbox()


def test_acknowledgements_from_another_timeline_are_ignored(
    database_url: str, empty_database_url: str, own_valkey: Callable[..., ValkeyServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While Redis is full, new batches reuse the numbers of lost, acknowledged batches."""
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0.0005)  # at most one batch per slice
    server = own_valkey(settings={"maxmemory": "100mb"})
    with RelayHarness(database_url, server.url) as old, RelayHarness(empty_database_url, server.url) as new:
        old.write(10)
        drain(old.relay(batch_rows=1))
        old.consume()
        new.restore(old)
        expire_lease(old)
        ids = new.write(6)
        relay = new.relay(batch_rows=1, max_memory_share=0.5, trim_seconds=0.001, check_seconds=0.01)
        old.redis.config_set("maxmemory", 1_000_000)
        for _ in range(10):
            relay.run_once()
        assert new.one("SELECT count(*) FROM public.outbox_batch") == 6
        assert not new.one("SELECT sum(acked) FROM public.outbox_group")
        old.redis.config_set("maxmemory", 0)
        for _ in range(20):
            relay.run_once()
        assert set(new.ids()) >= set(ids)


@pytest.mark.long
def test_a_dump_restored_into_another_cluster_loses_nothing(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    programs = postgres_servers().get("postgres18")
    if programs is None or not os.access(programs / "pg_dump", os.X_OK):
        missing("no pg_dump here")
    old, new, valkey = own_postgres(), own_postgres(), own_valkey()
    for branch in ("outbox", "consumer"):
        schemas.upgrade(old.url, branch)  # type: ignore[arg-type]
    with RelayHarness(old.url, valkey.url) as before:
        with psycopg.connect(old.url, autocommit=True) as connection:
            for _ in range(3000):
                connection.execute("SELECT pg_current_xact_id()")
        before.make_tables()
        relay = before.relay(batch_rows=3)
        before.write(10)
        drain(relay)
        assert len(before.consume()) == 10
        before.write(5)
        dump = subprocess.run([programs / "pg_dump", old.url], check=True, capture_output=True).stdout
        subprocess.run([programs / "psql", "-qX", "-v", "ON_ERROR_STOP=1", new.url], check=True, input=dump)
        with RelayHarness(new.url, valkey.url) as after:
            assert after.one("SELECT max(xid) >= pg_snapshot_xmax(pg_current_snapshot()) FROM public.outbox")
            expire_lease(before)
            after.write(5)  # the producers are up before the relay
            drain(after.relay(batch_rows=4))
            assert set(after.ids()) >= set(after.outbox())
            assert after.consume() == Counter(dict.fromkeys(after.outbox(), 1))
            assert len(after.outbox()) == 20
            after.write(5)
            drain(after.relay(batch_rows=4))
            assert after.consume() == Counter(dict.fromkeys(after.outbox(), 1))
            assert after.one("SELECT count(*) FROM public.outbox_epoch") > 1
            with psycopg.connect(new.url, autocommit=True) as connection:
                for _ in range(3500):  # passing the old cluster's IDs must not republish events
                    connection.execute("SELECT pg_current_xact_id()")
            length = after.length()
            after.write(1)
            assert drain(after.relay()).published == 1
            assert after.length() == length + 1
            with pytest.raises(StaleRelay):
                drain(before.relay())
