"""Delayed events: published once and never early, without holding up anything while they wait."""

import dataclasses
import itertools
import logging
import uuid
from datetime import UTC, datetime, timedelta

import psycopg
import pytest
from psycopg import sql

from outbox import Event, context, record
from outbox.relay.delay_access import is_refusal
from outbox.store import Store, moves
from outbox.store.delayed import DelayedQueries
from tests.support import loop_clock
from tests.support.ledger_retention import age, aged_id, consume, create_partition, delete_streams, ledger_rows
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually

HOUR = timedelta(hours=1)
PAST = datetime(2020, 1, 1, tzinfo=UTC)


class Site(RelayHarness):
    def delay(self, run_at=HOUR, number=1, **fields):
        return self.write(number, version=None, run_at=run_at, **fields)

    def make_due(self):
        self.db.execute("UPDATE public.outbox_delayed SET due_at = now()")

    def waiting(self):
        return self.one("SELECT count(*) FROM public.outbox_delayed")


@pytest.fixture
def site(database_url, redis_url, prefix):
    with Site(database_url, redis_url, prefix) as created:
        yield created


def a_second_later(relay):
    loop_clock.advance(1)
    return drain(relay)


@pytest.mark.core
def test_event_is_published_once_when_due_and_blocks_no_later_event(site):
    relay = site.relay()
    with context.bind(tenant="acme"):
        deadline = site.delay()
    payment = site.write()
    a_second_later(relay)
    assert site.ids() == payment
    site.make_due()
    for _ in range(2):
        a_second_later(relay)
        assert site.ids() == payment + deadline
    assert site.entries()[1]["tenant"] == "acme"
    assert site.waiting() == 0


@pytest.mark.long
def test_only_due_events_are_released_in_the_order_of_their_times(site):
    site.delay(datetime.max.replace(tzinfo=UTC))
    second = site.delay(PAST + HOUR)
    first = site.delay(PAST)
    other = site.delay(PAST, topic="other")
    site.delay(topic="later")
    a_second_later(site.relay())
    assert (site.ids(), site.ids("other"), site.waiting()) == (first + second, other, 2)


@pytest.mark.long
def test_id_that_is_recorded_again_without_a_delay_is_published_at_once_and_applied_once(site):
    site.make_tables()
    relay = site.relay()
    [event_id] = site.delay(key="delayed")
    site.write(id=uuid.UUID(event_id), key="immediate")
    a_second_later(relay)
    assert (consume(site), site.waiting()) == ({event_id: 1}, 1)
    site.make_due()
    a_second_later(relay)
    assert [entry["subject"] for entry in site.entries()] == ["immediate", "delayed"]
    assert consume(site) == {event_id: 1}


def test_next_check_is_at_the_due_time(site, monkeypatch):
    monkeypatch.setattr("outbox.relay.delayed_events._CHECK_SECONDS", 86_400)
    relay = site.relay()
    site.delay(timedelta(hours=2), topic="a")
    site.delay(HOUR, topic="b")
    assert relay._delayed_events._check() == pytest.approx(3600, abs=120)


def test_check_continues_at_once_after_its_time_slice(site, monkeypatch):
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0)
    site.delay(PAST)
    site.delay(PAST, topic="other")
    delayed_events = site.relay()._delayed_events
    for waiting in (1, 0):
        assert delayed_events._check() == 0
        assert site.waiting() == waiting


@pytest.mark.long
def test_burst_is_released_while_its_first_events_are_published(site, monkeypatch):
    monkeypatch.setattr("outbox.relay.delayed_events._PAGE", 2)
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 3600)
    burst = site.delay(PAST, 7)
    assert site.relay().run_once().sealed == 7
    assert sorted(site.ids()) == burst


@pytest.mark.long
@pytest.mark.parametrize(("limit", "first_page"), [(1, 1), (2500, 3)])
def test_large_events_are_released_in_smaller_pages(site, monkeypatch, limit, first_page):
    monkeypatch.setattr("outbox.store.delayed._RELEASE_BYTES", limit)
    events = [site.delay(PAST - n * HOUR, payload="x" * 1000)[0] for n in range(4)]
    assert Store().delayed.release_due(site.db, TOPIC, PAST.timestamp(), 100) == first_page
    relay = site.relay()
    for _ in range(3):
        a_second_later(relay)
    assert site.ids() == events[::-1]


