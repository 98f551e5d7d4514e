"""Events that were published, and then lost by the outbox's database."""

import tempfile
import uuid
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import psycopg
import pytest

from consumer import Consumer, Order, Reject, Retry
from consumer.ledger import Operations, Selection
from consumer.ledger.gaps import Gaps
from consumer.ledger.lost_events import LostEvents
from consumer.operations import dead_letters
from consumer.operations.lost_versions import repair_lost_version
from consumer.operations.reconcile import reconcile
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.errors import AccessDenied, DatabaseUnavailable, NodeUnavailable, SettingsError, TransportUnavailable
from outbox.scheduler import QUIET_SECONDS
from outbox.store import Store
from outbox.store.events import EventQueries
from outbox.store.windows import BEGINNING
from outbox.transport.reports import ConsumerReports
from outbox.transport.stream.lost import LostEntries
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain, note
from tests.support.restore import expire_lease, records
from tests.support.restores import RESTORED, Database, actions
from tests.support.waiting import eventually

refused = {}  # the error to raise, by version


def refuse(event, session):
    if event.version in refused:
        raise refused[event.version]("not yet")
    note(event, session)


app = Consumer("ledger", topics=[TOPIC], retry=Retry(attempts=1000))
for order in Order:
    app.on(order.name, order=order, across_types=False if order is Order.LATEST else None)(refuse)
#: Takes the place of an order, whose name is the event type.
ACROSS_TYPES = SimpleNamespace(name="ACROSS_TYPES")
app.on(ACROSS_TYPES.name, order=Order.LATEST, across_types=True)(refuse)
SHARING_TYPE = SimpleNamespace(name="SHARING_TYPE")
app.on(SHARING_TYPE.name, order=Order.LATEST, across_types=True)(refuse)
BATCHED = SimpleNamespace(name="BATCHED")


@app.on_batch(BATCHED.name, order=Order.LATEST, across_types=False)
def note_batch(events, session):
    for event in events:
        note(event, session)


class Failover:
    """An outbox that can lose its newest events, and a consumer with its own database."""

    def __init__(self, stack, outbox, url):
        self._stack, self.outbox, self.own = stack, outbox, Database(url, stack)
        self.relay = outbox.relay()

    def publish(self, order, *versions, key="A", **fields):
        ids = [self.outbox.write(type=order.name, key=key, version=each, **fields)[0] for each in versions]
        drain(self.relay)
        return ids

    def back_up(self):
        self.backup = self.outbox.one("SELECT max(position), (SELECT max(seq) FROM outbox_batch) FROM outbox")

    def lose(self):
        """Revert the outbox to the backup. The next relay has yet to notice."""
        self.relay.close()
        position, seq = self.backup
        self.outbox.db.execute("DELETE FROM outbox WHERE position > %s", (position,))
        self.outbox.db.execute("DELETE FROM outbox_stream WHERE seq > %s", (seq,))
        self.outbox.db.execute("DELETE FROM outbox_batch WHERE seq > %s", (seq,))
        self.outbox.db.execute("UPDATE outbox_group SET acked = least(acked, %s)", (seq,))
        expire_lease(self.outbox)
        self.relay = self.outbox.relay()

    def fail_over(self):
        self.lose()
        drain(self.relay)

    def worker(self, **settings):
        urls = {"database_url": self.own.url, "redis_url": self.outbox.redis_url, "key_prefix": self.outbox.prefix}
        worker = Worker(app, ConsumerSettings(**urls, block_seconds=0.001, **settings))
        self._stack.callback(worker.close)
        return worker

    def run(self, worker):
        """Process every published entry."""

        def is_idle():
            worker.run_once()
            streams = [self.outbox.key(TOPIC), self.outbox.key(f"{TOPIC}:@ledger")]
            return not any(  # Redis 7.0 counts trimmed entries in a group's lag
                group["pending"] or self.outbox.redis.xrange(name, b"(" + group["last-delivered-id"], count=1)
                for name in streams
                for group in self.outbox.redis.xinfo_groups(name)
            )

        eventually(is_idle)

    def effects(self):
        return [row[0] for row in self.own.db.execute("SELECT event_id::text FROM effects ORDER BY number")]

    def letters(self):
        return self.own.db.execute("SELECT event_id::text, reason FROM dead_letters ORDER BY id").fetchall()

    def problems(self):
        report = monitoring.status(self.outbox.settings()).consumers[0]
        return [(each.level, each.code, each.what) for each in consumer_problems(report)]

    def reconcile(self):
        with self.outbox.connect() as recorded, psycopg.connect(self.own.url) as ledger:
            now = Store().events.now(recorded)
            return reconcile(app, recorded, ledger, since=now - timedelta(days=1), now=now)

    def repair(self):
        """Run the command, and return its exit code and output."""
        with tempfile.NamedTemporaryFile() as log:
            process = self.outbox.start(
                *("consumer", "reconcile", f"{__name__}:app", "--repair"),
                log=Path(log.name),
                DATABASE_URL=self.own.url,
                OUTBOX_DATABASE_URL=self.outbox.database_url,
            )
            return process.wait(), log.read().decode()


