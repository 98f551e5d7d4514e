"""A producer learns outcomes from the consumers' reports, which never make an unapplied event seem finished."""

import json
import random
import secrets
import uuid
from contextlib import ExitStack
from functools import partial

import pytest
from sqlalchemy import make_url

from consumer import Consumer, Order, Reject, Retry
from consumer.ledger import Operations, Selection
from consumer.ledger.gaps import Gaps, list_gaps
from consumer.ledger.operator import outcome_reports
from consumer.operations import dead_letters
from consumer.worker.restores import gaps as gap_tracking
from outbox.diagnostics.trace import trace, trace_history
from outbox.envelope.event_filter import EventFilter
from outbox.scheduler import QUIET_SECONDS
from outbox.transport.reports import REPORTS_KEY, ConsumerReports
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.restores import Scene, check
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

FINISHED = "finished by ledger"
UNKNOWN = "acknowledged by ledger; the outcome is unknown, because "


def store(**options):
    consumer = Consumer("ledger", topics=[TOPIC], **options)
    consumer.on("credited", order=Order.ANY)(note)
    consumer.ignore("viewed")

    @consumer.on("rejected", order=Order.ANY)
    def reject(event, session):
        raise Reject("the card of Ada has expired")

    @consumer.on("failing", order=Order.ANY, retry=Retry(first_seconds=3600, longest_seconds=3600))
    def fail(event, session):
        raise KeyError("the card of Ada")

    return consumer


@pytest.fixture
def scene(database_url, redis_url, prefix, other_databases, monkeypatch):
    for name in ("_IDLE_SECONDS", "_BUSY_SECONDS"):
        monkeypatch.setattr(gap_tracking, name, 0.0)
    monkeypatch.setattr("outbox.diagnostics.trace._REDIS_SECONDS", 30)
    with ExitStack() as stack:
        yield Scene(stack, database_url, redis_url, prefix, other_databases, store())


def publish(scene, type="credited", number=1, **fields):
    ids = scene.outbox.write(number, type=type, **fields)
    drain(scene.relay)
    return ids


def process(scene, worker):
    """Acknowledge everything, without waiting for a report."""
    while worker.run_once():
        pass


def settle(scene, worker):
    """Process everything, finish any backfill, store the position and report."""

    def has_open_gap():
        return any(gap.state == "pending" or not gap.events for gap in list_gaps(scene.production.db, "public"))

    def is_settled():
        scene.relay.run_once()
        before = has_open_gap()
        return not (check(worker) or before or has_open_gap())

    eventually(is_settled, 60)
    check(worker)


def outcome(scene, event_id):
    steps = trace(scene.outbox.settings(), uuid.UUID(event_id)).steps
    return next(step.text for step in steps if step.consumer == "ledger")


def report_key(scene):
    return scene.outbox.prefix + REPORTS_KEY


def age_history(scene, seconds=10):
    """Make the events and failures so far older than the error in a report's age."""
    interval = f"{seconds} s"
    scene.outbox.db.execute("UPDATE outbox_batch SET sealed_at = sealed_at - %s::interval", (interval,))
    consumer = scene.production.db
    consumer.execute("UPDATE dead_letters SET created_at = created_at - %s::interval", (interval,))
    consumer.execute("UPDATE message_failures SET first_failed_at = first_failed_at - %s::interval", (interval,))
    consumer.execute("UPDATE failure_history SET failed_at = failed_at - %s::interval", (interval,))


def act(scene, action):
    connection, operations = scene.production.db, Operations("ledger")
    list(action(connection, operations, dead_letters.choose(connection, operations, Selection())))


def trim(scene):
    """Let another group acknowledge everything, so that the relay removes it from Redis."""
    scene.relay.close()
    scene.relay = scene.outbox.relay(check_seconds=0.01, trim_seconds=0.01, stream_keep_seconds=0)
    other = Consumer("other", topics=[TOPIC])
    other.ignore("credited")
    worker = scene.worker(scene.database(), other)

    def is_empty():
        scene.relay.run_once()
        worker.run_once()
        return not scene.outbox.length()

    eventually(is_empty, 60)


