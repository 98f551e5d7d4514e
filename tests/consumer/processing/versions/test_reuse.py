"""Versions that are used again, and the healthy histories that resemble them."""

import itertools
import uuid
from datetime import UTC, datetime

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.ledger.operator.inspection import reuse_summaries
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.read.ledger import stored_consumers
from outbox.metrics import Metrics
from tests.consumer.processing.versions.catalog import NEXT, PER_TYPE, SHARED, change, republished
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import TOPIC, drain

every_rule = pytest.mark.parametrize("options", [SHARED, PER_TYPE, NEXT], ids=["shared", "per_type", "next"])


def life(*versions, **options):
    return [change(version, **options) for version in versions]


def reported(catalog):
    dead = catalog.database.all("SELECT key FROM dead_letters WHERE reason = 'version_reused'")
    return {*dead, *catalog.reported_keys}


@pytest.mark.core
@every_rule
def test_recreated_key_is_reported_in_any_order_of_delivery(catalog, options):
    catalog.deploy(options)
    for number, order in enumerate(itertools.permutations(range(3))):
        key = str(number)
        history = life(1, 2, 1, key=key)
        catalog.deliver(*[history[position] for position in order])
        catalog.run_due()
        assert key in reported(catalog), order
        catalog.sql("DELETE FROM entity_versions")


@pytest.mark.long
@every_rule
@pytest.mark.parametrize("clock_errors", [(0, 0, 0), (2, 0, -2)], ids=["one_clock", "skewed_clocks"])
def test_increasing_versions_are_not_reported_in_any_order_of_delivery(catalog, options, clock_errors):
    catalog.deploy(options)
    for order in itertools.permutations(range(3)):
        history = [change(n, key=str(order), clock_error=error) for n, error in enumerate(clock_errors, 1)]
        catalog.deliver(*[history[position] for position in order])
        catalog.run_due()
        assert catalog.applied[-1] == 3
    assert reported(catalog) == set()


@every_rule
def test_time_of_occurrence_does_not_make_a_late_event_a_reuse(catalog, options):
    catalog.deploy(options)
    first = change(1, time="2030-01-01T00:00:00Z")
    catalog.deliver(change(2, time="2020-01-01T00:00:00Z"), first)
    assert reported(catalog) == set()


@every_rule
def test_reuse_is_reported_without_uuid7_ids(catalog, options):
    catalog.deploy(options)
    for version in (1, 2, 1):
        catalog.deliver(change(version, id=uuid.uuid4(), time=datetime.now(UTC).isoformat()))
    assert reported(catalog) == {"lamp"}


@every_rule
def test_replay_of_a_purged_event_is_stale(catalog, options):
    catalog.deploy(options)
    old = change(1, clock_error=-30 * 86_400)
    catalog.deliver(old, change(2))
    catalog.sql("DELETE FROM processed_messages WHERE event_id = %s", [old.event().id])
    assert catalog.deliver(republished(old)) == ["stale"]
    assert reported(catalog) == set()


@every_rule
def test_version_without_a_known_event_still_shows_a_reuse(catalog, options):
    catalog.deploy(options)
    first, late = life(1, 2, clock_error=-1)
    catalog.deliver(first)
    catalog.sql("UPDATE entity_versions SET version = 3, updated_at = now()")  # as earlier releases do
    assert catalog.deliver(late) == ["stale"]
    assert reported(catalog) == set()
    catalog.deliver(change(1, clock_error=1))
    assert reported(catalog) == {"lamp"}


def test_reuse_within_one_batch_is_reported(catalog):
    catalog.deploy(SHARED, batch=True)
    catalog.processor.process(life(1, 2, 1) + life(1, 2, key="healthy"))
    assert reported(catalog) == {"lamp"}


@pytest.mark.long
def test_latest_logs_counts_and_shows_an_overwritten_event_until_a_later_event_is_applied(catalog, start, caplog):
    def problems():
        status = stored_consumers(catalog.database.connection, "public")["ledger"]
        return [(each.level, each.code, "'lamp'" in each.what) for each in consumer_problems(status)]

    catalog.deploy(SHARED)
    transport = MemoryTransport()
    metrics = Metrics()
    history = enumerate((1, 3, 4, 2), -4)
    first, second, late, recreated = [change(version, clock_error=10 * age) for age, version in history]
    for each in (first, recreated, second):
        transport.add(TOPIC, each.fields)
    assert drain(start(catalog.consumer, transport, observer=metrics), transport, deliveries=3)["applied"] == 3
    [record] = [record for record in caplog.records if getattr(record, "action", "") == "version_reused"]
    assert record.event_id == str(second.event().id)
    assert str(recreated.event().id) in record.getMessage()
    assert b'outbox_consumer_reused_versions_total{consumer="ledger"} 1.0' in metrics.render()[0]
    catalog.deliver(late)
    assert problems() == [("error", "version-reused", True)]
    catalog.deliver(change(5, clock_error=1))
    assert problems() == []


def test_reuse_in_the_schema_of_the_last_release_is_not_known_to_be_outdated(catalog):
    catalog.deploy(SHARED)
    catalog.deliver(*reversed(life(2, 1)))
    connection = catalog.database.connection
    with connection.transaction(force_rollback=True):
        connection.execute("ALTER TABLE entity_versions DROP COLUMN reused_version")
        [summary] = reuse_summaries(connection, "public")["ledger"]
    assert (summary.keys, summary.is_outdated) == (["lamp"], False)