@pytest.fixture
def failover(database_url, redis_url, prefix, other_databases):
    refused.clear()
    with ExitStack() as stack:
        yield Failover(stack, stack.enter_context(RelayHarness(database_url, redis_url, prefix)), other_databases())


def begin(failover, order, **settings):
    """Apply version 1 and back up. Return the worker, and that event's ID in a list."""
    worker, first = failover.worker(**settings), failover.publish(order, 1)
    failover.run(worker)
    failover.back_up()
    return worker, first


@pytest.mark.long
@pytest.mark.parametrize(("order", "concurrency"), [*((order, 1) for order in Order), (Order.ANY, 4), (Order.KEY, 4)])
def test_unread_lost_event_is_dead_lettered(failover, order, concurrency):
    worker, first = begin(failover, order, concurrency=concurrency)
    lost = failover.publish(order, 2, 3)
    failover.fail_over()
    committed = failover.publish(order, 2)
    failover.run(worker)
    assert failover.effects() == first + committed
    assert failover.letters() == [(each, "lost") for each in lost]
    assert not failover.reconcile().extra


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES, Order.NEXT])
def test_committed_event_applies_after_an_applied_lost_one(failover, order):
    worker, first = begin(failover, order)
    lost = failover.publish(order, 2, 3)
    failover.run(worker)
    failover.fail_over()
    failover.outbox.redis.xtrim(failover.outbox.key(), 0, approximate=False)
    committed = failover.publish(order, 2, 3)
    failover.run(worker)
    letters = [(each, "lost_applied") for each in lost]
    assert failover.letters() == letters
    [repeated] = failover.publish(order, 2)  # versions are compared again
    failover.run(worker)
    assert failover.effects() == first + lost + committed
    if order is Order.NEXT:
        letters.append((repeated, "version_reused"))
    assert failover.letters() == letters


def lose_before_a_retry(failover, order, committed_versions, lost_version, *, first_type=None):
    """Revoke the lost version while the first of the others awaits a retry. Return the worker and both lists of IDs."""
    worker, committed = begin(failover, first_type or order)
    refused[committed_versions[0]] = RuntimeError
    committed += failover.publish(order, *committed_versions)
    failover.run(worker)
    failover.back_up()
    lost = failover.publish(order, lost_version)
    failover.own.db.execute("UPDATE message_failures SET next_attempt_at = now() + interval '1 day'")
    failover.run(worker)
    failover.fail_over()
    loop_clock.advance(10)
    failover.run(worker)
    assert failover.letters() == [(*lost, "lost_applied")]
    return worker, committed, lost


def retry(failover, worker):
    refused.clear()
    failover.own.db.execute("UPDATE message_failures SET next_attempt_at = now()")

    def has_retried():
        loop_clock.advance(1)
        worker.run_once()
        return not failover.own.db.execute("SELECT FROM message_failures").fetchall()

    eventually(has_retried)


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES])
def test_retry_does_not_overwrite_a_newer_version_after_a_lost_one_is_revoked(failover, order):
    worker, (first, _, third), lost = lose_before_a_retry(failover, order, [2, 3], 4)
    retry(failover, worker)
    following = failover.publish(order, 4)
    failover.run(worker)
    assert failover.effects() == [first, third, *lost, *following]


