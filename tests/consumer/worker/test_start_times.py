"""``start="latest"`` skips what was published before the first start, whatever other consumers and Redis do."""

import time
import uuid

import psycopg
import pytest

from consumer import Consumer, Order
from consumer.ledger import Ledger
from outbox import Event, record
from outbox.errors import NodeUnavailable, TransportUnavailable
from outbox.operations.admin import drop_group
from outbox.operations.replay import Selection, replay
from outbox.relay.recovery import backfill_range
from outbox.relay.recovery.backfill_range import BackfillRange
from outbox.store import Store
from outbox.transport.redis.checkpoints import CheckpointStore
from outbox.transport.stream.times import PublicationTimes
from tests.support.membership import Services
from tests.support.membership import services as services
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.restores import RESTORED, actions, check

pytestmark = pytest.mark.long


def mailer(start="latest", order=Order.ANY):
    consumer = Consumer("ledger", topics=[TOPIC], start=start)
    consumer.on("credited", order=order)(note)
    return consumer


def publish_old(services: Services, **fields):
    """Publish events that the group of a stopped consumer keeps in Redis, in several batches."""
    services.outbox.redis.xgroup_create(services.outbox.key(), "other", "0", mkstream=True)
    old = []
    for _ in range(3):
        old += services.outbox.write(3, **fields)
        old += services.outbox.write(1, id=uuid.uuid4(), **fields)
        drain(services.relay)
    time.sleep(2)  # a delayed request of the relay makes an event appear that much newer
    return old


@pytest.mark.parametrize(("order", "concurrency"), [(Order.KEY, 1), (Order.ANY, 4)])
def test_start_survives_restarts_flushes_and_a_restore(services, order, concurrency, caplog):
    publish_old(services, key="k")
    worker = services.start(mailer(order=order), concurrency=concurrency)
    backup = services.database.backup()
    new = services.outbox.write(2, key="k")
    assert services.settle() == sorted(new)
    assert not actions(caplog)
    for fault in (lambda: None, services.flush, lambda: services.database.restore(backup), services.flush):
        services.stop(worker)
        new += services.outbox.write(2, key="k")
        drain(services.relay)
        fault()
        worker = services.start(mailer(order=order), concurrency=concurrency)
        assert services.settle() == sorted(new)
    assert services.conditions() == []


def test_flush_under_a_running_worker_delivers_nothing_old_and_reports_no_restore(services, caplog):
    publish_old(services)
    worker = services.start(mailer())
    assert services.settle() == []
    services.flush()
    new = services.outbox.write(2)
    services.settle()
    check(worker)
    assert services.settle() == sorted(new)
    assert "gap_backfilling" not in actions(caplog)


def test_first_start_before_the_relay_has_repaired_redis(services):
    publish_old(services)
    services.flush()
    services.start(mailer())
    new = services.outbox.write(2)
    assert services.settle() == sorted(new)


def test_old_events_that_wait_behind_a_pause_are_skipped(services):
    services.restart_relay(max_stream_length=2, batch_rows=2)
    old = publish_old(services)
    assert services.outbox.length() < len(old)
    services.start(mailer())
    new = services.outbox.write(2)
    services.start_other()
    assert services.settle() == sorted(new)


def test_event_recorded_before_the_start_and_committed_after_it_is_applied(services):
    with services.outbox.connect() as producer:
        new = services.outbox.write(1, producer)
        publish_old(services)
        services.start(mailer())
    drain(services.relay)
    services.flush()
    assert services.settle() == new


def test_trimmed_history_is_not_reported_as_skipped(services, caplog):
    services.start_other()
    services.outbox.write(5)
    services.settle()
    time.sleep(2)
    services.start(mailer())
    services.run_until(lambda: not services.database.gaps())
    assert not actions(caplog)


def test_start_is_when_the_worker_was_created_not_when_it_reached_the_servers(services):
    worker = services.scene.worker(consumer=mailer())
    new = services.outbox.write(2)
    drain(services.relay)
    services.workers.append(worker)
    worker.run_once()
    assert services.settle() == sorted(new)


def test_option_does_not_skip_the_backlog_of_an_existing_consumer(services):
    services.stop(services.start(mailer(None)))
    backlog = publish_old(services)
    services.start(mailer())
    assert services.settle() == sorted(backlog)


@pytest.mark.parametrize("start", [None, "earliest"])
def test_start_outlasts_a_change_of_the_option(services, start):
    """A consumer may need ``earliest`` for another topic that it adds."""
    publish_old(services)
    worker = services.start(mailer())
    assert services.settle() == []
    services.stop(worker)
    services.flush()
    services.start(mailer(start))
    new = services.outbox.write()
    assert services.settle() == new


def test_replay_that_names_the_consumer_delivers_old_events(services):
    old = publish_old(services)
    services.start(mailer())
    assert services.settle() == []
    outbox = services.outbox
    list(replay(Store(), outbox.db, outbox.transport(), outbox.settings(), Selection(topic=TOPIC), consumer="ledger"))
    services.run_until(lambda: services.database.effects() == sorted(old))


