"""A worker that freezes or fails during a backfill does not stop the other workers."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.ledger.gaps import ExpiredRange, Gaps
from consumer.worker import gaps as gap_tracking
from tests.support.backfill import BackfillHarness, handlers
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC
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
def site(database_url, redis_url, prefix, monkeypatch):
    for name in ("_IDLE_SECONDS", "_BUSY_SECONDS", "_RESEND_SECONDS"):
        monkeypatch.setattr(gap_tracking, name, 0.05)
    monkeypatch.setattr("consumer.ledger.statements.LOCK_TIMEOUT_SECONDS", 0.05)
    with BackfillHarness(database_url, redis_url, prefix) as created:
        yield created


@pytest.mark.parametrize("write", WRITES)
def test_write_commits_although_the_worker_freezes_after_sending_it(site, write):
    GAPS.skip(site.db, TOPIC, 5, 0)
    before, sent = site.gaps(), threading.Event()
    with ThreadPoolExecutor(1) as pool, Proxy(port_of(site.database_url)) as proxy:

        def freeze(_):
            proxy.deaf = True
            sent.set()

        def work():
            with psycopg.connect(through(proxy, site.database_url), autocommit=True, sslmode="disable") as db:
                db.execute("SET default_transaction_isolation = serializable")
                WRITES[write](db, before[0])

        proxy.cut_at(b"consumer_gaps", freeze)
        pool.submit(work)
        assert sent.wait(60)
        eventually(lambda: site.gaps() != before)


@pytest.mark.parametrize("write", ["reopen_skipped", "update", "close", "start_clock"])
def test_write_with_an_outdated_request_changes_nothing(site, write):
    GAPS.skip(site.db, TOPIC, 5, 0)
    (outdated,) = site.gaps()
    assert GAPS.update(site.db, outdated, progress=False)
    before = site.gaps()
    assert not WRITES[write](site.db, outdated)
    assert site.gaps() == before


@pytest.mark.long
def test_new_events_are_applied_while_the_gap_is_locked(site):
    site.start_relay()
    ids = site.deliver(2)
    position = site.position()
    site.lose(lost := site.deliver(2))
    site.open_gap(position, "restored")
    with psycopg.connect(site.database_url) as holder:
        holder.execute("SELECT FROM consumer_gaps FOR UPDATE")
        worker = site.start_worker(handlers())
        site.run_until(lambda: len(site.applied()) == 4)
        worker._subscription.gaps_timer.trigger()  # the next iteration tries to close the gap
        ids += lost + site.write(2)
        site.run_until(lambda: len(site.applied()) == 6)
        assert site.gaps()
    site.run_until(lambda: not site.gaps())
    assert sorted(site.applied()) == sorted(ids)


@pytest.mark.long
def test_new_jobs_run_while_a_failed_host_locks_the_missing_ones(site):
    clerk = handlers(queues=[TOPIC])
    site.start_relay()
    site.lose(lost := site.deliver(2, clerk, topic=QUEUE))
    site.open_gap(None, "restored", QUEUE)
    with psycopg.connect(site.database_url) as holder:
        Ledger("ledger").processed.claim(holder, [uuid.UUID(lost[0])])
        worker = site.start_worker(clerk)
        site.run_until(lambda: site.gaps()[0].sample and site.redis.keys(f"{site.prefix}*:backfill:ledger"))
        worker._subscription.gaps_timer.trigger()
        new = site.write(1, topic=QUEUE)
        site.run_until(lambda: site.applied() == new)
        assert site.gaps()
        holder.rollback()
    site.run_until(lambda: not site.gaps())
    assert sorted(row[0] for row in site.db.execute("SELECT event_id::text FROM dead_letters")) == sorted(lost)
