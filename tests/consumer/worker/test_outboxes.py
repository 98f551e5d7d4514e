"""A worker that reads several outboxes of one topic."""

import pytest

from consumer import Order
from consumer.ledger.gaps import Gaps, list_gaps
from consumer.ledger.outboxes import KnownOutboxes
from outbox.diagnostics import monitoring
from outbox.diagnostics.connections import opened
from outbox.relay.retention import purge_expired
from outbox.store import Expiry, Store
from outbox.transport.naming import outbox_of
from outbox.transport.reports import AbsentOutbox
from tests.support.relay_harness import TOPIC
from tests.support.restores import TAKEOVER, actions


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_running_worker_finds_each_outbox_with_its_own_lane_count(shards, caplog, concurrency):
    worker = shards.worker(concurrency=concurrency)
    expected = dict.fromkeys(shards.publish(shards.add(None)))
    shards.apply(worker)
    for name, lanes in (("eu", 1), ("us", 3)):
        shard = shards.add(name, lanes={TOPIC: lanes})
        for key in "abcdef":
            expected |= dict.fromkeys(shards.publish(shard, key=key), name)
    shards.settle(worker)
    for _ in range(2):
        shards.later(worker, 15)
    assert shards.origins == expected
    assert not actions(caplog)


@pytest.mark.long
def test_each_outbox_repairs_its_streams_while_another_is_down(shards):
    eu, us, worker = shards.add("eu"), shards.add("us"), shards.worker()
    shards.publish(eu), shards.publish(us)
    shards.settle(worker)
    healthy, delayed = shards.publish(eu), shards.publish(us)
    us.stop()
    shards.flush()
    worker = shards.worker()
    shards.run(worker, until=lambda: set(healthy) <= set(shards.own.effects()))
    assert set(delayed).isdisjoint(shards.own.effects())
    us.resume()
    shards.apply(worker)


@pytest.mark.long
def test_backlog_of_one_outbox_does_not_starve_another(shards):
    shards.publish(shards.add("a"), 600)
    quiet = shards.publish(shards.add("b"))
    shards.apply(shards.worker(batch_size=20))
    order = [row[0] for row in shards.own.db.execute("SELECT event_id::text FROM effects ORDER BY number")]
    assert order.index(quiet[-1]) < 100


@pytest.mark.long
def test_restored_database_is_backfilled_from_every_outbox(shards):
    eu, worker = shards.add("eu", stream_keep_seconds=0), shards.worker()
    shards.publish(eu)
    shards.settle(worker)
    shards.later(worker, TAKEOVER)
    backup = shards.own.backup()
    us = shards.add("us", stream_keep_seconds=0)  # the backup does not know it
    shards.publish(eu), shards.publish(us)
    shards.settle(worker)
    worker.close()
    shards.own.restore(backup)
    shards.origins.clear()
    shards.apply(shards.worker())
    assert sorted(shards.origins.values()) == ["eu", "eu", "us", "us"]


@pytest.mark.long
@pytest.mark.parametrize("restored", [True, False])
def test_busy_outbox_does_not_hide_the_expired_gap_of_a_quiet_one(shards, restored):
    busy, quiet, worker = shards.add("eu"), shards.add("us", stream_keep_seconds=0), shards.worker()
    for shard in (quiet, busy, busy, busy, busy):
        shards.publish(shard)
    shards.settle(worker)
    shards.later(worker, TAKEOVER)
    backup = shards.own.backup()
    shards.publish(quiet)
    shards.settle(worker)
    worker.close()
    quiet.stop()
    newest = Store().batches.newest(quiet.db)
    while purge_expired(Store(), quiet.db, Expiry(newest.rest, 0), newest.seq).batches:
        pass
    quiet.db.execute("DELETE FROM outbox")  # retention keeps a partition until it is full
    if restored:
        shards.own.restore(backup)
    shards.flush()
    quiet.resume()
    worker = shards.worker()

    def gaps():
        return {gap.stream: gap.state for gap in list_gaps(shards.own.db, "public") if outbox_of(gap.stream)}

    worker.run_once()
    assert gaps()[f"{TOPIC}:outbox=us"] == "pending"
    shards.run(worker, until=lambda: "pending" not in gaps().values())
    assert gaps() == ({f"{TOPIC}:outbox=us": "expired"} if restored else {})