@pytest.mark.parametrize("circumstance", ["", "flush", "deleted batches", "busy relay"])
def test_replay_to_all_consumers_delivers_only_what_follows_the_start(services, monkeypatch, circumstance):
    outbox = services.outbox
    with outbox.connect() as producer:
        new = outbox.write(1, producer)  # recorded before the start, and committed after it
        publish_old(services)
        services.start(mailer())
    new += outbox.write(2)
    assert services.settle() == sorted(new)
    services.database.db.execute("TRUNCATE effects, processed_messages")
    transport = outbox.transport()
    publish = transport.publish

    def publish_around_the_relay(parts):
        replies = publish(parts[:1])
        new.extend(outbox.write(1))
        drain(services.relay)
        return replies + publish(parts[1:])

    if circumstance == "flush":
        services.flush()
    elif circumstance == "deleted batches":
        outbox.db.execute("DELETE FROM outbox_stream WHERE seq < 3; DELETE FROM outbox_batch WHERE seq < 3")
    elif circumstance == "busy relay":
        monkeypatch.setattr(transport, "publish", publish_around_the_relay)
    selection = Selection(up_to_position=outbox.one("SELECT max(position) FROM outbox"))
    *_, last = replay(Store(), outbox.db, transport, outbox.settings(), selection)
    assert last.events == 15
    services.run_until(lambda: set(services.database.effects()) >= set(new))
    assert services.settle() == sorted(new)


def test_replay_of_old_events_is_not_an_old_backlog(services):
    outbox = services.outbox
    outbox.write(2)
    drain(services.relay)
    outbox.redis.xgroup_create(outbox.key(), "reports", "$")
    outbox.db.execute("UPDATE outbox_batch SET sealed_at = sealed_at - interval '1 day'")
    list(replay(Store(), outbox.db, outbox.transport(), outbox.settings(), Selection()))
    [group] = outbox.transport().backlogs({TOPIC: ["reports"]})[TOPIC].groups
    assert group.seconds < 3600