@pytest.mark.long
def test_retry_stays_stale_although_another_type_still_has_a_lower_version(failover):
    worker, (first, _, third), lost = lose_before_a_retry(failover, ACROSS_TYPES, [2, 3], 4, first_type=SHARING_TYPE)
    retry(failover, worker)
    assert failover.effects() == [first, third, *lost]


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES])
def test_older_event_that_is_published_after_the_lost_one_stays_stale(failover, order):
    worker, first = begin(failover, order)
    second = failover.outbox.event(type=order.name, key="A", version=2)
    third = failover.publish(order, 3)
    failover.run(worker)
    failover.back_up()
    lost = failover.publish(order, 4)
    failover.run(worker)
    failover.fail_over()
    failover.publish(order, 2, id=second.id)  # as when Redis has lost it unread
    failover.run(worker)
    assert failover.letters() == [(*lost, "lost_applied")]
    assert failover.effects() == first + third + lost


@pytest.mark.long
def test_retry_with_a_higher_version_than_the_lost_event_applies(failover):
    worker, (first, higher), lost = lose_before_a_retry(failover, Order.LATEST, [5], 4)
    retry(failover, worker)
    assert failover.effects() == [first, *lost, higher]


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES])
def test_reconcile_applies_a_retry_that_only_a_lost_event_had_overtaken(failover, order):
    worker, (first, second), lost = lose_before_a_retry(failover, order, [2], 3)
    retry(failover, worker)
    assert failover.effects() == [first, *lost]
    failover.repair()
    failover.run(worker)
    assert failover.effects() == [first, *lost, second]


@pytest.mark.long
@pytest.mark.parametrize(("order", "first_type"), [(Order.LATEST, None), (ACROSS_TYPES, Order.ANY)])
def test_retry_applies_if_the_repair_comes_first(failover, order, first_type):
    worker, (first, second), lost = lose_before_a_retry(failover, order, [2], 3, first_type=first_type)
    failover.repair()
    retry(failover, worker)
    assert failover.effects() == [first, *lost, second]


def lose_applied_version(failover, order, lost_type, steps):
    """Apply versions 1 and 3, lose version 4, and take the `steps` that find it. Return the worker and the IDs."""
    worker, applied = begin(failover, order)
    applied += failover.publish(order, 3)
    failover.run(worker)
    failover.back_up()
    applied += failover.publish(lost_type, 4)
    failover.run(worker)
    if "worker" not in steps:
        failover.outbox.redis.xtrim(failover.outbox.key(), 0, approximate=False)
    failover.fail_over()
    for step in steps:
        if step == "repair":
            failover.repair()
        else:
            loop_clock.advance(10)
            failover.run(worker)
    return worker, applied


@pytest.mark.long
@pytest.mark.parametrize("steps", [["worker"], ["repair"], ["worker", "repair"], ["repair", "worker"]], ids="-".join)
@pytest.mark.parametrize(("order", "lost_type"), [(Order.LATEST, Order.LATEST), (ACROSS_TYPES, SHARING_TYPE)])
def test_committed_state_that_is_sent_again_undoes_the_lost_event_once(failover, order, lost_type, steps):
    worker, applied = lose_applied_version(failover, order, lost_type, steps)
    for _ in range(2):
        applied += failover.publish(order, 3)
        failover.run(worker)
    assert failover.effects() == applied[:-1]
    assert "version_reused" not in dict(failover.letters()).values()


@pytest.mark.long
@pytest.mark.parametrize(("versions", "newest"), [([3, 3], 0), ([3, 4], 1)])
def test_batch_with_the_committed_state_applies_its_newest_event_once(failover, versions, newest):
    worker, applied = lose_applied_version(failover, BATCHED, BATCHED, ["repair"])
    sent = failover.publish(BATCHED, *versions)
    failover.run(worker)
    assert failover.effects() == [*applied, sent[newest]]


@pytest.mark.long
def test_state_that_has_replaced_the_lost_event_is_not_applied_again(failover):
    worker, applied = lose_applied_version(failover, ACROSS_TYPES, SHARING_TYPE, ["worker"])
    # A worker without across_types advances only the type's row.
    advance = "UPDATE entity_versions SET version = 5, event_version = 5 WHERE type = %s"
    failover.own.db.execute(advance, (ACROSS_TYPES.name,))
    failover.publish(ACROSS_TYPES, 5)
    failover.run(worker)
    assert failover.effects() == applied