@pytest.mark.long
@pytest.mark.parametrize("failing_page", [1, 2], ids=["before publishing", "while publishing"])
@pytest.mark.parametrize("is_reply_lost", [False, True])
def test_crash_around_the_release_with_redis_losing_its_data(site, monkeypatch, is_reply_lost, failing_page):
    monkeypatch.setattr("outbox.relay.delayed_events._PAGE", 1)
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 3600)
    original = DelayedQueries.release_due
    pages = itertools.count(1)

    def crash(*arguments):
        if next(pages) < failing_page:
            return original(*arguments)
        if is_reply_lost:
            original(*arguments)
        raise psycopg.OperationalError("connection lost")

    deadlines = site.delay(PAST) + site.delay(PAST + HOUR)
    with monkeypatch.context() as patched, pytest.raises(psycopg.OperationalError):
        patched.setattr(DelayedQueries, "release_due", crash)
        site.relay().run_once()
    relay = site.relay()
    a_second_later(relay)
    delete_streams(site)
    a_second_later(relay)
    assert (site.outbox(), site.ids()) == (deadlines, deadlines)


@pytest.mark.long
def test_relay_skips_the_event_that_another_is_releasing(site):
    relay = site.relay()
    drain(relay)
    first = site.delay(PAST)
    second = site.delay(PAST + HOUR)
    with site.connect() as other:
        assert Store().delayed.release_due(other, TOPIC, (PAST + HOUR).timestamp(), 1) == 1
        a_second_later(relay)
        assert site.ids() == second
    a_second_later(relay)
    assert site.ids() == second + first


def running_relay(site):
    """Return a relay whose search no longer starts at the beginning."""
    relay = site.relay()
    for _ in range(3):
        a_second_later(relay)
    return relay


@pytest.mark.long
@pytest.mark.parametrize("run_at", [PAST, timedelta(0)], ids=["past", "now"])
def test_event_that_commits_late_is_released_at_the_next_check(site, run_at):
    relay = running_relay(site)
    late = Event(topic=TOPIC, type="overdue", payload={}, run_at=run_at)
    with site.connect() as producer:
        record(producer, late)
        for _ in range(3):  # no later transaction has ended, so snapshots do not list the producer's
            relay._delayed_events._check()
        others = site.delay(timedelta(0))
        for _ in range(3):
            a_second_later(relay)
    a_second_later(relay)
    assert site.ids() == [*others, str(late.id)]


@pytest.mark.long
@pytest.mark.parametrize("cause", ["reconnection", "minute"])
def test_restored_event_behind_the_search_is_released(site, cause):
    relay = running_relay(site)
    restored = site.delay()
    site.db.execute("UPDATE public.outbox_delayed SET due_at = %s, created_at = %s", (PAST, PAST))
    if cause == "reconnection":
        relay._context.disconnect()
    else:
        loop_clock.advance(60)
    a_second_later(relay)
    assert site.ids() == restored


@pytest.mark.long
def test_backlog_of_a_refused_topic_hides_no_other(site, monkeypatch):
    monkeypatch.setattr("outbox.store.delayed._READY_EVENTS", 2)
    site.db.execute(OWN_CONSTRAINT)
    relay = running_relay(site)
    site.delay(PAST, 3, topic="refused")
    other = site.delay(PAST)
    a_second_later(relay)
    assert site.ids() == other


@pytest.mark.long
def test_checks_do_not_read_the_events_that_a_backup_keeps(site):
    delayed_events = site.relay()._delayed_events
    connection = delayed_events._context.connect()
    reads = """
        SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index
        WHERE indrelid = 'public.outbox_delayed'::regclass
    """

    def reads_for_one_event():
        for _ in range(2):
            delayed_events._check()
        site.delay(timedelta(0))
        with connection.transaction():
            [(before,)] = connection.execute(reads)
            delayed_events._check()
            Store().delayed.queues(connection)
            [(after,)] = connection.execute(reads)
        return after - before

    with site.connect() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        site.delay(PAST, 200)
        eventually(lambda: reads_for_one_event() < 50)  # other tests' transactions can hold the search back
    assert site.waiting() == 0


@pytest.mark.long
def test_delay_outlasts_every_retention_and_holds_back_none(site):
    site.make_tables()
    partition = create_partition(site, 91, 89)
    [deadline] = site.delay(timedelta(days=1), id=aged_id(90))
    [earlier] = site.write(id=aged_id(90))
    relay = site.relay(trim_seconds=0.001, check_seconds=0.001, stream_keep_seconds=0)
    relay._partitions.timer.reset(3600)  # rows in the default partition expire one by one

    def settle():
        for _ in range(2):
            a_second_later(relay)
            effects = consume(site)
        relay._maintenance.retention_timer.trigger()
        relay._maintenance.run_due()
        return effects

    assert settle() == {earlier: 1}
    site.write(topic="other")
    settle()
    for _ in range(3):
        age(site, 90)
        settle()
    assert (site.outbox(), ledger_rows(site), site.one("SELECT to_regclass(%s)", partition)) == ([], 0, None)
    site.make_due()
    assert settle() == {earlier: 1, deadline: 1}
    delete_streams(site)
    site.delay(PAST, id=uuid.UUID(deadline))
    assert settle() == {earlier: 1, deadline: 1}
    assert site.outbox() == [deadline, deadline]


