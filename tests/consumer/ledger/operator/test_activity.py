"""Counts of a consumer's last day and hour."""

from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from consumer import Consumer, Order, Reject, Retry
from consumer.ledger import Operations, Selection
from consumer.ledger.operator import activity
from consumer.ledger.operator.activity import Activity
from consumer.operations import dead_letters
from outbox import Event, record

#: Spreads rows evenly over a range of ages, in the order of processing.
FILL = """
    INSERT INTO processed_messages (consumer, event_id, outcome, processed_at)
    SELECT %(consumer)s, gen_random_uuid(), %(outcome)s, now() - %(oldest)s + (%(oldest)s - %(newest)s) * n / %(rows)s
    FROM generate_series(0, %(rows)s - 1) AS n
"""


@pytest.fixture
def db(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


def fill(db, rows, oldest, newest, consumer="wallet", outcome="applied"):
    ages = {"oldest": timedelta(hours=oldest), "newest": timedelta(hours=newest)}
    db.execute(FILL, {"consumer": consumer, "outcome": outcome, "rows": rows} | ages)


def directly(db, counts, consumer="wallet"):
    query = "SELECT processed_at FROM processed_messages WHERE consumer = %s AND outcome = 'applied'"
    periods = [(time.astimezone(UTC) - counts.start) // counts.period for (time,) in db.execute(query, (consumer,))]
    return [periods.count(n) for n in range(len(counts.applied))]


@pytest.mark.parametrize("zone", ["UTC", "Asia/Kathmandu"])
def test_small_ledger_is_counted_exactly(db, zone):
    db.execute("SELECT set_config('TimeZone', %s, false)", (zone,))
    fill(db, 500, 30, 0)
    fill(db, 50, 5, 0, consumer="other")
    fill(db, 50, 5, 0, outcome="dead")
    counts = Activity("wallet").last_day(db)
    assert (counts.applied, counts.is_estimate) == (directly(db, counts), False)
    assert 390 <= sum(counts.applied) <= 400
    assert timedelta(hours=23.4) < datetime.now(UTC) - counts.start < timedelta(hours=24.1)
    assert counts.start.minute in (0, 30)
    hour = Activity("wallet").last_hour(db)
    assert (hour.applied, hour.period, len(hour.applied)) == (directly(db, hour), timedelta(minutes=1), 60)


@pytest.mark.long
@pytest.mark.parametrize("rows", [3, 6_000])
def test_last_hour_of_a_large_ledger_has_no_false_gaps(db, monkeypatch, rows):
    monkeypatch.setattr(activity, "_FEW_ROWS", 100)
    monkeypatch.setattr(activity, "_SAMPLE_PAGES", 5)
    fill(db, 10_000, 20, 2)
    assert sum(Activity("wallet").last_hour(db).applied) == 0
    fill(db, rows, 0.9, 0)
    hour = Activity("wallet").last_hour(db)
    assert (hour.applied, hour.is_estimate) == (directly(db, hour), True)


@pytest.mark.long
def test_large_ledger_is_sampled_evenly_and_a_quiet_consumer_in_it_is_counted(db, monkeypatch):
    monkeypatch.setattr(activity, "_FEW_ROWS", 100)
    fill(db, 60_000, 12, 8)
    fill(db, 20, 8, 4, consumer="quiet")
    fill(db, 30_000, 4, 0)
    [(pages,)] = db.execute("SELECT pg_relation_size('processed_messages_default') / 8192")
    monkeypatch.setattr(activity, "_SAMPLE_PAGES", pages // 3 + 1)
    busy, quiet = Activity("wallet").last_day(db), Activity("quiet").last_day(db)
    assert busy.is_estimate
    for estimate, count in zip(busy.applied, directly(db, busy), strict=True):
        assert abs(estimate - count) <= (3 * 90_000 / pages + 10 if count else 0)
    assert (quiet.applied, quiet.is_estimate) == (directly(db, quiet, "quiet"), False)


@pytest.mark.long
def test_each_failed_event_counts_once_and_outlasts_its_dead_letter(db, database_url, outbox_run):
    wallet = Consumer("wallet", topics=["payments"], retry=Retry(first_seconds=600))

    @wallet.on("paid", order=Order.KEY)
    def pay(event, session):
        raise Reject("no") if event.key == "rejected" else ConnectionError()

    with db.transaction():
        record(db, *(Event(topic="payments", type="paid", key=key, payload={}) for key in ("rejected", "a", "a", "b")))
    outbox_run(wallet)
    assert sum(Activity("wallet").last_day(db).failed) == 3  # the second event of key a has not run
    operations = Operations("wallet")
    list(dead_letters.discard(db, operations, dead_letters.choose(db, operations, Selection())))
    counts = Activity("wallet").last_day(db)
    assert (sum(counts.failed[-2:]), sum(counts.applied)) == (3, 0)
    assert sum(Activity("other").last_day(db).failed) == 0