@pytest.mark.long
def test_committed_state_that_was_sent_before_the_repair_applies_when_it_is_requeued(failover):
    worker, applied = lose_applied_version(failover, Order.LATEST, Order.LATEST, [])
    [again] = failover.publish(Order.LATEST, 3, payload={"state": "committed"})
    failover.run(worker)
    failover.repair()
    assert failover.letters() == [(again, "version_reused")]
    queries = Operations("ledger")
    list(dead_letters.requeue(failover.own.db, queries, dead_letters.choose(failover.own.db, queries, Selection())))
    retry(failover, worker)
    assert failover.effects() == [*applied, again]


@pytest.mark.long
def test_replay_of_the_committed_event_stays_stale_after_its_ledger_row_has_expired(failover):
    worker, applied = lose_applied_version(failover, Order.LATEST, Order.LATEST, ["repair"])
    failover.own.db.execute("DELETE FROM processed_messages")
    assert failover.outbox.start("outbox", "replay", "--topic", TOPIC, "--yes").wait() == 0
    failover.run(worker)
    assert failover.effects() == applied


@pytest.mark.long
def test_outdated_version_is_refused_after_the_repair(failover):
    worker, applied = lose_applied_version(failover, Order.LATEST, Order.LATEST, ["worker", "repair"])
    [outdated] = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    assert failover.effects() == applied
    assert (outdated, "version_reused") in failover.letters()


@pytest.mark.long
def test_older_retry_stays_stale_after_the_repair(failover):
    worker, (first, _, third), lost = lose_before_a_retry(failover, Order.LATEST, [2, 3], 4)
    failover.repair()
    retry(failover, worker)
    assert failover.effects() == [first, third, *lost]


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES])
def test_reconcile_applies_an_overtaken_retry_whose_type_has_no_applied_event(failover, order):
    worker, (first, second), lost = lose_before_a_retry(failover, order, [2], 3, first_type=Order.ANY)
    retry(failover, worker)
    assert failover.effects() == [first, *lost]
    failover.repair()
    failover.repair()  # as after an interruption
    failover.run(worker)
    assert failover.effects() == [first, *lost, second]


@pytest.mark.long
@pytest.mark.parametrize("redis_loses_data", [False, True])
def test_resting_worker_reports_a_lost_event_within_five_seconds(failover, redis_loses_data):
    redis, checkpoints = failover.outbox.redis, f"{failover.outbox.key()}:checkpoints:ledger"

    def run(seconds, *loops):
        for _ in range(round(seconds)):
            loop_clock.advance(1)
            for loop in loops:
                loop.run_once()

    def rest():
        redis.hset(checkpoints, "changed", 0)  # the server's clock does not advance with the worker's
        run(QUIET_SECONDS + 5, failover.relay, worker)
        committed = failover.own.db.execute("SELECT writer, seq FROM consumer_checkpoints").fetchall()
        run(3, failover.relay, worker)
        assert failover.own.db.execute("SELECT writer, seq FROM consumer_checkpoints").fetchall() == committed

    worker, _ = begin(failover, Order.LATEST)
    if redis_loses_data:
        rest()
        redis.delete(*redis.scan_iter(f"{failover.outbox.prefix}*"))
        run(11, failover.relay, worker)
        failover.back_up()
    (lost,) = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    rest()
    failover.fail_over()
    run(5, worker)
    assert failover.letters() == [(lost, "lost_applied")]
    worker.run_once()  # the clock stands still, so no regular report is due
    assert ("error", "events-lost") in [problem[:2] for problem in failover.problems()]


@pytest.mark.long
def test_busy_worker_reports_a_lost_event_at_once(failover):
    worker, _ = begin(failover, Order.LATEST)
    failover.publish(Order.LATEST, 2)
    failover.run(worker)
    failover.fail_over()
    failover.publish(Order.LATEST, 1, key="B")
    for _ in range(4):  # the clock stands still, so no regular report is due
        worker.run_once()
    assert ("error", "events-lost") in [problem[:2] for problem in failover.problems()]


@pytest.mark.long
def test_status_names_the_keys_until_the_dead_letters_are_discarded(failover):
    worker, _ = begin(failover, Order.LATEST, dead_letter_limit=1)
    failover.publish(Order.LATEST, 1, key="B, C")
    failover.run(worker)
    failover.publish(Order.LATEST, 2)
    failover.fail_over()
    for _ in range(2):  # an idle worker finds them too
        loop_clock.advance(10)
        failover.run(worker)
    cause = "1 event that the outbox's database lost in a failover or restore"
    assert failover.problems() == [
        ("error", "events-lost", f"consumer ledger has applied {cause}; keys: 'B, C'"),
        ("error", "events-lost", f"consumer ledger has dead-lettered {cause}"),
    ]
    failover.own.db.execute("DELETE FROM dead_letters")
    worker.close()
    failover.run(failover.worker())
    assert (failover.letters(), failover.problems()) == ([], [])