OWN_TRIGGER = """
    CREATE FUNCTION public.refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not here'; END $$;
    CREATE TRIGGER own_rule BEFORE INSERT ON public.outbox
        FOR EACH ROW WHEN (NEW.topic = 'refused') EXECUTE FUNCTION public.refuse()
"""
DROP_TRIGGER = "DROP TRIGGER own_rule ON public.outbox"
OWN_CONSTRAINT = "ALTER TABLE public.outbox ADD CONSTRAINT own_rule CHECK (topic <> 'refused')"


@pytest.mark.long
@pytest.mark.parametrize(
    ("add_rule", "drop_rule"),
    [
        (OWN_CONSTRAINT, "ALTER TABLE public.outbox DROP CONSTRAINT own_rule"),
        (OWN_TRIGGER, DROP_TRIGGER),
        (OWN_TRIGGER.replace("RAISE 'not here'", "PERFORM current_setting('app.tenant')"), DROP_TRIGGER),
        (OWN_TRIGGER.replace("RAISE 'not here'", "PERFORM NEW.key::uuid"), DROP_TRIGGER),
        (OWN_TRIGGER.replace("RAISE 'not here'", "RAISE SQLSTATE 'U0001'"), DROP_TRIGGER),
    ],
    ids=["constraint", "trigger", "missing setting", "failed cast", "own SQLSTATE"],
)
def test_refused_event_waits_and_holds_up_no_other_topic(site, caplog, add_rule, drop_rule):
    site.db.execute(add_rule)
    refused = site.delay(PAST, topic="refused", payload={"card": "secret"}, key="secret")
    other = site.delay(PAST + HOUR)
    relay = site.relay()
    with caplog.at_level(logging.ERROR):
        for _ in range(3):
            a_second_later(relay)
    assert [line.action for line in caplog.records if line.levelno == logging.ERROR] == ["delayed_events_refused"]
    assert "secret" not in caplog.text
    assert (site.ids(), site.waiting()) == (other, 1)
    site.db.execute(drop_rule)
    a_second_later(relay)
    assert site.ids("refused") == refused


@pytest.mark.long
def test_refused_event_lets_earlier_ones_pass_and_is_then_tried_alone_once_a_minute(site, monkeypatch):
    monkeypatch.setattr("outbox.relay.delayed_events._PAGE", 8)
    site.db.execute("ALTER TABLE public.outbox ADD CONSTRAINT own_rule CHECK (key <> 'refused')")
    earlier = site.delay(PAST, 3)
    refused = site.delay(PAST + HOUR, key="refused")
    later = site.delay(PAST + 2 * HOUR, 5)
    relay = site.relay()
    for _ in range(10):
        a_second_later(relay)
    assert sorted(site.ids()) == earlier

    last_position = "SELECT last_value FROM public.outbox_position_seq"  # counts the rows that were rolled back too
    before = site.one(last_position)
    a_second_later(relay)
    assert site.one(last_position) == before
    loop_clock.advance(60)
    a_second_later(relay)
    assert site.one(last_position) == before + 1

    site.db.execute("ALTER TABLE public.outbox DROP CONSTRAINT own_rule")
    loop_clock.advance(60)
    a_second_later(relay)
    assert sorted(site.ids()) == earlier + refused + later


def test_failed_fence_is_not_taken_for_a_refusal(site):
    location = dataclasses.replace(moves.locate(site.db, "public"), table_oid=0)
    with pytest.raises(psycopg.DataError) as raised:
        site.db.execute(sql.SQL("SELECT WHERE {}").format(moves.fence("public", location)))
    assert not is_refusal(raised.value)


@pytest.mark.long
def test_relay_that_loses_its_privileges_publishes_the_rest_and_resumes(site):
    role = f"relay_{uuid.uuid4().hex}"
    site.db.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    relay = site.relay()
    try:
        relay._context.connect().execute(f"SET ROLE {role}")
        a_second_later(relay)
        site.db.execute(f"REVOKE ALL ON public.outbox_delayed FROM {role}")
        deadline = site.delay(PAST)
        payment = site.write()
        for _ in range(2):
            a_second_later(relay)
        assert site.ids() == payment
        site.db.execute(f"GRANT ALL ON public.outbox_delayed TO {role}")
        loop_clock.advance(60)
        drain(relay)
        assert site.ids() == payment + deadline
    finally:
        relay.close()
        site.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