@pytest.mark.parametrize("fault", ["lost reply", "flush"])
def test_old_event_does_not_run_if_its_lookup_fails(services, monkeypatch, fault):
    publish_old(services)
    services.flush()
    worker = services.start(mailer())
    services.run_relay_until(services.outbox.length)
    lookup = PublicationTimes.of

    def fail(*arguments):
        if fault == "lost reply":
            raise TransportUnavailable("Redis: timeout", "TimeoutError")
        services.flush()
        return lookup(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(PublicationTimes, "of", fail)
        if fault == "lost reply":
            with pytest.raises(TransportUnavailable):
                worker.run_once()
        else:
            worker.run_once()
            assert not services.outbox.length()
    new = services.outbox.write(1)
    assert services.settle() == new


def test_established_consumer_looks_nothing_up(services, monkeypatch):
    services.stop(services.start(mailer()))
    services.database.db.execute("UPDATE consumer_retention SET start_time = start_time - interval '2 minutes'")
    monkeypatch.delattr(PublicationTimes, "of")
    services.start(mailer())
    new = services.outbox.write(2)
    assert services.settle() == sorted(new)


def test_record_of_late_entries_is_trimmed_with_them(services):
    publish_old(services)
    services.flush()
    late = f"{services.outbox.key()}:late"
    services.run_relay_until(lambda: services.outbox.redis.xlen(late))
    services.start_other()
    services.settle()
    assert services.outbox.redis.xlen(late) == 0


@pytest.mark.parametrize("start", ["latest", "earliest"])
def test_outbox_run_applies_the_events_that_the_test_has_recorded(outbox_database_url, outbox_run, start):
    consumer = Consumer("mailer", topics=[TOPIC], start=start)
    consumer.on("credited", order=Order.ANY)(lambda event, session: None)
    with psycopg.connect(outbox_database_url) as connection:
        record(connection, Event(topic=TOPIC, type="credited", payload={}))
    assert outbox_run(consumer) == {"applied": 1}
    assert consumer.start == start


def test_events_trimmed_while_the_worker_starts_are_applied(services):
    publish_old(services)
    services.start_other()
    worker = services.scene.worker(consumer=mailer())
    new = services.outbox.write(2)
    services.settle()
    services.workers.append(worker)
    worker.run_once()
    services.run_until(lambda: not services.database.gaps() or "skipped" in services.conditions())
    assert services.settle() == sorted(new)


def test_relay_that_cannot_apply_the_start_is_asked_for_no_backfill(services, monkeypatch):
    monkeypatch.setattr(BackfillRange, "_skip_before_start", lambda _: None)
    services.start_other()
    services.outbox.write(5)
    services.settle()
    services.start(mailer())
    services.run_until(services.conditions)
    assert services.settle() == []


@pytest.mark.parametrize("is_restored", [False, True])
def test_backfill_applies_the_start_after_the_clock_of_redis_was_set_back(services, monkeypatch, caplog, is_restored):
    skip_before_start = BackfillRange._skip_before_start

    def with_an_earlier_clock(self):
        with monkeypatch.context() as patch:
            patch.setattr(self._context.transport.publication_times, "now", lambda streams: 0)
            skip_before_start(self)

    monkeypatch.setattr(BackfillRange, "_skip_before_start", with_an_earlier_clock)
    monkeypatch.setattr(backfill_range, "_CLOCK_SKEW_SECONDS", 0.5)
    services.start_other()
    services.outbox.write(5)
    services.settle()
    time.sleep(2)
    services.start(mailer())
    new = services.outbox.write(2)
    services.settle()
    if is_restored:
        services.database.db.execute("TRUNCATE effects, processed_messages")
        Ledger("ledger").gaps.open(services.database.db, TOPIC, None, "restored")
        check(services.workers[-1])
    services.run_until(lambda: not services.database.gaps() or "skipped" in services.conditions())
    assert services.settle() == sorted(new)
    assert actions(caplog) <= {"gap_backfilling"}


def test_start_in_the_future_is_named_and_skips_nothing_silently(services, monkeypatch, caplog):
    convert = BackfillRange._start_by_database_clock
    monkeypatch.setattr(BackfillRange, "_start_by_database_clock", lambda self, ms: convert(self, ms + 3_600_000))
    services.start_other()
    services.outbox.write(5)
    services.settle()
    services.start(mailer())
    services.run_until(services.conditions)
    assert "is in the future" in caplog.text
    assert services.settle() == []


def test_start_survives_the_loss_of_the_database(services):
    publish_old(services)
    worker = services.start(mailer())
    new = services.outbox.write(2)
    services.settle()
    services.stop(worker)
    new += services.outbox.write(2)
    drain(services.relay)
    services.database = services.scene.database()
    services.start(mailer(), services.database)
    assert services.settle() == sorted(new)


@pytest.mark.parametrize(("before", "after"), [("latest", "earliest"), ("earliest", "latest")])
def test_new_database_follows_a_changed_option(services, before, after):
    old = publish_old(services)
    worker = services.start(mailer(before))
    services.settle()
    services.stop(worker)
    services.database = services.scene.database()
    services.start(mailer(after), services.database)
    new = services.outbox.write(1)
    assert services.settle() == sorted(old + new if after == "earliest" else new)


@pytest.fixture
def early_backup(services, monkeypatch):
    """A backup that predates the consumer's first start."""
    monkeypatch.setattr("tests.support.restores.RESTORED", (*RESTORED, "consumer_retention"))
    return services.database.backup()


@pytest.mark.parametrize(("count", "is_flushed"), [(1, False), (2, False), (1, True)])
def test_start_survives_a_restore_under_running_workers(services, early_backup, count, is_flushed):
    publish_old(services)
    workers = [services.start(mailer()) for _ in range(count)]
    new = services.outbox.write(2)
    assert services.settle() == sorted(new)
    services.database.restore(early_backup)
    if is_flushed:
        services.flush()
    new += services.outbox.write(1)
    assert services.settle() == sorted(new)
    for worker in workers:
        check(worker)
    assert services.settle() == sorted(new)


@pytest.mark.parametrize("first", ["database", "Redis"])
def test_running_worker_replaces_a_lost_start_before_the_other_server_loses_it(services, early_backup, first):
    publish_old(services)
    worker = services.start(mailer())
    new = services.outbox.write(2)
    services.settle()
    faults = [lambda: services.database.restore(early_backup), services.flush]
    if first == "Redis":
        faults.reverse()
    faults[0]()
    worker._periodic._verification.trigger()
    services.settle()
    services.stop(worker)
    faults[1]()
    services.start(mailer())
    assert services.settle() == sorted(new)


def test_restore_gives_no_start_to_a_running_consumer_that_got_the_option_later(services, early_backup):
    services.stop(services.start(mailer(None)))
    ids = publish_old(services)
    worker = services.start(mailer())
    assert services.settle() == sorted(ids)
    services.database.restore(early_backup)
    services.flush()
    check(worker)
    assert services.settle() == sorted(ids)


def test_start_is_not_chosen_while_its_copy_is_unreadable(services, early_backup, monkeypatch):
    services.stop(services.start(mailer()))
    services.database.restore(early_backup)
    with monkeypatch.context() as patch:
        error = NodeUnavailable("Redis: timeout", "TimeoutError")
        patch.setattr(CheckpointStore, "read", lambda _, group, streams: dict.fromkeys(streams, error))
        with pytest.raises(NodeUnavailable):
            services.start(mailer())
    assert Ledger("ledger").retention.start_times(services.database.db) == {}


@pytest.mark.parametrize("is_flushed", [False, True])
def test_forgotten_consumer_receives_what_it_missed(services, is_flushed):
    publish_old(services)
    services.start_other()
    worker = services.start(mailer())
    services.settle()
    check(worker)
    services.stop(worker)
    drop_group(services.outbox.settings(), "ledger")
    assert Ledger("ledger").retention.deregister(services.database.db, 0) == (1, None)
    missed = services.outbox.write(3)
    services.settle()
    if is_flushed:
        services.flush()
    services.start(mailer())
    assert services.settle() == sorted(missed)