@pytest.mark.long
@pytest.mark.parametrize("error", [RuntimeError, Reject])
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
def test_lost_event_that_has_failed_is_dead_lettered_as_lost_and_frees_its_key(failover, order, error):
    worker, first = begin(failover, order)
    refused[2] = error
    lost = failover.publish(order, 2)
    failover.run(worker)
    failover.fail_over()
    committed = failover.publish(order, 3)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + committed, [(*lost, "lost")])
    assert failover.own.db.execute("SELECT FROM message_failures").fetchall() == []


@pytest.mark.long
@pytest.mark.parametrize("redis_loses_data", [False, True])
@pytest.mark.parametrize("was_applied", [False, True])
def test_lost_event_that_is_recorded_again_is_applied_once(failover, was_applied, redis_loses_data):
    worker, first = begin(failover, Order.NEXT)
    (lost,) = failover.publish(Order.NEXT, 2)
    if was_applied:
        failover.run(worker)
    failover.fail_over()
    loop_clock.advance(10)
    failover.run(worker)
    assert len(failover.letters()) == 1
    if redis_loses_data:
        failover.outbox.redis.delete(failover.outbox.key() + ":lost")
        worker.close()
        worker = failover.worker()
    failover.publish(Order.NEXT, 2, id=uuid.UUID(lost))
    third = failover.publish(Order.NEXT, 3)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == ([*first, lost, *third], [])


@pytest.mark.long
def test_only_a_lost_event_without_a_version_can_be_requeued(failover):
    worker, first = begin(failover, Order.NEXT)
    failover.publish(Order.NEXT, 2)
    applied = failover.publish(Order.ANY, None)
    failover.run(worker)
    failover.publish(Order.NEXT, 3)
    unversioned = failover.publish(Order.ANY, None)
    failover.fail_over()
    failover.run(worker)
    queries = Operations("ledger")
    chosen = dead_letters.choose(failover.own.db, queries, Selection())
    *_, progress = dead_letters.requeue(failover.own.db, queries, chosen)
    assert (progress.done, progress.kept) == (1, {"done": 2, "lost": 1})
    eventually(lambda: loop_clock.advance(10) or worker.run_once())
    assert failover.effects()[len(first) + 1 :] == applied + unversioned


@pytest.mark.long
def test_event_whose_batch_alone_was_lost_is_applied(failover, caplog):
    worker, first = begin(failover, Order.NEXT)
    unsealed = failover.outbox.write(type="NEXT", version=2)
    failover.back_up()
    drain(failover.relay)
    failover.fail_over()
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + unsealed, [])
    assert "events_lost" not in actions(caplog)


@pytest.mark.long
def test_replayed_event_is_not_lost(failover, caplog):
    worker, first = begin(failover, Order.ANY)
    first += failover.publish(Order.ANY, 2) + failover.publish(Order.ANY, 3)
    failover.back_up()
    lost = failover.publish(Order.ANY, 4)
    assert failover.outbox.start("outbox", "replay", "--topic", TOPIC, "--yes").wait() == 0
    failover.fail_over()
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first, [(*lost, "lost")])
    assert [each.ids for each in records(caplog, "events_lost")] == [lost]


@pytest.mark.long
def test_replay_to_the_consumer_before_the_failover_does_not_revive_a_lost_event(failover):
    worker, first = begin(failover, Order.LATEST)
    lost = failover.publish(Order.LATEST, 2)
    assert failover.outbox.start("outbox", "replay", "--topic", TOPIC, "--group", "ledger", "--yes").wait() == 0
    failover.fail_over()
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first, [(*lost, "lost")])


@pytest.mark.long
def test_second_restore_to_an_earlier_point_lists_older_events(failover):
    worker, first = begin(failover, Order.LATEST)
    earlier, lost = failover.backup, failover.publish(Order.LATEST, 2)
    failover.run(worker)
    failover.outbox.db.execute("INSERT INTO outbox_group (stream, name, acked) VALUES (%s, 'ledger', 2)", (TOPIC,))
    failover.back_up()
    failover.publish(Order.LATEST, 1, key="B")
    failover.fail_over()
    failover.backup = earlier
    failover.fail_over()
    committed = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    assert failover.effects() == first + lost + committed