def test_each_outcome_reaches_the_producer(scene):
    worker = scene.worker()
    worker.run_once()
    types = ["credited", "viewed", "rejected", "failing", "unheard_of"]
    ids = [publish(scene, type, key="4711")[0] for type in types]
    settle(scene, worker)
    expected = [
        FINISHED,
        "finished by ledger, which ignores this type",
        "dead-lettered by ledger (Reject)",
        "waiting in ledger (KeyError)",
        "waiting in ledger (no handler)",
    ]
    assert [outcome(scene, event_id) for event_id in ids] == expected
    history = trace_history(scene.outbox.settings(), EventFilter(key="4711")).traces
    assert [found.outcomes[-1].text for found in reversed(history)] == expected
    assert [found.outcomes[-1].state for found in reversed(history)] == ["done", "done", "wrong", "open", "open"]
    assert b"Ada" not in b"".join(scene.redis.hvals(report_key(scene)))


def test_finished_event_of_a_key_with_a_reused_version_needs_attention(scene):
    consumer = store()
    consumer.on("set", order=Order.LATEST)(note)
    worker = scene.worker(consumer=consumer)
    worker.run_once()
    versions = [("other", 1), ("4711", 1_798_736_400_000_000), ("4711", 1)]  # such a reuse leaves no dead letter
    other, _, reused = (publish(scene, "set", key=key, version=n, payload=n)[0] for key, n in versions)
    settle(scene, worker)
    steps = [trace(scene.outbox.settings(), uuid.UUID(each)).steps[-1] for each in (other, reused)]
    assert [(step.text, step.state) for step in steps] == [(FINISHED, "done"), (FINISHED, "wrong")]
    assert "reused version of this key" in steps[1].do


def test_requeued_dead_letter_waits_and_a_discarded_one_never_finishes(scene):
    worker = scene.worker()
    [event_id] = publish(scene, "rejected")
    settle(scene, worker)
    scene.production.db.execute("INSERT INTO consumer_pauses (consumer) VALUES ('ledger')")
    act(scene, dead_letters.requeue)
    check(worker)
    assert outcome(scene, event_id).startswith("waiting in ledger")
    scene.production.db.execute("DELETE FROM consumer_pauses")
    settle(scene, worker)
    act(scene, dead_letters.discard)
    check(worker)
    assert outcome(scene, event_id) == "dead-lettered by ledger (Reject), and then discarded"


@pytest.mark.parametrize("repair", ["requeue", "forget and replay"])
def test_dead_letter_that_is_applied_later_finishes(scene, repair):
    [event_id] = publish(scene, "rejected")
    broken = scene.worker()
    settle(scene, broken)
    broken.close()
    if repair == "requeue":
        act(scene, dead_letters.requeue)
    else:
        act(scene, partial(dead_letters.discard, forget=True))
        scene.redis.xgroup_setid(scene.outbox.key(), "ledger", "0")
    fixed = Consumer("ledger", topics=[TOPIC])
    fixed.on("rejected", order=Order.ANY)(note)
    settle(scene, scene.worker(consumer=fixed))
    assert outcome(scene, event_id) == FINISHED


@pytest.mark.parametrize("type", ["rejected", "failing"])
def test_failures_beyond_the_list_are_unknown(scene, type, monkeypatch):
    monkeypatch.setattr(outcome_reports, "LISTED_FAILURES", 3)
    worker = scene.worker(dead_letter_limit=0)
    [early] = publish(scene)
    failed = publish(scene, type, 5)
    settle(scene, worker)
    age_history(scene)
    [late] = publish(scene)
    settle(scene, worker)
    unlisted = UNKNOWN + "its report lists only the newest failures, and cannot rule out this one"
    assert [outcome(scene, event_id) for event_id in (early, late)] == [unlisted, FINISHED]
    listed = {each[0] for each in reported(scene)["failures"]}
    assert len(listed) == 3
    assert {outcome(scene, event_id) for event_id in set(failed) - listed} == {unlisted}


def reported(scene):
    return json.loads(scene.redis.hget(report_key(scene), "ledger").partition(b" ")[2])["outcomes"]


def test_rows_beyond_a_scan_are_unknown(scene, monkeypatch):
    monkeypatch.setattr(outcome_reports, "SUMMARY_ROWS", 2)
    worker = scene.worker()
    discarded = []
    for _ in range(3):
        discarded += publish(scene, "rejected")
        settle(scene, worker)
    act(scene, dead_letters.discard)
    check(worker)
    assert outcome(scene, discarded[0]).startswith(UNKNOWN + "its report lists only")

    age_history(scene)
    [applied] = publish(scene)
    waiting = publish(scene, "failing", 3)
    settle(scene, worker)
    assert FINISHED not in [outcome(scene, event_id) for event_id in (applied, *waiting)]


