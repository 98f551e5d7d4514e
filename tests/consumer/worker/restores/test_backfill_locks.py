"""A worker that freezes or fails during a backfill does not stop the other workers."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import psycopg
import pytest

from consumer import Consumer, Order
from consumer.ledger import Ledger
from consumer.ledger.gaps import ExpiredRange, Gaps
from consumer.worker.restores import gaps as gap_tracking
from tests.support import loop_clock
from tests.support.backfill import BackfillHarness, handlers
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, note
from tests.support.restore import records
from tests.support.waiting import eventually

QUEUE = f"queue/{TOPIC}"
GAPS = Gaps("ledger")
EXPIRED = ExpiredRange("1/1:a", 1_700_000_000)
WRITES = {
    "open": lambda db, gap: GAPS.open(db, TOPIC, None, "restored"),
    "skip": lambda db, gap: GAPS.skip(db, "other", None, 0),
    "reopen_skipped": GAPS.reopen_skipped,
    "update": lambda db, gap: GAPS.update(db, replace(gap, events=3), progress=True, expired=EXPIRED),
    "close": lambda db, gap: GAPS.close(db, gap, EXPIRED),
    "start_clock": GAPS.start_clock,
    "dismiss": GAPS.dismiss,
}


@pytest.fixture
def harness(database_url, redis_url, prefix, monkeypatch):
    for name in ("_IDLE_SECONDS", "_BUSY_SECONDS", "_RESEND_SECONDS"):
        monkeypatch.setattr(gap_tracking, name, 0.05)
    monkeypatch.setattr("consumer.ledger.statements.LOCK_TIMEOUT_SECONDS", 0.05)
    with BackfillHarness(database_url, redis_url, prefix) as created:
        yield created


@pytest.mark.parametrize("write", WRITES)
def test_write_commits_although_the_worker_freezes_after_sending_it(harness, write):
    GAPS.skip(harness.db, TOPIC, 5, 0)
    before, sent = harness.gaps(), threading.Event()
    with ThreadPoolExecutor(1) as pool, Proxy(port_of(harness.database_url)) as proxy:

        def freeze(_):
            proxy.deaf = True
            sent.set()

        def work():
            with psycopg.connect(through(proxy, harness.database_url), autocommit=True, sslmode="disable") as db:
                db.execute("SET default_transaction_isolation = serializable")
                WRITES[write](db, before[0])

        proxy.cut_at(b"consumer_gaps", freeze)
        pool.submit(work)
        assert sent.wait(60)
        eventually(lambda: harness.gaps() != before)


@pytest.mark.parametrize("write", ["reopen_skipped", "update", "close", "start_clock"])
def test_write_with_an_outdated_request_changes_nothing(harness, write):
    GAPS.skip(harness.db, TOPIC, 5, 0)
    (outdated,) = harness.gaps()
    assert GAPS.update(harness.db, outdated, progress=False)
    harness.db.execute(
        "INSERT INTO consumer_positions (consumer, stream, position) VALUES ('ledger', %s, '1/1:a')", [TOPIC]
    )
    before = harness.gaps()
    WRITES[write](harness.db, outdated)
    assert harness.gaps() == before
    assert harness.one("SELECT position FROM consumer_positions") == "1/1:a"


@pytest.mark.parametrize("write", ["update", "close"])
def test_expired_range_is_stored_although_the_reply_is_lost(harness, write):
    GAPS.open(harness.db, TOPIC, "2/2:a", "restored")
    (gap,) = harness.gaps()
    with Proxy(port_of(harness.database_url)) as proxy:
        proxy.cut_at(b"consumer_gaps", lambda _: "after")
        url = through(proxy, harness.database_url)
        with psycopg.connect(url, autocommit=True, sslmode="disable") as db, pytest.raises(psycopg.OperationalError):
            WRITES[write](db, gap)
    assert not WRITES[write](harness.db, gap), "the first attempt has committed"
    (expired,) = [each for each in harness.gaps() if each.state == "expired"]
    assert ExpiredRange(expired.after, expired.retained_since.timestamp()) == EXPIRED


@pytest.mark.long
def test_new_events_are_applied_while_the_gap_is_locked(harness):
    harness.start_relay()
    ids = harness.deliver(2)
    position = harness.position()
    harness.lose(lost := harness.deliver(2))
    harness.open_gap(position, "restored")
    with psycopg.connect(harness.database_url) as holder:
        holder.execute("SELECT FROM consumer_gaps FOR UPDATE")
        harness.start_worker(handlers())
        harness.run_until(lambda: len(harness.applied()) == 4)
        loop_clock.advance(1)  # the next iteration tries to close the gap
        ids += lost + harness.write(2)
        harness.run_until(lambda: len(harness.applied()) == 6)
        assert harness.gaps()
    harness.run_until(lambda: not harness.gaps())
    assert sorted(harness.applied()) == sorted(ids)


@pytest.mark.long
def test_key_order_is_kept_while_the_gap_is_locked(harness, caplog):
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("credited", order=Order.KEY)(note)
    harness.start_relay()
    harness.lose(lost := harness.deliver(2, consumer, key="k"))
    harness.open_gap(None, "late")
    with psycopg.connect(harness.database_url) as holder:
        holder.execute("SELECT FROM consumer_gaps FOR UPDATE")
        new = harness.write(2, key="k")
        harness.start_worker(consumer)
        harness.run_until(lambda: records(caplog, "backfill_locked") and len(harness.applied()) >= 2)
    harness.run_until(lambda: len(harness.applied()) == 4)
    assert harness.applied() == lost + new
    assert len(records(caplog, "backfill_locked")) == 1


@pytest.mark.long
def test_new_jobs_run_while_a_failed_host_locks_the_missing_ones(harness):
    consumer = handlers(queues=[TOPIC])
    harness.start_relay()
    harness.lose(lost := harness.deliver(2, consumer, topic=QUEUE))
    harness.open_gap(None, "restored", QUEUE)
    with psycopg.connect(harness.database_url) as holder:
        Ledger("ledger").processed.insert(holder, [uuid.UUID(lost[0])])
        harness.start_worker(consumer)
        harness.run_until(lambda: harness.gaps()[0].sample and harness.redis.keys(f"{harness.prefix}*:backfill:ledger"))
        loop_clock.advance(1)
        new = harness.write(1, topic=QUEUE)
        harness.run_until(lambda: harness.applied() == new)
        assert harness.gaps()
        holder.rollback()
    harness.run_until(lambda: not harness.gaps())
    assert sorted(row[0] for row in harness.db.execute("SELECT event_id::text FROM dead_letters")) == sorted(lost)
