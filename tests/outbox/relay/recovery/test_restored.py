"""Restores of PostgreSQL from archives, snapshots, base backups and dumps."""

from __future__ import annotations

import logging
import os
import subprocess
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from outbox.embedded import PostgresServer, ValkeyServer, postgres_servers
from outbox.errors import RelayRefused, StaleRelay
from pytest_outbox import missing
from tests.outbox.installations import install_both
from tests.outbox.relay.recovery.failover import FailoverSetup
from tests.outbox.relay.recovery.failover import binaries as binaries
from tests.outbox.relay.recovery.failover import failover as failover
from tests.support.relay_harness import RelayHarness, drain
from tests.support.restore import drained, every_version, expire_lease, once, records
from tests.support.standby import base_backup, copied, folder, hold_back, promote
from tests.support.waiting import eventually, run_steps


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
    monkeypatch.setattr("outbox.relay.recovery.succession.EXPIRY_SECONDS", 300)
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


@pytest.mark.long
@pytest.mark.usefixtures("slow_publishing")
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
        run_steps(relay, 10)
        assert new.one("SELECT count(*) FROM public.outbox_batch") == 6
        assert not new.one("SELECT sum(acked) FROM public.outbox_group")
        old.redis.config_set("maxmemory", 0)
        run_steps(relay, 20)
        assert set(new.ids()) >= set(ids)


def use_transaction_ids(harness: RelayHarness, number: int) -> None:
    harness.db.execute(f"DO $$ BEGIN FOR i IN 1..{number} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")


@pytest.mark.long
def test_a_dump_restored_into_another_cluster_loses_nothing(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    programs = postgres_servers().get("postgres18")
    if programs is None or not os.access(programs / "pg_dump", os.X_OK):
        missing("no pg_dump here")
    # A dump loads only into a server that is at least as new as its pg_dump.
    old, new, valkey = own_postgres(setup=install_both), own_postgres(binaries=programs), own_valkey()
    with RelayHarness(old.url, valkey.url) as before:
        use_transaction_ids(before, 3000)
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
            use_transaction_ids(after, 3500)  # passing the old cluster's IDs must not republish events
            length = after.length()
            after.write(1)
            assert drain(after.relay()).published == 1
            assert after.length() == length + 1
            with pytest.raises(StaleRelay):
                drain(before.relay())
