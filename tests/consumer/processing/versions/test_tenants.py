"""A stored version remembers its tenant, so that it never silently refuses another tenant's event."""

import re

import pytest

from consumer import Consumer, Order
from consumer.ledger import Entity
from consumer.ledger.lost_events import LostEvents
from consumer.testing import Rehearsal
from outbox import Event
from tests.consumer.processing.versions.catalog import NEXT, PER_TYPE, SHARED, change
from tests.support.wallet import TOPIC

STATE = {"name": "lamp"}
EXTERNAL = {**SHARED, "external_versions": True}
every_latest = pytest.mark.parametrize("options", [SHARED, PER_TYPE, EXTERNAL], ids=["shared", "per_type", "external"])
both_forms = pytest.mark.parametrize("batch", [False, True], ids=["single", "batch"])


def bound(**values):
    """Return the headers of an event that was recorded with this context."""
    values = {name: value for name, value in values.items() if value}
    return {**values, "outboxcontext": ",".join(values)} if values else {}


ACME = bound(tenant="acme")
GLOBEX = bound(tenant="globex")


def force(catalog):
    catalog.requeue(restart_sequence=True)
    return catalog.run_due()


@pytest.mark.long
@every_latest
@both_forms
def test_event_that_is_late_by_another_tenants_version_is_applied_only_by_force(catalog, options, batch):
    catalog.deploy(options, batch=batch)
    keys = ["desk", "lamp"]
    late = [change(2, key=key, **GLOBEX) for key in keys]
    for version in 4, 5:  # the second takes the statement for events that are in order
        assert catalog.processor.process([change(version, key=key, **ACME) for key in keys]) == ["applied"] * 2
    assert catalog.processor.process(late) == ["dead"] * 2
    for error in catalog.database.all("SELECT error FROM dead_letters"):
        assert re.search(r"put the tenant in the key.*discard.*tenant=None.*--restart-sequence", error)
    catalog.requeue()
    assert catalog.run_due() == ["dead"] * 2
    assert force(catalog) == ["applied"] * 2
    assert catalog.applied[-2:] == [2, 2]


@pytest.mark.parametrize(
    ("stored", "late"),
    [(ACME, bound(tenant="acme", userid="2")), (ACME, {}), ({}, ACME), (ACME, {"tenant": "globex"})],
    ids=["same_tenant", "event_has_none", "row_has_none", "header_is_no_context"],
)
def test_late_event_is_skipped_unless_tenants_differ(catalog, stored, late):
    catalog.deploy(SHARED)
    older = change(1, **late)
    assert catalog.deliver(change(2, **stored), older) == ["applied", "stale"]


def test_tenant_follows_the_version(catalog):
    catalog.deploy(SHARED)
    first, second = [change(version, **GLOBEX) for version in (1, 2)]
    assert catalog.deliver(change(3, **ACME), change(4, **GLOBEX), first) == ["applied", "applied", "stale"]
    assert catalog.deliver(change(5, **ACME), second) == ["applied", "dead"]


def test_tenant_that_0_9_0_left_behind_does_not_count(catalog):
    catalog.deploy(PER_TYPE)
    catalog.deliver(change(1, **ACME))
    late = change(2, **GLOBEX)
    newer = change(3, **GLOBEX).event()
    catalog.sql(
        "UPDATE entity_versions SET version = 3, event_version = 3, event_id = %s, recorded_at = now()", [newer.id]
    )
    assert catalog.deliver(late) == ["stale"]


@pytest.mark.parametrize("tenant", ["acme", None])
def test_second_users_unchanged_save_is_skipped(catalog, tenant):
    catalog.deploy(SHARED)
    saves = [change(3, payload=STATE, **bound(tenant=tenant, userid=user)) for user in "123"]
    assert catalog.deliver(*saves) == ["applied", "stale", "stale"]
    assert catalog.reported_keys == []


@pytest.mark.parametrize("tenants", [("acme", None), (None, "acme")])
def test_state_that_is_sent_again_keeps_or_gains_its_tenant(catalog, tenants):
    catalog.deploy(SHARED)
    saves = [change(3, payload=STATE, **bound(tenant=tenant)) for tenant in (*tenants, "globex")]
    assert catalog.deliver(*saves) == ["applied", "stale", "dead"]


def test_state_that_0_9_0_applied_is_compared_by_scope(catalog):
    catalog.deploy(SHARED)
    catalog.deliver(change(3, payload=STATE, **ACME))
    catalog.sql("UPDATE entity_versions SET tenant_digest = NULL, tenant_event_id = NULL")
    assert catalog.deliver(change(3, payload=STATE, **GLOBEX), change(3, payload=STATE, **ACME)) == ["dead", "stale"]


def test_lost_event_of_another_tenant_skips_nothing(catalog):
    catalog.deploy(PER_TYPE)
    own = change(1, **ACME)
    other = change(2, **GLOBEX)
    catalog.deliver(change(5, **ACME))
    LostEvents("ledger").revoke_version(catalog.database.connection, Entity(TOPIC, "updated", "lamp"), 5)
    assert catalog.deliver(own, other) == ["stale", "dead"]
    assert force(catalog) == ["applied"]


def test_sequence_of_another_tenant_skips_nothing(catalog):
    catalog.deploy(NEXT)
    late = change(1, clock_error=-2 * 86_400, **GLOBEX)  # old enough to pass for a replay
    assert catalog.deliver(change(1, **ACME), change(2, **ACME), late) == ["applied", "applied", "dead"]
    assert force(catalog) == ["applied"]


def test_rehearsal_finds_a_key_of_two_tenants():
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("updated", order=Order.LATEST)(lambda event: None)
    older, newer = [
        Event(topic=TOPIC, type="updated", key="lamp", version=version, payload=STATE, headers=headers)
        for version, headers in ((1, GLOBEX), (2, ACME))
    ]
    with pytest.raises(AssertionError, match="another tenant"):
        Rehearsal(consumer).deliver(newer, older, shuffled=False)
