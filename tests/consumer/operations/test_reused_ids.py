"""Different events with one ID, of which a consumer processes only one."""

import json
import uuid
from datetime import UTC, datetime

import pytest
from typer.testing import CliRunner

from consumer import Consumer
from consumer.cli.application import app
from outbox import Event, record
from outbox.transport import replay_stream
from tests.support.relay_harness import TOPIC, RelayHarness, drain, note

pytestmark = pytest.mark.long

DIFFERENCES = [{"topic": "billing"}, {"type": "paid"}, {"key": "b"}, {"key": None}, {"version": 2}, {"payload": 2}]


@pytest.fixture
def harness(database_url, redis_url, prefix):
    with RelayHarness(database_url, redis_url, prefix) as created:
        yield created


@pytest.fixture
def shop():
    consumer = Consumer("ledger", topics=[TOPIC, "billing"])
    consumer.on("placed")(note)
    consumer.on("paid")(note)
    consumer.ignore("viewed")
    return consumer


@pytest.fixture
def reconcile(harness, monkeypatch):
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)
    monkeypatch.setattr("consumer.operations.reconcile._UNAPPLIED_BATCH", 1)
    environment = {
        "DATABASE_URL": harness.database_url,
        "REDIS_URL": harness.redis_url,
        "OUTBOX_KEY_PREFIX": harness.prefix,
    }

    def run(consumer, *options, exit_code):
        monkeypatch.setattr("consumer.cli.recovery.load_or_report", lambda _: consumer)
        result = CliRunner().invoke(app, ["reconcile", "app:app", *options], env=environment)
        assert result.exit_code == exit_code, (result.output, result.exception)
        return json.loads(result.stdout) if "--json" in options else result.output

    return run


def write(harness, event_id, **changes):
    fields = {"topic": TOPIC, "type": "placed", "key": "a", "payload": 1} | changes
    with harness.db.transaction():
        record(harness.db, Event(id=uuid.UUID(event_id), **fields))


def write_processed(harness, **changes):
    """Record an event, add its ledger row and return its ID."""
    event_id = str(uuid.uuid4())
    write(harness, event_id, **changes)
    harness.db.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('ledger', %s)", (event_id,))
    return event_id


def pass_ten_days(harness):
    harness.db.execute("UPDATE outbox SET created_at = created_at - interval '10 days'")
    harness.db.execute("UPDATE processed_messages SET processed_at = processed_at - interval '10 days'")


@pytest.mark.parametrize("is_first_in_period", [True, False])
def test_different_events_are_reported_and_not_repaired(harness, shop, reconcile, is_first_in_period):
    ids = [write_processed(harness) for _ in DIFFERENCES]
    if not is_first_in_period:
        pass_ten_days(harness)
    for event_id, difference in zip(ids, DIFFERENCES, strict=True):
        write(harness, event_id, **difference)
        write(harness, event_id, **difference)

    report = reconcile(shop, "--json", exit_code=3)
    assert report["reused_ids"] == sorted(ids)
    assert report["reused_ids_count"] == len(ids)
    assert report["missing"] == []
    output = reconcile(shop, "--repair", exit_code=3)
    assert all(event_id in output for event_id in ids)
    assert harness.ids(replay_stream(TOPIC, "ledger")) == []

    pass_ten_days(harness)
    reconcile(shop, exit_code=0)


@pytest.mark.parametrize("is_first_in_period", [True, False])
def test_duplicates_and_unprocessed_types_are_not_reported(harness, shop, reconcile, is_first_in_period):
    retry = {"time": datetime(2020, 1, 1, tzinfo=UTC), "source": "other", "headers": {"attempt": "2"}}
    seconds = [{}, retry, {"type": "viewed"}, {"topic": "unread"}]
    ids = [write_processed(harness) for _ in seconds]
    if not is_first_in_period:
        pass_ten_days(harness)
    for event_id, second in zip(ids, seconds, strict=True):
        write(harness, event_id, **second)
    assert "reused" not in reconcile(shop, exit_code=0)


def test_an_id_whose_first_event_has_expired_is_not_missing(harness, shop, reconcile):
    event_id = write_processed(harness)
    pass_ten_days(harness)
    harness.db.execute("DELETE FROM outbox")
    write(harness, event_id, type="paid")
    write(harness, event_id, type="paid")
    report = reconcile(shop, "--json", exit_code=3)
    assert (report["reused_ids"], report["missing"]) == ([event_id], [])


def test_a_repair_sends_only_the_first_event_of_a_missing_id(harness, shop, reconcile):
    event_id = str(uuid.uuid4())
    write(harness, event_id)
    write(harness, event_id, topic="billing")
    drain(harness.relay())
    for topic in (TOPIC, "billing"):
        harness.redis.xgroup_create(harness.key(topic), "ledger", "$")
    report = reconcile(shop, "--json", "--repair", exit_code=3)
    assert report["reused_ids"] == report["missing"] == [event_id]
    assert harness.ids(replay_stream(TOPIC, "ledger")) == [event_id]
    assert harness.ids(replay_stream("billing", "ledger")) == []