def test_discarded_events_do_not_displace_unresolved_ones(scene, monkeypatch):
    monkeypatch.setattr(outcome_reports, "LISTED_FAILURES", 2)
    worker = scene.worker()
    [waiting] = publish(scene, "failing")
    settle(scene, worker)
    discarded = publish(scene, "rejected", 3)
    settle(scene, worker)
    act(scene, dead_letters.discard)
    check(worker)
    assert outcome(scene, waiting) == "waiting in ledger (KeyError)"
    assert sorted(outcome(scene, each).split()[0] for each in discarded) == ["acknowledged", *["dead-lettered"] * 2]


def test_undecodable_event_is_unknown(scene):
    [event_id] = scene.outbox.write(1)
    scene.outbox.db.execute("UPDATE outbox SET data = 'not JSON'")
    drain(scene.relay)
    settle(scene, scene.worker())
    assert scene.production.db.execute("SELECT event_id FROM dead_letters").fetchall() == [(None,)]
    assert outcome(scene, event_id).startswith(UNKNOWN + "its report lists only")


def test_outcomes_are_unknown_after_redis_loses_data_until_the_next_report(scene):
    worker = scene.worker()
    ids = [*publish(scene), *publish(scene, "rejected")]
    settle(scene, worker)
    eventually(lambda: (scene.relay.run_once(), scene.outbox.one("SELECT max(acked) FROM outbox_group") == 2)[1])
    [unread] = publish(scene, "failing")
    scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"))
    assert [outcome(scene, event_id) for event_id in ids] == [UNKNOWN + "Redis has no report from it"] * 2
    assert "finished" not in outcome(scene, unread)

    eventually(lambda: (scene.relay.run_once(), scene.outbox.length())[1])
    settle(scene, worker)
    expected = [FINISHED, "dead-lettered by ledger (Reject)", "waiting in ledger (KeyError)"]
    assert [outcome(scene, event_id) for event_id in (*ids, unread)] == expected


def test_event_that_a_restored_database_lacks_is_not_finished(scene):
    worker = scene.worker()
    [kept] = publish(scene)
    settle(scene, worker)
    backup = scene.production.backup()
    [lost] = publish(scene)
    settle(scene, worker)
    assert outcome(scene, lost) == FINISHED

    scene.production.restore(backup)
    check(worker)
    assert (scene.production.effects(), outcome(scene, kept)) == ([kept], FINISHED)
    assert outcome(scene, lost).startswith(UNKNOWN)
    settle(scene, worker)
    assert (scene.production.effects(), outcome(scene, lost)) == ([kept, lost], FINISHED)


@pytest.mark.parametrize("checks", [1, 2])
def test_events_of_a_dismissed_gap_are_not_finished(scene, checks):
    worker = scene.worker()
    publish(scene)
    settle(scene, worker)
    backup = scene.production.backup()
    [lost] = publish(scene)
    settle(scene, worker)
    scene.production.restore(backup)
    for _ in range(checks):  # the first opens the gap, and the second stores the group's position
        check(worker)
    for gap in list_gaps(scene.production.db, "public"):
        Gaps("ledger", "public").dismiss(scene.production.db, gap)
    scene.redis.delete(f"{scene.outbox.key()}:backfill")  # before the relay serves it
    assert outcome(scene, lost).startswith(UNKNOWN)
    check(worker)
    [later] = publish(scene)
    settle(scene, worker)
    assert lost not in scene.production.effects()
    assert [outcome(scene, each) for each in (lost, later)] == [UNKNOWN + "its reports begin after the event", FINISHED]


@pytest.mark.parametrize("start", [None, "earliest", "latest"])
def test_trimmed_event_finishes_only_if_it_is_backfilled(scene, start):
    [trimmed] = publish(scene)
    trim(scene)
    worker = scene.worker(consumer=store(start=start))
    settle(scene, worker)
    scene.production.db.execute("UPDATE consumer_gaps SET cause = 'late' WHERE state = 'skipped'")  # as under 0.8.0
    [later] = publish(scene)
    settle(scene, worker)
    is_applied = trimmed in scene.production.effects()
    assert is_applied == (start == "earliest")
    assert (outcome(scene, trimmed) == FINISHED, outcome(scene, later)) == (is_applied, FINISHED)

    for gap in list_gaps(scene.production.db, "public"):
        Gaps("ledger", "public").dismiss(scene.production.db, gap)
    check(worker)
    assert (outcome(scene, trimmed) == FINISHED) == is_applied


