"""The time from which an event's latency is measured."""

from datetime import UTC, datetime, timedelta

import pytest

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.telemetry import Applied
from tests.support.ledger_retention import aged_id
from tests.support.relay_harness import TOPIC, RelayHarness, drain

HOUR = timedelta(hours=1)


@pytest.fixture
def hours_of_latency(database_url, redis_url, prefix):
    """Apply an event that was recorded a day ago."""

    def measure(**fields):
        app = Consumer("app", topics=[TOPIC])
        app.on("*")(lambda event, session: None)
        measurements = []
        with RelayHarness(database_url, redis_url, prefix) as site:
            site.write(id=aged_id(1), version=None, **fields)
            drain(site.relay())
        settings = ConsumerSettings(
            database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.01
        )
        worker = Worker(app, settings, observer=measurements.append)
        try:
            while worker.run_once():
                pass
        finally:
            worker.close()
        [applied] = [each for each in measurements if isinstance(each, Applied)]
        return round(applied.took.seconds / 3600)

    return measure


@pytest.mark.long
@pytest.mark.parametrize(("hours_overdue", "expected"), [(1, 1), (48, 24)])
def test_delay_of_an_event_is_no_latency(hours_of_latency, hours_overdue, expected):
    assert hours_of_latency(run_at=datetime.now(UTC) - hours_overdue * HOUR) == expected


@pytest.mark.long
def test_malformed_due_time_is_disregarded(hours_of_latency):
    assert hours_of_latency(headers={"outboxrunat": "soon"}) == 24


@pytest.mark.long
def test_delayed_event_may_use_every_header(hours_of_latency):
    headers = {f"h{number}": "" for number in range(32)}
    assert hours_of_latency(run_at=datetime.now(UTC) - HOUR, headers=headers) == 24