@pytest.mark.long
def test_events_that_one_outbox_loses_are_dead_lettered_and_affect_no_other(shards):
    eu, us, worker = shards.add("eu"), shards.add("us"), shards.worker()
    shards.publish(eu), shards.publish(us)
    shards.settle(worker)
    lost = shards.publish(eu)
    shards.publish(us)
    shards.apply(worker)
    eu.stop()
    eu.db.execute("""
        DELETE FROM outbox WHERE position > 2; DELETE FROM outbox_stream WHERE seq > 1;
        DELETE FROM outbox_batch WHERE seq > 1; UPDATE outbox_group SET acked = 1
    """)
    eu.resume()
    shards.publish(eu), shards.publish(us)
    shards.apply(worker)
    letters = shards.own.db.execute("SELECT event_id::text, stream, reason FROM dead_letters").fetchall()
    assert sorted(letters) == [(each, f"{TOPIC}:outbox=eu", "lost_applied") for each in sorted(lost)]
    assert us.one("SELECT max(epoch) FROM outbox_epoch") == 1


@pytest.mark.long
@pytest.mark.parametrize("start", ["earliest", None])
def test_new_consumer_receives_or_reports_the_trimmed_events(shards, start):
    eu, worker = shards.add("eu", stream_keep_seconds=0), shards.worker()
    shards.publish(eu, 3)
    shards.settle(worker)
    database = shards.database()
    audit = shards.worker("audit", database, start=start)
    if start:
        shards.apply(audit, database=database)
    else:
        counted = "SELECT stream, events FROM consumer_gaps WHERE events > 0"
        shards.run(audit, until=lambda: database.db.execute(counted).fetchall() == [(f"{TOPIC}:outbox=eu", 3)])


@pytest.mark.long
def test_existing_consumer_is_backfilled_from_an_outbox_that_did_not_know_it(shards):
    database = shards.database()
    audit = shards.worker("audit", database)
    audit.run_once()
    audit.close()
    eu = shards.add("eu", stream_keep_seconds=0)
    shards.flush()  # with the stopped consumer's report
    shards.publish(eu, 3)
    shards.settle(shards.worker())
    assert not eu.length(f"{TOPIC}:outbox=eu")
    shards.apply(shards.worker("audit", database), database=database)


@pytest.mark.long
@pytest.mark.parametrize("step", [(Gaps, "skip"), (KnownOutboxes, "save")])
def test_worker_that_dies_while_it_adds_an_outbox_skips_nothing(shards, monkeypatch, step):
    database, original = shards.database(), getattr(*step)
    audit = shards.worker("audit", database)
    audit.run_once()
    eu = shards.add("eu", stream_keep_seconds=0)
    shards.flush()  # with the report of `audit`, so that the events are trimmed
    shards.publish(eu, 3)
    shards.settle(shards.worker())

    def die(*arguments, **options):
        original(*arguments, **options)
        raise SystemExit

    with monkeypatch.context() as patch:
        patch.setattr(*step, die)
        with pytest.raises(SystemExit):
            shards.later(audit, 5)
    audit.close()
    shards.apply(shards.worker("audit", database), database=database)


@pytest.mark.long
def test_pending_gap_holds_the_retention_of_its_outbox_only(shards):
    eu, us, worker = shards.add("eu"), shards.add("us"), shards.worker()
    shards.publish(eu), shards.publish(us)
    shards.settle(worker)
    with opened(eu.settings()) as (_, _, transport):
        transport.reports.write_pending_gaps("ledger", [f"{TOPIC}:outbox=eu"])
    held = "SELECT count(backfill_since) FROM outbox_group"
    shards.run(until=lambda: eu.one(held))
    assert not us.one(held)


@pytest.mark.long
def test_key_order_holds_within_an_outbox_that_joins_later(shards):
    workers = [shards.worker(order=Order.KEY) for _ in range(2)]
    shards.publish(shards.add("eu"), key="other")
    shards.apply(*workers)
    us = shards.add("us")
    ids = shards.publish(us, 5, key="A")
    shards.failing.add(ids[1])
    parked = "SELECT count(*) FROM message_failures"
    shards.run(*workers, until=lambda: shards.own.db.execute(parked).fetchone() == (4,))
    shards.failing.clear()
    shards.apply(*workers)
    applied = shards.own.db.execute("SELECT event_id::text FROM effects WHERE key = 'A' ORDER BY number")
    assert [row[0] for row in applied] == ids


