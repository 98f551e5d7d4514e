"""PostgreSQL failovers, with real primaries and standbys."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox import Event, record
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.errors import StaleRelay
from outbox.postgres import schema as schemas
from outbox.telemetry import EventsLost
from tests.outbox.relay.recovery.failover import FailoverSetup
from tests.outbox.relay.recovery.failover import binaries as binaries
from tests.outbox.relay.recovery.failover import failover as failover
from tests.support.proxy import through
from tests.support.relay_harness import TOPIC, RelayHarness, drain, version_order
from tests.support.restore import drained, every_version, once, records
from tests.support.standby import PRIMARY, base_backup, hold_back, promote
from tests.support.waiting import eventually

OTHER = "others"  # a topic that is first used while the standby lags


@pytest.mark.core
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
def test_a_failover_with_nothing_to_republish_opens_one_epoch(
    failover: FailoverSetup, caplog: pytest.LogCaptureFixture
) -> None:
    old, consumer = failover.old, failover.consumer
    relay = failover.relay(trim_seconds=0.01)
    kept = old.write(2)
    drain(relay)
    assert consumer.consume() == once(kept)
    eventually(lambda: drain(relay) and old.one("SELECT max(acked) FROM public.outbox_group") == 1)
    standby = failover.standby()
    hold_back(failover.primary, standby)
    old.write(7)
    drain(relay)
    failover.primary.kill()
    promote(standby)
    new = failover.redirect(standby)
    drained(relay)
    drained(failover.relay())
    assert new.one("SELECT max(epoch) FROM public.outbox_epoch") == 2
    assert len(records(caplog, "events_lost")) == 1
    after = new.write(2)
    drained(relay)
    assert consumer.consume() == once(kept, after)


@pytest.mark.long
def test_a_failover_under_load(failover: FailoverSetup) -> None:
    """Four writers and two relays run while replication stops and one relay is killed."""
    old, consumer, stop = failover.old, failover.consumer, threading.Event()
    address = through(failover.proxy, failover.primary.url)

    def produce(number: int) -> None:
        versions = count(1)
        while not stop.wait(0.02):
            with suppress(psycopg.OperationalError), psycopg.connect(address) as connection:
                while not stop.wait(0.04):  # 250 events per second in all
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
    standby = failover.standby()
    eventually(lambda: old.relays_connected() == 2)  # the writers start last, so that slow steps add no events
    try:
        for writer in writers:
            writer.start()
        eventually(lambda: old.length() > 100)
        hold_back(failover.primary, standby)
        lost = old.write()
        eventually(lambda: set(lost) <= set(old.ids()))
        relays[0].kill()
        failover.primary.kill()
        promote(standby)
        new = failover.redirect(standby)
        survived = new.outbox()
        eventually(lambda: len(new.outbox()) > len(survived) + 100, ignoring=(psycopg.OperationalError,))
    finally:
        stop.set()
        for writer in writers:
            writer.join()
    recorded = set(new.outbox())
    eventually(lambda: recorded <= set(new.ids()))
    effects = consumer.consume()
    assert max(effects.values()) == 1
    assert recorded <= effects.keys()
    assert effects.keys() - recorded == failover.extra(new) == set()
    assert set(lost) <= {row[0] for row in consumer.db.execute("SELECT event_id::text FROM dead_letters")}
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
    relay._lease.run_due()
    published, unpublished = relay._sealer._seal_next(), relay._sealer._seal_next()
    assert published is not None
    assert unpublished is not None
    relay._publisher.publish([published])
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
            repair = ("consumer", "reconcile", "tests.support.relay_harness:ledger")
            environment = {"OUTBOX_DATABASE_URL": database_url}
            assert after.start(*repair, "--repair", **environment).wait() == 3
            assert after.consume() == once(ids[:6], lost)
            versions = outbox.one("SELECT max(version) FROM public.outbox WHERE event_id = %s", newest[-1])
            assert (
                after.one("SELECT version FROM public.effects WHERE key = 'C' ORDER BY number DESC LIMIT 1") == versions
            )
            assert after.start(*repair, **environment).wait() == 0


@pytest.mark.long
def test_replay_from_a_lagging_standby_is_not_taken_for_a_loss(failover):
    old, relay = failover.old, failover.relay()
    old.write(2)
    drain(relay)
    standby = failover.standby()
    hold_back(failover.primary, standby)
    old.write()
    drain(relay)
    replay = old.start("outbox", "replay", "--topic", TOPIC, "--group", "ledger", "--yes", DATABASE_URL=standby.url)
    assert replay.wait() == 0
    assert old.length(f"{TOPIC}:@ledger") == 2
