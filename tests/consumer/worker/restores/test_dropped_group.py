"""A consumer can leave one topic, and one that returns receives what it missed or reports the gap."""

import re
import shlex

import pytest

from consumer import Consumer, Order
from consumer.ledger.gaps import Gaps
from consumer.worker.restores.checkpoints import Checkpointer
from outbox.cli import app
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.monitoring import detailed_overview
from outbox.errors import DatabaseUnavailable, SettingsError
from outbox.operations.admin import drop_group
from outbox.relay.retention import purge_expired
from outbox.store import Expiry, Store
from tests.outbox.operations.status import command as outbox_command
from tests.support import cached_cli
from tests.support.membership import services as services
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.restores import actions, check
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def billing(*topics):
    consumer = Consumer("ledger", topics=topics or [TOPIC])
    consumer.on("credited", order=Order.KEY)(note)
    return consumer


def groups(services):
    return services.outbox.db.execute("SELECT stream FROM outbox_group WHERE name = 'ledger' ORDER BY 1").fetchall()


def applied_in_order(services):
    return [row[0] for row in services.database.db.execute("SELECT event_id::text FROM effects ORDER BY number")]


def miss_events(services, **options):
    """Drop the stopped consumer, and let the stream be trimmed. Return the applied IDs and the missed ones."""
    services.start_other()
    worker = services.start(billing())
    applied = services.outbox.write(2, key="k")
    services.settle()
    check(worker)
    services.stop(worker)
    missed = services.outbox.write(2, key="k")
    services.settle()
    drop_group(services.outbox.settings(), "ledger", **options)
    missed += services.outbox.write(3, key="k")
    services.settle()
    assert not services.outbox.length()
    return applied, missed