@pytest.mark.long
def test_sequence_that_has_passed_a_lost_version_is_not_set_back(failover, monkeypatch):
    with monkeypatch.context() as patch:  # as a worker of an earlier release
        patch.setattr(LostEntries, "read", lambda *_: {})
        worker, _ = begin(failover, Order.NEXT)
        failover.publish(Order.NEXT, 2)
        failover.run(worker)
        failover.fail_over()
        failover.publish(Order.NEXT, 2, 3)
        failover.run(worker)
    following = failover.publish(Order.NEXT, 4)
    failover.run(worker)
    assert failover.effects()[-1:] == following


@pytest.mark.long
def test_version_is_revoked_again_after_the_consumers_database_reverts(failover, monkeypatch):
    monkeypatch.setattr("tests.support.restores.RESTORED", (*RESTORED, "entity_versions"))
    worker, first = begin(failover, Order.LATEST)
    lost = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    backup = failover.own.backup()
    failover.fail_over()
    loop_clock.advance(10)
    failover.run(worker)
    failover.own.restore(backup)
    loop_clock.advance(10)
    worker.run_once()
    committed = failover.publish(Order.LATEST, 2)

    def is_processed():
        drain(failover.relay)
        worker.run_once()
        return failover.own.db.execute("SELECT FROM processed_messages WHERE event_id = %s", committed).fetchall()

    eventually(is_processed)
    assert failover.effects() == first + lost + committed


@pytest.mark.long
@pytest.mark.parametrize("has_replay", [False, True])
def test_outbox_that_is_too_large_to_scan(failover, monkeypatch, caplog, has_replay):
    """Only the newest rows are searched, which would be wrong for replayed events."""
    search = EventQueries.existing_ids

    def without_full_scan(self, connection, ids, after):
        if after == BEGINNING:
            raise psycopg.errors.QueryCanceled
        return search(self, connection, ids, after)

    monkeypatch.setattr(EventQueries, "existing_ids", without_full_scan)
    begin(failover, Order.ANY)
    failover.publish(Order.ANY, 2)
    failover.outbox.db.execute("INSERT INTO outbox_group (stream, name, acked) VALUES (%s, 'ledger', 2)", (TOPIC,))
    failover.outbox.redis.xtrim(failover.outbox.key(), 0, approximate=False)
    failover.outbox.write(type="ANY")  # it survives, although its batch does not
    failover.back_up()
    lost = failover.publish(Order.ANY, 4)
    if has_replay:
        assert failover.outbox.start("outbox", "replay", "--topic", TOPIC, "--yes").wait() == 0
    failover.fail_over()
    assert [each.ids for each in records(caplog, "events_lost")] == [[] if has_replay else lost]
    assert failover.outbox.redis.xlen(failover.outbox.key() + ":lost") == (0 if has_replay else 1)


@pytest.mark.long
def test_backfill_from_a_lost_position_begins_at_the_failover(failover):
    worker, _ = begin(failover, Order.ANY)
    failover.publish(Order.ANY, 2)
    failover.back_up()
    failover.publish(Order.ANY, 3)
    failover.run(worker)
    lost = failover.outbox.one("SELECT '3/3:' || left(token::text, 8) FROM outbox_batch WHERE seq = 3")
    failover.fail_over()
    later = failover.publish(Order.ANY, 3) + failover.publish(Order.ANY, 4)
    failover.run(worker)
    failover.outbox.db.execute("DELETE FROM outbox_batch WHERE seq = 1")  # retention
    Gaps("ledger").open(failover.own.db, TOPIC, lost, "restored")

    def is_backfilled():
        loop_clock.advance(10)
        worker.run_once()
        drain(failover.relay)
        return ("pending",) not in failover.own.db.execute("SELECT state FROM consumer_gaps").fetchall()

    eventually(is_backfilled)
    republished = failover.outbox.redis.xinfo_stream(failover.outbox.key(f"{TOPIC}:@ledger"))["entries-added"]
    assert (failover.own.gaps(), republished) == ([], len(later))


