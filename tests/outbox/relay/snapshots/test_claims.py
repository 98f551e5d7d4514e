"""A recorded topic has one owner, even before its first event."""

import uuid
from contextlib import closing
from unittest import mock

import pytest

from outbox.doctor.relay import examine
from outbox.errors import RelayRefused
from outbox.operations import admin
from outbox.store import Store
from outbox.transport import Router, streams_of
from outbox.transport.redis.snapshots import SnapshotRequest
from tests.support.copies import Services
from tests.support.restore import records

pytestmark = pytest.mark.long


@pytest.fixture
def production(migrated_databases, redis_url, prefix):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), redis_url, prefix) as services:
        services.create(columns=["cents"])
        yield services


@pytest.fixture
def staging(migrated_databases, redis_url, prefix):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), redis_url, prefix) as services:
        services.create(columns=["name"])
        yield services


@pytest.fixture
def transport(redis_url, prefix):
    with closing(Router.from_url(redis_url, prefix=prefix)) as router:
        yield router.streams


def _start(services, lanes=1, **options):
    relay = services.relay(lanes={"products": lanes}, **options)
    services.step()
    return relay


def _described(transport):
    recordings = transport.outboxes.listings(["products"])["products"].recordings
    return {name: recording.fields for name, recording in recordings.items()}


def _flush(services):
    services.redis.delete(*services.redis.scan_iter(f"{services.prefix}*"))


def _share_identity(original, clone):
    opened_at = original.catalog.value("SELECT opened_at FROM outbox_epoch")
    clone.catalog.execute("UPDATE outbox_epoch SET opened_at = %s", (opened_at,))


@pytest.mark.parametrize(("lanes", "other_lanes"), [(1, 1), (4, 4), (1, 4), (4, 1)])
def test_second_outbox_is_refused_until_it_is_chosen(production, staging, transport, caplog, lanes, other_lanes):
    _start(production, lanes)
    transport.snapshots.send("store", "products", SnapshotRequest(uuid.uuid4()))
    relay = _start(staging, other_lanes)
    staging.run_for(20)
    assert _described(transport) == {"": ["cents"]}
    assert transport.backfills.requests(["products"])
    assert list(relay._failures.codes.values()) == ["OtherOutbox"]
    assert len(records(caplog, "stream_failed")) == 1
    production.run_for(1)
    assert not transport.backfills.requests(["products"])

    admin.new_epoch(relay._context.settings)
    staging.run_for(16)
    assert _described(transport) == {"": ["name"]}
    assert not relay._failures.codes


@pytest.mark.parametrize("rows", [1, 1000], ids=["whole", "large enough for pieces"])
def test_first_event_of_a_second_outbox_does_not_take_the_topic(production, staging, caplog, rows):
    _start(production)
    staging.catalog.execute("INSERT INTO products SELECT -n FROM generate_series(1, %s::int) n", (rows,))
    relay = _start(staging)
    staging.run_for(3)
    assert relay._failures.codes == {"products": "OtherOutbox"}
    assert [each.action for each in caplog.records if each.levelname in ("WARNING", "ERROR")] == ["stream_failed"]
    production.catalog.execute("UPDATE products SET cents = 0")
    production.step()
    assert production.redis.xlen(f"{production.prefix}{{products}}") == 3


def test_claim_that_loses_a_race_is_refused(production, staging, transport):
    _start(production)
    with mock.patch.object(Router, "owners", side_effect=dict.fromkeys):
        relay = _start(staging)
    assert _described(transport) == {"": ["cents"]}
    assert relay._failures.foreign == ["products"]


def test_doctor_names_the_conflict(production, staging):
    own = _start(production)._context.settings
    other = _start(staging)._context.settings
    assert "stream-unusable" not in {finding.code for finding in examine(own)}
    assert "stream-unusable" in {finding.code for finding in examine(other)}


def test_refusal_ends_with_the_recording(production, staging, transport):
    _start(production)
    relay = _start(staging)
    staging.catalog.execute("SELECT outbox_stop_recording('products')")
    staging.run_for(90, step_seconds=15)
    assert not relay._failures.codes
    assert _described(transport) == {"": ["cents"]}


def test_owner_claims_every_lane_again_after_a_flush_without_a_warning(production, transport, caplog):
    _start(production, 4)
    _start(production, 4)
    production.run_for(125, step_seconds=5)
    _flush(production)
    production.run_for(10)
    owners = transport.owners(streams_of("products", 4))
    assert set(owners.values()) == {Store().epochs.identity(production.catalog)}
    assert not [each for each in caplog.records if each.levelname in ("WARNING", "ERROR")]


def test_refused_relay_leaves_a_lost_claim_to_its_owner_for_a_minute(production, staging, transport):
    _start(production)
    _start(staging)
    _flush(production)
    staging.run_for(55, step_seconds=5)
    assert not _described(transport)
    staging.run_for(30, step_seconds=5)
    assert _described(transport) == {"": ["name"]}


def test_clone_is_refused_by_the_lease(production, staging, transport):
    _share_identity(production, staging)
    _start(production)
    transport.snapshots.send("store", "products", SnapshotRequest(uuid.uuid4()))
    with pytest.raises(RelayRefused):
        _start(staging)
    assert _described(transport) == {"": ["cents"]}
    assert transport.backfills.requests(["products"])


@pytest.mark.parametrize("is_clone", [False, True])
def test_named_outbox_claims_its_own_streams(production, staging, transport, is_clone):
    if is_clone:
        _share_identity(production, staging)
    _start(production)
    _start(staging, name="eu")
    assert _described(transport) == {"": ["cents"], "eu": ["name"]}
    owners = transport.owners(["products", "products:outbox=eu"])
    assert list(owners.values()) == [Store().epochs.identity(each.catalog) for each in (production, staging)]


def test_outbox_keeps_its_claim_and_identity_when_it_is_named(production, transport):
    identity = Store().epochs.identity(production.catalog)
    production.stop(_start(production))
    assert not _start(production, name="eu")._failures.codes
    assert _described(transport) == {"": ["cents"]}
    assert Store().epochs.identity(production.catalog) == identity