def test_start_time_is_compared_by_the_redis_clock(scene, monkeypatch):
    [old] = publish(scene)
    age_history(scene, 2)
    worker = scene.worker(consumer=store(start="latest"))
    settle(scene, worker)
    [new] = publish(scene)
    settle(scene, worker)
    scene.production.db.execute("UPDATE consumer_retention SET start_time = start_time - interval '1 hour'")
    check(worker)
    now = ConsumerReports.now
    monkeypatch.setattr(ConsumerReports, "now", lambda reports: now(reports) - 3600)  # Redis is an hour behind
    expected = ['published before ledger first started, with start="latest"', FINISHED]
    assert [outcome(scene, old), outcome(scene, new)] == expected


def test_position_in_another_history_of_the_outbox_decides_nothing(scene):
    [event_id] = publish(scene)
    settle(scene, scene.worker())
    assert outcome(scene, event_id) == FINISHED
    _, _, label = reported(scene)["batches"][TOPIC]
    report = scene.redis.hget(report_key(scene), "ledger")
    lost_label = b"1:00000000"  # of a batch that a restored outbox has numbered again
    scene.redis.hset(report_key(scene), "ledger", report.replace(label.encode(), lost_label))
    assert outcome(scene, event_id) == UNKNOWN + "its reports do not cover the event yet"


def test_resting_worker_has_reported_every_lane(scene):
    lanes, keys = {TOPIC: 32}, [str(key) for key in range(200)]
    scene.relay.close()
    scene.relay = scene.outbox.relay(lanes=lanes)
    worker = scene.worker(lanes=lanes, takeover_seconds=5)
    ids = [scene.outbox.write(1, key=key)[0] for key in keys]
    drain(scene.relay)
    settle(scene, worker)
    ids += [scene.outbox.write(1, key=key)[0] for key in keys]
    drain(scene.relay)
    eventually(lambda: (worker.run_once(), len(scene.production.effects()) == len(ids))[1])
    process(scene, worker)
    for key in scene.redis.scan_iter(f"{scene.outbox.prefix}*:checkpoints:ledger"):
        scene.redis.hset(key, "changed", 0)  # the server's clock does not advance with the worker's
    # If the rest begins during a check, the next check is a minute later, and its report can take another 25 s.
    for _ in range(0, int(QUIET_SECONDS) + 100, 2):
        loop_clock.advance(2)
        worker.run_once()
    newest = dict(scene.outbox.db.execute("SELECT stream, max(seq) FROM outbox_stream GROUP BY stream").fetchall())
    assert {stream: through for stream, (_, through, _) in reported(scene)["batches"].items()} == newest
    assert outcome(scene, ids[-1]) == FINISHED


def test_worker_that_may_not_read_the_history_reports_everything_else(scene):
    role = f"worker_{secrets.token_hex(4)}"
    database = scene.production.db
    database.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    try:
        database.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        database.execute(f"REVOKE ALL ON failure_history FROM {role}")
        url = make_url(scene.production.url).set(username=role, password="secret")
        [event_id] = publish(scene, "rejected")
        worker = scene.worker(database_url=url.render_as_string(hide_password=False))
        settle(scene, worker)
        worker.close()
    finally:
        database.execute(f"DROP OWNED BY {role}")
        database.execute(f"DROP ROLE {role}")
    found = trace(scene.outbox.settings(), uuid.UUID(event_id))
    assert found.steps[-1].text.startswith(UNKNOWN + "its worker reports no outcomes")
    assert [consumer.dead for consumer in found.consumers] == [1]


@pytest.mark.parametrize("seed", [1])
def test_no_event_is_called_finished_unless_it_was_applied(scene, monkeypatch, seed):
    monkeypatch.setattr(outcome_reports, "LISTED_FAILURES", 3)
    choices = random.Random(seed)
    worker = scene.worker()
    actions = [
        lambda: publish(scene, "credited", key="k"),
        lambda: publish(scene, "credited", key="k"),
        lambda: publish(scene, choices.choice(["rejected", "failing"]), key="k"),
        lambda: process(scene, worker),
        lambda: settle(scene, worker),
        lambda: age_history(scene),
        lambda: act(scene, choices.choice([dead_letters.requeue, dead_letters.discard])),
        lambda: scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"), "none"),
    ]
    finished = set()
    for _ in range(30):
        choices.choice(actions)()
        traces = trace_history(scene.outbox.settings(), EventFilter(key="k")).traces
        now = {str(found.id) for found in traces if found.steps[-1].text.startswith("finished")}
        assert now <= set(scene.production.effects())
        finished |= now
    assert finished