@pytest.mark.long
def test_new_consumer_has_no_dead_letters_for_entries_it_never_receives(failover):
    failover.publish(Order.ANY, 1)
    failover.back_up()
    failover.publish(Order.ANY, 2)
    failover.fail_over()
    committed = failover.publish(Order.ANY, 2)
    failover.outbox.redis.xtrim(failover.outbox.key(), 1, approximate=False)
    worker = failover.worker()
    worker.run_once()
    failover.own.db.execute("DELETE FROM consumer_gaps")  # an operator accepts that it skips the trimmed events
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (committed, [])


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "step", "error"),
    [
        (LostEntries, "read", TransportUnavailable("timed out", "TIMEOUT")),
        (LostEntries, "first_receipt", TransportUnavailable("timed out", "TIMEOUT")),
        (LostEvents, "unrecorded", psycopg.OperationalError("closed")),
        (LostEvents, "revoke_version", psycopg.OperationalError("closed")),
    ],
)
def test_worker_repeats_an_interrupted_step(failover, monkeypatch, owner, step, error):
    worker, first = begin(failover, Order.NEXT, takeover_seconds=600)
    lost = failover.publish(Order.NEXT, 2)
    failover.run(worker)
    failover.fail_over()
    committed = failover.publish(Order.NEXT, 2)
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, failing_after(getattr(owner, step), error))
        with pytest.raises((TransportUnavailable, DatabaseUnavailable)):
            failover.run(worker)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + lost + committed, [(*lost, "lost_applied")])


def failing_after(function, error):
    def call(*arguments):
        function(*arguments)
        raise error

    return call


@pytest.mark.long
def test_relay_publishes_nothing_until_the_list_is_stored(failover, monkeypatch):
    worker, first = begin(failover, Order.NEXT)
    lost = failover.publish(Order.NEXT, 2)
    failover.lose()
    committed = failover.outbox.write(type="NEXT", version=2)
    with monkeypatch.context() as patch:
        patch.setattr(LostEntries, "add", failing_after(LostEntries.add, TransportUnavailable("no reply", "TIMEOUT")))
        with pytest.raises(TransportUnavailable):
            drain(failover.relay)
    assert failover.outbox.ids() == first + lost
    drain(failover.outbox.relay())
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + committed, [(*lost, "lost")])


@pytest.mark.long
@pytest.mark.parametrize("has_other_topic", [False, True])
@pytest.mark.parametrize(("owner", "method"), [(ConsumerReports, "read"), (LostEntries, "add")])
def test_first_events_of_a_topic_are_reported_without_a_later_one(
    failover, monkeypatch, has_other_topic, owner, method
):
    if has_other_topic:
        failover.publish(Order.ANY, 1, topic="other")
    failover.backup = failover.outbox.one("SELECT coalesce(max(position), 0), count(*) FROM outbox")
    worker = failover.worker()
    lost = failover.publish(Order.ANY, 1, 2)
    failover.run(worker)
    failover.lose()
    failover.outbox.db.execute("DELETE FROM outbox_group")
    Store().epochs.open(failover.outbox.db, 2)  # as on a promoted standby
    with monkeypatch.context() as patch:
        patch.setattr(owner, method, mock.Mock(side_effect=NodeUnavailable("timed out", "TIMEOUT")))
        drain(failover.relay)

    def is_reported():
        failover.relay.run_once()
        worker.run_once()
        return failover.letters()

    eventually(is_reported, timeout_seconds=20)
    assert failover.letters() == [(each, "lost_applied") for each in lost]


@pytest.mark.long
@pytest.mark.parametrize("step", ["candidates", "add"])
def test_relay_repeats_a_search_that_an_unavailable_node_has_interrupted(failover, step):
    worker, first = begin(failover, Order.LATEST)
    lost = failover.publish(Order.LATEST, 2)
    failover.lose()
    unavailable = NodeUnavailable("timed out", "TIMEOUT")
    with mock.patch.object(LostEntries, step, side_effect=unavailable):
        drain(failover.relay)
    loop_clock.advance(10)  # until the next check of the markers
    committed = failover.publish(Order.LATEST, 2)
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + committed, [(*lost, "lost")])


@pytest.mark.long
def test_worker_continues_if_redis_denies_the_list(failover, monkeypatch, caplog):
    denied = AccessDenied("no permissions", "NOPERM")
    monkeypatch.setattr(LostEntries, "read", lambda _, cursors, _deliveries: dict.fromkeys(cursors, denied))
    _, first = begin(failover, Order.ANY)
    assert (failover.effects(), actions(caplog) & {"lost_events_denied"}) == (first, {"lost_events_denied"})