def retention_bound(shards, worker):
    shards.own.db.execute("DELETE FROM consumer_retention")
    shards.later(worker, 61)
    return shards.own.db.execute("SELECT extract(epoch FROM outbox_since) FROM consumer_retention").fetchone()[0]


@pytest.mark.long
def test_ledger_is_kept_for_the_outbox_with_the_oldest_event(shards):
    eu, us, worker = shards.add("eu"), shards.add("us", retention_seconds=365 * 86_400), shards.worker()
    shards.publish(eu), shards.publish(us)
    shards.settle(worker)
    eu.stop(), us.stop()
    for name, oldest in (("eu", 2000), ("us", 1000)):
        shards.redis.hset(f"{us.key(f'{TOPIC}:outbox={name}')}:relay", "oldest", oldest)
    assert retention_bound(shards, worker) == 1000
    assert shards.own.db.execute("SELECT retention_seconds FROM consumer_retention").fetchone() == (366 * 86_400,)


@pytest.mark.long
@pytest.mark.parametrize("name", ["us", None])
def test_absent_outbox_is_reported_and_holds_the_ledger(shards, caplog, name):
    eu, absent, worker = shards.add("eu"), shards.add(name), shards.worker()
    shards.publish(eu), shards.publish(absent)
    shards.settle(worker)
    shards.run(until=lambda: retention_bound(shards, worker))
    absent.stop()
    worker.close()
    shards.flush()
    eu.stop(), eu.resume()
    worker = shards.worker()
    shards.publish(eu)
    shards.settle(worker)

    def reported():
        shards.redis.hset(f"{eu.key(TOPIC)}:outboxes", "eu", f"1 {next(seconds)}")  # as its relay would meanwhile
        bound = retention_bound(shards, worker)
        shards.later(worker, 5)
        return bound is None, monitoring.status(eu.settings()).consumers[0].absent_outboxes

    seconds = iter(range(1, 10_000))
    reported()
    assert reported() == (True, [AbsentOutbox(TOPIC, name)])
    assert "outbox_absent" in actions(caplog)
    absent.resume()
    shards.run(worker, until=lambda: reported() == (False, []))


@pytest.mark.long
def test_each_check_refreshes_a_few_positions_and_all_have_their_turn(shards):
    """Reading a position scans a batch in Redis, which would stall it for a consumer of many streams."""
    shard, worker = shards.add("eu", lanes={TOPIC: 8}), shards.worker()
    for key in range(40):
        shards.publish(shard, 1, key=str(key))
    shards.settle(worker)
    shards.later(worker, TAKEOVER)
    query = "SELECT stream, updated_at FROM consumer_positions"
    stored, turns = set(shards.own.db.execute(query)), []
    for _ in range(3):
        shards.later(worker, TAKEOVER)
        before, stored = stored, set(shards.own.db.execute(query))
        turns.append({stream for stream, _ in stored - before})
    assert max(map(len, turns)) == 3
    assert len([stream for stream in set().union(*turns) if outbox_of(stream) == "eu"]) == 8


@pytest.mark.long
def test_restore_with_outdated_positions_loses_nothing_and_stores_them_all_again(shards):
    shard, worker = shards.add("eu", lanes={TOPIC: 8}, stream_keep_seconds=0), shards.worker()

    def use_every_lane():
        for key in range(40):
            shards.publish(shard, 1, key=str(key))
        shards.settle(worker)
        shards.later(worker, TAKEOVER)

    use_every_lane()
    use_every_lane()  # refreshes only some of the positions
    backup = shards.own.backup()
    use_every_lane()
    shards.own.restore(backup | {"consumer_positions": b"".join(backup["consumer_positions"].splitlines(True)[:1])})
    for _ in range(2):  # the takeover, and the first check without foreign checkpoints
        shards.later(worker, TAKEOVER)
    assert shards.own.db.execute("SELECT count(*) FROM consumer_positions WHERE stream ~ '=eu'").fetchone() == (8,)
    shards.apply(worker)
