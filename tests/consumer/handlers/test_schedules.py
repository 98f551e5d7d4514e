"""The ticks of schedules, and the arguments of `Consumer.periodic`."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

import pytest

from consumer import Consumer, Retry
from consumer.ledger.schedules import tick_id
from consumer.schedules import Interval
from outbox.errors import SettingsError

HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(1, "second"), (1.5, "1.5 seconds"), (90, "90 seconds"), (5400, "90 minutes"), (3600, "hour"), (604800, "7 days")],
)
def test_interval_is_described_exactly_in_its_largest_unit(seconds, text):
    assert str(Interval(timedelta(seconds=seconds))) == f"every {text}"


class BerlinWithoutFold(tzinfo):
    """Berlin in 2026, written as before PEP 495: it cannot tell the two passes of the repeated hour apart."""

    def dst(self, local):
        return HOUR * ("2026-03-29T02" <= local.replace(tzinfo=None).isoformat() < "2026-10-25T02")

    def utcoffset(self, local):
        return HOUR + self.dst(local)


class BerlinLikePytz(tzinfo):
    """Only a conversion from UTC selects the right offset, which the result then keeps."""

    def utcoffset(self, local):
        return timedelta(minutes=53)

    def fromutc(self, utc):
        local = utc.replace(tzinfo=UTC).astimezone(ZoneInfo("Europe/Berlin"))
        return local.replace(tzinfo=timezone(local.utcoffset()))


class NoOffset(tzinfo):
    def utcoffset(self, local):
        return None


def at(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def schedule(**options):
    consumer = Consumer("app", queues=["q"])
    consumer.periodic(type="report", **options)(lambda: None)
    return consumer.schedules[0]


@pytest.mark.parametrize("zone", ["Europe/Berlin", BerlinWithoutFold(), BerlinLikePytz()])
@pytest.mark.parametrize("catch_up", [False, True])
@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        # Berlin skips 02:00 to 03:00 at 01:00 UTC on 29 March, and repeats that hour at 01:00 UTC on 25 October.
        ("30 2 * * *", "2026-03-28T23:10", ["01:00"]),
        ("0,30 2,3 * * *", "2026-03-28T23:10", ["01:00", "01:30"]),
        ("30 * * * *", "2026-03-28T23:10", ["23:30", "00:30", "01:30", "02:30"]),
        ("30 2 * * *", "2026-10-24T23:10", ["00:30"]),
        ("0 3 * * *", "2026-10-24T23:10", ["02:00"]),
        ("30 * * * *", "2026-10-24T23:10", ["23:30", "00:30", "01:30", "02:30"]),
    ],
)
@pytest.mark.long
def test_ticks_across_daylight_saving_changes(cron, start, expected, catch_up, zone):
    berlin, ran = schedule(cron=cron, timezone=zone, catch_up=catch_up), []
    since = at(start)
    # Every expected tick and change of offset falls on a multiple of ten minutes. Look just before and after those too.
    for minutes in (minutes for minutes in range(1, 240) if minutes % 10 in (9, 0, 1)):
        tick, since = berlin.due(since, at(start) + timedelta(minutes=minutes))
        assert berlin.rule.after(since) > since
        ran += [tick] if tick else []
    assert [f"{tick:%H:%M}" for tick in ran] == expected
    assert berlin.due(at(start), since)[0] == (ran[0] if catch_up else ran[-1])


def test_fixed_offset_is_a_time_zone():
    rule = schedule(cron="0 3 * * *", timezone=timezone(-5 * HOUR)).rule
    assert (rule.after(at("2026-03-08")), str(rule)) == (at("2026-03-08T08:00"), "0 3 * * * UTC-05:00")


def test_latest_tick_is_found_during_the_repeated_hour():
    berlin = schedule(cron="30 2 * * *", timezone="Europe/Berlin")
    assert berlin.due(at("2026-10-01"), at("2026-10-25T01:10"))[0] == at("2026-10-25T00:30")


def test_long_outage_yields_the_latest_or_the_oldest_tick():
    since, now, second = at("2000-01-01"), at("2026-01-01T00:00:00.5"), timedelta(seconds=1)
    assert schedule(every=second).due(since, now) == (at("2026-01-01"), now)
    assert schedule(every=second, catch_up=True).due(since, now) == (since + second, since + second)


@pytest.mark.parametrize("catch_up", [False, True])
def test_clock_that_goes_back_repeats_no_tick(catch_up):
    since = at("2026-01-01T12:00")
    assert schedule(every=HOUR, catch_up=catch_up).due(since, since - 3 * HOUR) == (None, since)


def test_intervals_count_from_the_epoch():
    assert schedule(every=timedelta(days=7)).rule.after(at("2026-01-02")) == at("2026-01-08")  # a Thursday


def test_id_is_a_uuid7_of_the_tick():
    tick = at("2026-01-01")
    ids = {tick_id("a", "b", tick), tick_id("a", "c", tick), tick_id("c", "b", tick), tick_id("a", "b", tick)}
    assert [(each.version, each.int >> 80) for each in ids] == [(7, tick.timestamp() * 1000)] * 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either cron or every"),
        ({"cron": "* * * * *", "every": HOUR}, "either cron or every"),
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"cron": "0 0 */31 2 1#5"}, "never matches"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": 5}, "five fields"),
        ({"cron": "* * * * *", "timezone": "Europe"}, "unknown timezone"),
        ({"cron": "* * * * *", "timezone": ""}, "unknown timezone"),
        ({"cron": "* * * * *", "timezone": 2}, "unknown timezone"),
        ({"cron": "* * * * *", "timezone": tzinfo()}, "cannot convert"),
        ({"cron": "* * * * *", "timezone": NoOffset()}, "cannot convert"),
        ({"every": HOUR, "timezone": "UTC"}, "only with cron"),
        ({"every": 60}, "timedelta"),
        ({"every": timedelta(0)}, "one second"),
        ({"every": timedelta.max}, "366 days"),
        ({"every": HOUR, "queue": "other"}, "queue must be one of q"),
        ({"every": HOUR, "type": "*"}, "one job type"),
        ({"every": HOUR, "raw": True}, "raw=True has no effect"),
    ],
)
def test_invalid_arguments_fail_at_registration(options, message):
    consumer = Consumer("app", queues=["q"])
    with pytest.raises(SettingsError, match=message):
        consumer.periodic(**options)(lambda: None)
    assert not consumer.schedules


def test_consumer_of_topics_has_no_schedules():
    with pytest.raises(SettingsError, match="periodic is for consumers of queues"):
        Consumer("app", topics=["t"]).periodic(every=HOUR)


@pytest.mark.parametrize("database", [None, "default"])
def test_function_may_take_no_arguments(database):
    consumer = Consumer("app", queues=["first", "second"], database=database)

    @consumer.periodic(every=HOUR)
    def plain():
        return 1

    @consumer.periodic(every=HOUR, queue="second", transaction=False)
    async def awaited():
        return 2

    first, second = consumer.handler("plain"), consumer.handler("awaited")
    assert (plain(), first.call("job", None), asyncio.run(second.call("job", None))) == (1, 1, 2)
    assert (first.transactional, second.transactional, second.asynchronous) == (bool(database), False, True)
    assert [each.topic for each in consumer.schedules] == ["queue/first", "queue/second"]


def test_parameters_with_defaults_do_not_receive_the_job():
    consumer, seen = Consumer("app", queues=["q"]), []

    @consumer.periodic(every=HOUR)
    def purge(days=30, dry_run=False):
        seen.append((days, dry_run))

    consumer.handler("purge").call("job", "session")
    assert seen == [(30, False)]


def test_schedules_of_a_task_share_its_queue_and_options():
    consumer, retry = Consumer("app", queues=["first", "second"]), Retry(attempts=2)

    @consumer.periodic(cron="0 3 * * 0", type="weekly")
    @consumer.periodic(every=HOUR)
    @consumer.task(type="hourly", queue="second", retry=retry, timeout_seconds=5)
    async def purge(days: int = 30):
        return days

    assert [(each.type, each.topic) for each in consumer.schedules] == [
        ("hourly", "queue/second"),
        ("weekly", "queue/second"),
    ]
    handler = consumer.handler("weekly")
    assert handler == consumer.handler("hourly")
    assert (handler.retry, handler.timeout_seconds, handler.asynchronous) == (retry, 5, True)
    assert (purge.job(7).payload, asyncio.run(purge())) == ({"days": 7}, 30)


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (lambda days: None, {}, "missing a required argument: 'days'"),
        (lambda: None, {"retry": Retry()}, "has the options of task purge"),
        (lambda: None, {"transaction": False}, "has the options of task purge"),
        (lambda: None, {"type": "taken"}, "already has a handler"),
    ],
)
def test_task_that_cannot_be_scheduled_fails_at_registration(function, options, message):
    consumer = Consumer("app", queues=["q"])
    consumer.task(type="taken")(lambda: None)
    with pytest.raises(SettingsError, match=message):
        consumer.periodic(every=HOUR, **options)(consumer.task(type="purge")(function))
    assert not consumer.schedules


def test_task_of_another_consumer_cannot_be_scheduled():
    consumer = Consumer("app", queues=["q"])
    consumer.task(type="purge")(lambda: None)
    with pytest.raises(SettingsError, match="belongs to another consumer"):
        consumer.periodic(every=HOUR)(Consumer("other", queues=["r"]).task(type="purge")(lambda: None))


def test_stacking_mistakes_name_the_remedy():
    def purge():
        pass

    consumer = Consumer("app", queues=["q"])
    with pytest.raises(SettingsError, match="put @periodic above @task"):
        consumer.task(consumer.periodic(every=HOUR)(purge))
    task = consumer.periodic(every=HOUR)(consumer.task(type="other")(purge))
    for function in (purge, task):
        with pytest.raises(SettingsError, match=r"already has a schedule.*type="):
            consumer.periodic(every=2 * HOUR)(function)
