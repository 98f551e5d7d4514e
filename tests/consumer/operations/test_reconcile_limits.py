"""Events that a repair cannot restore, and events that it must not send."""

import json
import time
import uuid
from contextlib import ExitStack

import pytest
from typer.testing import CliRunner

from consumer import Consumer, Order
from consumer.cli.application import app
from outbox.errors import TransportUnavailable
from outbox.operations.replay import Selection, replay
from outbox.store import Store
from outbox.transport import replay_stream
from outbox.transport.stream.times import PublicationTimes
from tests.support.membership import services as services
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.restores import Scene

pytestmark = pytest.mark.long

REPLAYED = replay_stream(TOPIC, "ledger")


@pytest.fixture
def scenes(database_url, redis_url, prefix, other_databases):
    with ExitStack() as stack:
        yield lambda: Scene(stack, database_url, redis_url, prefix, other_databases)


@pytest.fixture
def reconcile(services, monkeypatch):
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)
    monkeypatch.setattr("consumer.operations.reconcile._UNAPPLIED_BATCH", 2)
    environment = {
        "DATABASE_URL": services.database.url,
        "OUTBOX_DATABASE_URL": services.outbox.database_url,
        "REDIS_URL": services.outbox.redis_url,
        "OUTBOX_KEY_PREFIX": services.outbox.prefix,
    }

    def run(consumer, *options, exit_code):
        monkeypatch.setattr("consumer.cli.recovery.load_or_report", lambda _: consumer)
        result = CliRunner().invoke(app, ["reconcile", "app:app", *options], env=environment)
        assert result.exit_code == exit_code, (result.output, result.exception)
        return json.loads(result.stdout) if "--json" in options else result.stdout

    return run


def consumer_with(start=None, **options):
    consumer = Consumer("ledger", topics=[TOPIC], start=start)
    consumer.on("credited", order=Order.ANY)(note)
    consumer.on("opened", **options)(note)
    consumer.on("changed", **options)(note)
    return consumer


def await_ledger_rows(services, number):
    count = "SELECT count(*) FROM processed_messages"
    services.run_until(lambda: services.database.db.execute(count).fetchone() == (number,))


@pytest.mark.parametrize(
    ("options", "needed"),
    [
        ({"order": Order.LATEST, "across_types": False}, [0, 2]),
        ({"order": Order.LATEST, "across_types": True}, [2]),
        ({"order": Order.NEXT}, [0, 1, 2]),
    ],
)
def test_unrestored_effects_stay_reported(services, reconcile, options, needed):
    outbox = services.outbox
    consumer = consumer_with(**options)
    services.start(consumer)
    ordered = outbox.write(type="opened") + outbox.write(2, type="changed")
    unordered = outbox.write(2)
    expected = sorted(ordered[index] for index in needed)
    services.settle()
    reconcile(consumer, exit_code=0)
    services.database.db.execute("DELETE FROM effects; DELETE FROM processed_messages")

    assert "Rebuild a read model" in reconcile(consumer, "--repair", exit_code=3)
    assert set(outbox.ids(REPLAYED)) == {*ordered, *unordered} - {*expected}
    await_ledger_rows(services, 5 - len(expected))
    assert services.database.effects() == sorted(unordered)
    report = reconcile(consumer, "--json", exit_code=3)
    assert report["unrestorable"] == report["missing"] == expected

    list(replay(Store(), outbox.db, outbox.transport(), outbox.settings(), Selection(topic=TOPIC), consumer="ledger"))
    await_ledger_rows(services, 5)
    report = reconcile(consumer, "--json", exit_code=3)
    assert (report["unrestorable"], report["missing"]) == (expected, [])

    # Release 0.4.0 stored versions without their events.
    services.database.db.execute("UPDATE entity_versions SET event_version = NULL; DELETE FROM processed_messages")
    assert reconcile(consumer, "--json", exit_code=3)["unrestorable"] == expected


def test_late_and_repeated_versions_are_not_reported(services, reconcile):
    consumer = consumer_with(order=Order.LATEST, across_types=True)
    services.start(consumer)
    for version in 3, 2, 3:
        services.outbox.write(type="changed", version=version)
    assert len(services.settle()) == 1
    reconcile(consumer, exit_code=0)
    services.database.db.execute("UPDATE entity_versions SET event_version = NULL")
    reconcile(consumer, exit_code=0)
    services.database.db.execute("DELETE FROM processed_messages WHERE outcome = 'stale'")
    assert reconcile(consumer, "--json", exit_code=3)["unrestorable"] == []


def test_skipped_version_is_not_reported(services, reconcile):
    consumer = consumer_with(order=Order.NEXT)
    services.start(consumer)
    services.outbox.write(type="opened", version=1)
    services.settle()
    services.database.db.execute("UPDATE entity_versions SET version = 2, event_version = 2, skipped = '{[2,3)}'")
    for version in 3, 2:
        services.outbox.write(type="changed", version=version)
    assert len(services.settle()) == 2
    assert reconcile(consumer, "--json", exit_code=0)["dead"] == 0


@pytest.mark.parametrize("skew_ms", [0, -600_000, 600_000])
def test_events_before_the_start_are_neither_missing_nor_repaired(services, reconcile, monkeypatch, skew_ms):
    outbox = services.outbox
    mailer = consumer_with("latest")
    with outbox.connect() as producer:
        new = outbox.write(1, producer)  # recorded before the start, and committed after it
        old = outbox.write(2) + outbox.write(id=uuid.uuid4())
        drain(services.relay)
        reconcile(mailer, "--repair", exit_code=0)  # it has never run
        time.sleep(0.5)  # delayed requests blur the start by that much, on either side
        services.start(mailer)
        time.sleep(0.5)
    new += outbox.write()
    assert services.settle() == sorted(new)
    redis_now = PublicationTimes.now
    monkeypatch.setattr(PublicationTimes, "now", lambda *arguments: redis_now(*arguments) + skew_ms)
    shift = "UPDATE consumer_retention SET start_time = start_time + %s * interval '1 ms'"
    services.database.db.execute(shift, (skew_ms,))

    assert reconcile(mailer, "--json", "--repair", exit_code=0)["before_start"] == len(old)
    assert reconcile(consumer_with("earliest"), "--json", exit_code=0)["before_start"] == len(old)
    outbox.db.execute("DELETE FROM outbox_batch WHERE seq = 1")  # retention deletes batches before their events
    reconcile(consumer_with(), exit_code=0)  # the start outlasts the option
    services.database.db.execute("DELETE FROM processed_messages")
    reconcile(mailer, "--repair", exit_code=3)
    assert outbox.ids(REPLAYED) == new


def test_only_a_repair_needs_the_redis_clock(services, reconcile, monkeypatch):
    mailer = consumer_with("latest")
    services.outbox.write()
    drain(services.relay)
    services.start(mailer)
    services.settle()

    def fail(*_):
        raise TransportUnavailable("Redis: timeout", "TimeoutError")

    monkeypatch.setattr(PublicationTimes, "now", fail)
    reconcile(mailer, exit_code=0)
    reconcile(mailer, "--repair", exit_code=1)