def test_suggested_command_leaves_one_topic_while_the_consumer_runs(services, monkeypatch, caplog):
    monkeypatch.setenv("DATABASE_URL", services.outbox.database_url)
    monkeypatch.setenv("REDIS_URL", services.outbox.redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", services.outbox.prefix)
    worker = services.start(billing(TOPIC, "clicks"))
    ids = services.outbox.write(key="k") + services.outbox.write(key="k", topic="clicks")
    services.settle()
    services.stop(worker)
    worker = services.start(billing())
    services.outbox.write(key="k", topic="clicks")
    services.settle()

    def suggestion():
        check(worker)
        status = cached_cli.invoke(app, ["status", "--check", "--max-age", "1"]).output
        return re.search("`outbox (drop-group [^`]+)`", status)

    command = shlex.split(eventually(suggestion)[1])
    assert command == ["drop-group", "ledger", "--topic", "clicks"]
    assert cached_cli.invoke(app, [*command, "--yes"]).exit_code == 0
    assert groups(services) == [(TOPIC,)]
    assert not suggestion()
    ids += services.outbox.write(key="k")
    assert services.settle() == sorted(ids)
    assert "group_rejoined" not in actions(caplog)


def test_stopped_consumer_that_leaves_a_topic_keeps_its_failures_in_the_status(services):
    worker = services.start(billing(TOPIC, "clicks"))
    services.outbox.write(key="k", topic="clicks")
    services.outbox.write(3, type="unknown")
    services.settle()
    services.stop(worker)
    services.stop(services.start(billing(TOPIC, "clicks")))  # a new worker reports at once
    drop_group(services.outbox.settings(), "ledger", topic="clicks")
    assert "3 waiting events" in outbox_command(services.outbox, "status").output
    assert groups(services) == [(TOPIC,)]


@pytest.mark.parametrize(("topic", "message"), [(TOPIC, "is active"), ("clikcs", "does not exist in topic 'clikcs'")])
def test_topic_that_is_read_or_unknown_is_refused(services, topic, message):
    services.start(billing())
    services.outbox.write(key="k")
    services.settle()
    with pytest.raises(SettingsError, match=message):
        drop_group(services.outbox.settings(), "ledger", topic=topic)
    assert groups(services) == [(TOPIC,)]


@pytest.mark.parametrize("topic", [None, TOPIC])
def test_returning_consumer_receives_the_missed_events_first(services, topic, caplog):
    applied, missed = miss_events(services, topic=topic)
    newer = services.outbox.write(2, key="k")
    services.run_relay_until(services.outbox.length)
    worker = services.start(billing())
    services.settle()
    assert applied_in_order(services) == applied + missed + newer
    assert "group_rejoined" in actions(caplog)
    caplog.clear()
    check(worker)
    assert not actions(caplog)
    assert not services.database.gaps()


def test_missed_events_arrive_after_redis_has_lost_its_data(services):
    applied, missed = miss_events(services)
    services.flush()
    services.start(billing())
    assert services.settle() == sorted(applied + missed)


@pytest.mark.parametrize(
    ("taken", "topic", "first"),
    [
        ("before the first start", None, "relay"),
        ("before the first start", None, "consumer"),
        ("before the drop", TOPIC, "relay"),
        ("before the drop", None, "consumer"),
        ("before the drop", None, "new epoch"),
        ("after the drop", None, "relay"),
    ],
)
def test_missed_events_arrive_after_redis_has_reverted_to_a_snapshot(services, taken, topic, first):
    other = services.start_other()
    ids = services.outbox.write(2, key="k")
    drain(services.relay)
    snapshots = {"before the first start": services.snapshot()}
    worker = services.start(billing())
    services.settle()
    check(worker)
    services.stop(worker)
    ids += services.outbox.write(2, key="k")
    services.settle()
    snapshots["before the drop"] = services.snapshot()
    drop_group(services.outbox.settings(), "ledger", topic=topic)
    snapshots["after the drop"] = services.snapshot()
    ids += services.outbox.write(3, key="k")
    services.settle()
    services.stop(other)

    services.revert(snapshots[taken])
    ids += services.outbox.write(1, key="k")
    if first == "new epoch":
        services.outbox.db.execute("UPDATE outbox_epoch SET timeline = timeline + 1")
        services.restart_relay()
    if first != "consumer":
        services.run_relay_until(lambda: ids[-1] in services.outbox.ids())
    services.start(billing(), batch_size=1)
    services.run_relay_until(lambda: ids[-1] in services.outbox.ids())
    services.settle()
    assert applied_in_order(services) == ids


@pytest.mark.core
def test_missed_events_arrive_after_a_crash_before_the_gap_is_stored(services, monkeypatch):
    applied, missed = miss_events(services)

    def crash(*_):
        raise DatabaseUnavailable("PostgreSQL: connection lost")

    with monkeypatch.context() as patch:
        patch.setattr(Gaps, "open", crash)
        with pytest.raises(DatabaseUnavailable):
            services.start(billing())
    services.stop(services.workers[-1])
    services.start(billing())
    assert services.settle() == sorted(applied + missed)


def test_forced_drop_of_a_running_consumer_loses_nothing(services):
    other = services.start_other()
    worker = services.start(billing())
    ids = services.outbox.write(2, key="k")
    services.settle()
    ids += services.outbox.write(3, key="k")
    services.run_relay_until(services.outbox.length)
    drop_group(services.outbox.settings(), "ledger", force=True)
    services.run_until(lambda: not services.outbox.length(), [other])
    check(worker)
    assert services.settle() == sorted(ids)


@pytest.mark.parametrize("is_flushed", [False, True])
def test_missed_events_that_have_expired_are_reported(services, is_flushed):
    applied, _ = miss_events(services)
    services.outbox.write(topic="clicks")
    services.settle()
    newest = Store().batches.newest(services.outbox.db)
    while purge_expired(Store(), services.outbox.db, Expiry(newest.rest, 0), newest.seq).batches:
        pass
    if is_flushed:
        services.flush()
    services.restart_relay()
    services.start(billing())
    assert services.settle() == sorted(applied)
    assert services.conditions() == ["expired"]


def test_consumer_dropped_before_its_first_checkpoint_receives_the_missed_events(services, monkeypatch):
    services.start_other()
    services.outbox.write(1, key="k")
    services.settle()

    def crash(*_, **__):
        raise DatabaseUnavailable("PostgreSQL: connection lost")

    with monkeypatch.context() as patch:
        patch.setattr(Checkpointer, "verify", crash)
        with pytest.raises(DatabaseUnavailable):
            services.start(billing())
    services.stop(services.workers[-1])
    drop_group(services.outbox.settings(), "ledger", force=True)
    missed = services.outbox.write(3, key="k")
    services.settle()
    services.run_until(lambda: not services.outbox.length())
    services.start(billing())
    assert set(services.settle()) >= set(missed)


@pytest.mark.parametrize(
    ("is_dropped", "is_flushed", "days", "conditions"),
    [(True, False, 30, ["expired"]), (True, True, 30, ["expired"]), (True, True, 1, []), (False, True, 30, [])],
)
def test_only_consumer_is_told_if_it_was_dropped_beyond_retention(services, is_dropped, is_flushed, days, conditions):
    """No other group's progress shows that events have expired, behind a pause or before a flush."""
    worker = services.start(billing())
    ids = services.outbox.write(2, key="k")
    services.settle()
    check(worker)
    services.stop(worker)
    if is_dropped:
        drop_group(services.outbox.settings(), "ledger")
    services.database.db.execute("UPDATE consumer_positions SET updated_at = now() - %s * interval '1 day'", [days])
    services.outbox.db.execute("UPDATE outbox_group SET declared_at = now() - %s * interval '1 day'", [days])
    if is_flushed:
        services.flush()
    ids += services.outbox.write(1, key="k")
    drain(services.relay)
    services.start(billing())
    assert services.settle() == sorted(ids)
    assert services.conditions() == conditions


def test_pause_names_a_consumer_that_has_just_left_the_topic(services):
    services.restart_relay(max_stream_length=2, batch_rows=2)
    services.stop(services.start(billing(TOPIC, "clicks")))
    worker = services.start(billing())
    services.outbox.write(20, topic="clicks")
    services.run_until(lambda: services.outbox.one("SELECT count(*) FROM outbox_pause"))
    check(worker)
    overview = detailed_overview(services.outbox.settings(), redis_seconds=30)
    (pause,) = (each for each in problems(overview) if each.code == "stream-paused")
    assert pause.what.endswith("consumer ledger no longer reads it")