@pytest.mark.long
def test_list_spans_pages_and_expires_with_the_ledger(failover, monkeypatch):
    monkeypatch.setattr("outbox.transport.stream.lost._PAGE", 2)
    monkeypatch.setattr("outbox.transport.stream.lookup._PAGE", 2)
    worker, first = begin(failover, Order.NEXT)
    lost = failover.publish(Order.NEXT, *range(2, 7))
    failover.run(worker)
    key = failover.outbox.key() + ":lost"
    failover.outbox.redis.xadd(key, {"id": "long ago"}, id="1-1")
    failover.fail_over()
    committed = failover.publish(Order.NEXT, 2)
    loop_clock.advance(100)
    failover.run(worker)
    assert failover.effects() == first + lost + committed
    assert failover.outbox.redis.xlen(key) == len(failover.letters()) == 5


def lose_trimmed_versions(failover, order):
    """Restore a backup whose lost events are no longer in Redis."""
    worker, applied = begin(failover, order)
    applied += failover.publish(order, 2, 3, 4)
    failover.run(worker)
    failover.outbox.redis.xtrim(failover.outbox.key(), 0, approximate=False)
    failover.fail_over()
    return worker, applied


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.LATEST, ACROSS_TYPES, Order.NEXT])
def test_reconcile_repairs_versions_whose_events_redis_no_longer_has(failover, order):
    worker, applied = lose_trimmed_versions(failover, order)
    suppressed = failover.publish(order, 2, payload={"n": 2})
    failover.run(worker)
    assert failover.effects() == applied
    assert failover.letters() == [(suppressed[0], "version_reused")]
    code, output = failover.repair()
    assert code == 3
    assert f"committed ones:\n  {TOPIC} A\n" in output
    failover.run(worker)
    following = failover.publish(order, 3)
    failover.run(worker)
    assert failover.effects() == applied + suppressed + following
    assert failover.reconcile().lost_versions == []
    assert failover.letters() == []


@pytest.mark.long
def test_sequence_without_retained_events_is_repaired_once_it_has_one(failover):
    worker, _ = lose_trimmed_versions(failover, Order.NEXT)
    failover.outbox.db.execute("UPDATE outbox SET key = 'other'")
    (found,) = failover.reconcile().lost_versions
    assert (found.stored, found.correct) == (4, 4)
    failover.publish(Order.NEXT, 2)
    failover.run(worker)
    (found,) = failover.reconcile().lost_versions
    assert (found.stored, found.correct) == (4, 1)
    failover.publish(Order.NEXT, 5)
    failover.run(worker)
    assert not repair_lost_version(LostEvents("ledger"), failover.own.db, found), "the key has changed meanwhile"


@pytest.mark.long
def test_versions_from_another_outbox_are_not_lost(failover):
    worker, _ = begin(failover, Order.LATEST)
    failover.publish(Order.LATEST, 2, topic="other")
    failover.publish(Order.LATEST, 2)
    failover.run(worker)
    failover.outbox.db.execute("DELETE FROM outbox WHERE topic = %s", (TOPIC,))
    failover.outbox.db.execute("DELETE FROM outbox_stream WHERE stream = %s", (TOPIC,))
    failover.outbox.db.execute("UPDATE outbox SET created_at = now() - interval '1 hour'")
    with pytest.raises(SettingsError, match="nothing was compared"):
        failover.reconcile()


@pytest.mark.long
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("is_due_at_once", [False, True])
def test_delayed_event_whose_release_was_lost_takes_effect_once(failover, is_applied, is_due_at_once):
    worker, first = begin(failover, Order.NEXT)
    db = failover.outbox.db

    def release():
        db.execute("UPDATE outbox_delayed SET due_at = now()")
        loop_clock.advance(1)
        drain(failover.relay)

    delayed = failover.publish(Order.ANY, None, run_at=timedelta(days=1))
    failover.back_up()
    db.execute("CREATE TEMPORARY TABLE backup AS TABLE outbox_delayed")
    release()
    if is_applied:
        failover.run(worker)
    failover.lose()
    db.execute("INSERT INTO outbox_delayed TABLE backup")
    if not is_due_at_once:  # the search for lost events comes first
        drain(failover.relay)
        failover.run(worker)
    release()
    failover.run(worker)
    assert (failover.effects(), failover.letters()) == (first + delayed, [])