def test_status_reads_tables_that_are_not_migrated_yet(database):
    with database.connection.transaction(force_rollback=True):
        database.connection.execute("ALTER TABLE entity_versions DROP COLUMN reused_at")
        assert reuse_summaries(database.connection, "public") is None


def test_next_dead_letters_a_reuse_without_blocking_the_key_or_pausing(catalog):
    catalog.deploy(NEXT)
    assert catalog.deliver(*life(1, 2, 2, 3)) == ["applied", "applied", "dead", "applied"]
    assert catalog.database.dead == ["version_reused"]
    assert Ledger("ledger").dead_letters.count_recent(catalog.database.connection, 3600, 10) == {}


def test_next_dead_letters_a_used_version_that_was_recorded_first(catalog):
    catalog.deploy(NEXT)
    from_other_outbox = change(1)
    catalog.deliver(*life(1, 2))
    assert catalog.deliver(from_other_outbox) == ["dead"]


@pytest.mark.long
def test_parked_events_with_one_version_are_both_woken(catalog):
    catalog.deploy(NEXT)
    first, *others = life(1, 2, 2)
    catalog.deliver(*others, first)
    assert catalog.run_due() == ["applied", "dead"]


@pytest.mark.long
def test_only_a_restart_applies_the_events_of_a_recreated_key(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(*life(1, 2, 3, 1, 2))
    assert catalog.requeue(restart_sequence=True, dry_run=True).done == 2
    catalog.requeue()
    assert catalog.run_due() == ["dead", "dead"]
    catalog.requeue(restart_sequence=True)
    catalog.deliver(change(3))
    catalog.run_due()
    assert catalog.applied == [1, 2, 3, 1, 2, 3]
    assert catalog.database.dead == []


@pytest.mark.long
def test_restart_does_not_overwrite_a_later_event(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(*life(1, 2, 1, 2, 3))
    catalog.sql("DELETE FROM processed_messages")
    assert catalog.requeue(restart_sequence=True).kept == {"done": 2}
    assert catalog.database.processed == {}
    assert catalog.deliver(change(4)) == ["applied"]


@pytest.mark.long
def test_restart_waits_for_the_rest_of_the_earlier_sequence(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(change(1))
    catalog.fail_once(change(2, "deleted"))
    catalog.deliver(change(1))
    assert catalog.requeue(restart_sequence=True).kept == {"blocked": 1}
    catalog.run_due()
    catalog.requeue(restart_sequence=True)
    catalog.run_due()
    assert catalog.applied == [1, 2, 1]


def test_restart_skips_a_key_whose_handler_is_running(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(*life(1, 1))
    with psycopg.connect(catalog.database.url) as worker:
        worker.execute("SELECT FROM entity_versions FOR UPDATE")
        assert catalog.requeue(restart_sequence=True).kept == {"busy": 1}


@pytest.mark.long
def test_restart_waits_for_a_dead_letter_of_the_earlier_sequence(catalog):
    catalog.deploy(NEXT, types=["updated"])
    catalog.deliver(change(1), change(2, "deleted"), change(1))
    catalog.time_out(2)
    catalog.run_due()
    catalog.deploy(NEXT)
    for _ in range(2):
        catalog.requeue(restart_sequence=True)
        catalog.run_due()
    assert catalog.applied == [1, 2, 1]


@pytest.mark.long
def test_restart_does_not_wait_for_a_failing_event_of_the_new_sequence(catalog):
    catalog.deploy(NEXT)
    catalog.deliver(*life(1, 2, 1, 2))
    catalog.fail_once(change(3))
    catalog.requeue(restart_sequence=True)
    catalog.run_due()
    assert catalog.applied == [1, 2, 1, 2, 3]


@pytest.mark.long
def test_key_that_was_recreated_twice_is_restarted_one_lifetime_at_a_time(catalog):
    catalog.deploy(NEXT)
    history = [1, 2, 3, 1, 2, 1, 2, 3]
    catalog.deliver(*life(*history))
    for _ in range(2):
        catalog.requeue(restart_sequence=True)
        catalog.run_due()
    assert catalog.applied == history


def test_later_event_in_the_same_backlog_ends_the_report(catalog):
    catalog.deploy(SHARED)
    catalog.deliver(*reversed(life(1, 0, clock_error=-60)), change(2, clock_error=-50))
    assert catalog.reported_keys == []


def test_reuse_is_reported_if_redis_loses_the_earlier_events_during_its_retry(catalog):
    catalog.deploy(SHARED)
    *earlier, recreated = life(1, 2, 1)
    catalog.fail_once(recreated)
    catalog.deliver(*map(republished, earlier))
    assert catalog.run_due() == ["stale"]
    assert catalog.reported_keys == ["lamp"]


def test_stream_orders_events_that_have_one_time_and_random_ids(catalog):
    catalog.deploy(SHARED)
    now = datetime.now(UTC).isoformat()
    late, newer, recreated = [change(version, id=uuid.uuid4(), time=now) for version in (1, 2, 1)]
    assert catalog.deliver(newer, late, recreated) == ["applied", "stale", "dead"]
    assert catalog.reported_keys == []
