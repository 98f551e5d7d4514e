"""Versions and times that come from outside: ``external_versions``, and a `time` that the application sets."""

import itertools
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from consumer import Consumer, Order
from consumer.ledger import Entity
from consumer.ledger.lost_events import LostEvents
from outbox.errors import SettingsError
from tests.consumer.processing.versions.catalog import PER_TYPE, SHARED, change
from tests.support.wallet import TOPIC

STATE = {"plan": "gold"}
EXTERNAL = {**SHARED, "external_versions": True}


@pytest.mark.long
@pytest.mark.parametrize("options", [SHARED, PER_TYPE], ids=["shared", "per_type"])
@pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])
def test_external_versions_may_be_recorded_and_delivered_in_any_order(catalog, options, batch):
    catalog.deploy({**options, "external_versions": True}, batch=batch)
    orders = list(itertools.permutations(range(3)))
    for recorded, delivered in itertools.product(orders, orders):
        history = [change(n + 1, key=f"{recorded} {delivered}") for n in recorded]
        first, *rest = [history[position] for position in delivered]
        catalog.applied.clear()
        catalog.deliver(first)
        catalog.processor.process(rest)
        assert catalog.applied == sorted(catalog.applied)
        assert catalog.applied[-1] == 3
    assert (catalog.database.dead, catalog.reported_keys) == ([], [])


@pytest.mark.long
@pytest.mark.parametrize("is_recorded_first", [False, True])
def test_equal_external_version_with_other_content_is_a_dead_letter(catalog, is_recorded_first):
    catalog.deploy(EXTERNAL)
    payloads = [{}, STATE, STATE] if is_recorded_first else [STATE, STATE, {}]
    history = [change(2, payload=payload) for payload in payloads]
    if is_recorded_first:
        history.reverse()
    assert catalog.deliver(*history) == ["applied", "stale", "dead"]
    assert "external_versions" not in catalog.database.one("SELECT error FROM dead_letters")
    catalog.requeue(restart_sequence=True)
    assert catalog.run_due() == ["applied"]


@pytest.mark.parametrize("restart_sequence", [False, True])
def test_dead_letter_names_the_option_and_is_skipped_once_the_handler_has_it(catalog, restart_sequence):
    catalog.deploy(SHARED)
    assert catalog.deliver(change(2), change(1)) == ["applied", "dead"]
    assert "external_versions=True" in catalog.database.one("SELECT error FROM dead_letters")
    catalog.deploy(EXTERNAL)
    catalog.requeue(restart_sequence=restart_sequence)
    assert catalog.run_due() == ["stale"]


def test_late_external_version_is_skipped_after_a_lost_event(catalog):
    catalog.deploy({**PER_TYPE, "external_versions": True})
    catalog.deliver(change(2), change(3))
    LostEvents("ledger").revoke_version(catalog.database.connection, Entity(TOPIC, "updated", "lamp"), 3)
    assert catalog.deliver(change(1), change(3)) == ["stale", "applied"]


@pytest.mark.parametrize(
    ("order", "value"), [(None, True), (Order.ANY, True), (Order.KEY, True), (Order.NEXT, True), (Order.LATEST, "no")]
)
def test_option_is_refused_where_it_has_no_meaning(order, value):
    consumer = Consumer("ledger", topics=[TOPIC])
    with pytest.raises(SettingsError, match="external_versions"):
        consumer.on("updated", order=order, external_versions=value)
    consumer.on("updated", order=order, external_versions=False)


def scan(version, hours_ago):
    """Return an event with a derived ID, and with the time at which it occurred."""
    time = datetime.now(UTC) - timedelta(hours=hours_ago)
    return change(version, id=uuid.uuid5(uuid.NAMESPACE_OID, f"{version} {hours_ago}"), time=time.isoformat())


@pytest.mark.parametrize("retried", [None, 0, 1])
def test_earlier_time_of_occurrence_is_no_reuse(catalog, retried):
    catalog.deploy(SHARED)
    for position, delivery in enumerate([scan(1, hours_ago=1), scan(2, hours_ago=2)]):
        if position == retried:
            catalog.fail_once(delivery)
        else:
            catalog.deliver(delivery)
    catalog.run_due()
    assert catalog.applied[-1] == 2
    assert (catalog.database.dead, catalog.reported_keys) == ([], [])


def test_earlier_time_of_occurrence_does_not_hide_an_equal_version(catalog):
    catalog.deploy(SHARED)
    assert catalog.deliver(scan(1, hours_ago=1), scan(1, hours_ago=2)) == ["applied", "dead"]
