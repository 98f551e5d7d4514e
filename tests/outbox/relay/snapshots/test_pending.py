"""The version from which a group still awaits a topic's events, and when a relay cannot prove one."""

# ruff: noqa: S608 - the tests choose every interpolated value

import psycopg
import pytest
import redis

from outbox.relay.snapshots import pending
from outbox.transport import streams_of
from tests.support.relay_harness import TOPIC, drain

pytestmark = pytest.mark.long

FRESH = "a new version"


class Site:
    """A relay, and a group that acknowledges on request."""

    def __init__(self, harness, lanes):
        self.harness = harness
        self.streams = streams_of(TOPIC, lanes)
        self.transport = harness.transport()
        self.transport.open("store", self.streams)
        self.relay = harness.relay(trim_seconds=0.001, check_seconds=0.001, lanes={TOPIC: lanes})
        drain(self.relay)

    def execute(self, statement):
        self.relay._context.connect().execute(statement)

    def record(self, version, key="1", topic=TOPIC):
        self.execute(f"SELECT public.outbox_record('{topic}', 'row.saved', '{{}}', '{key}', {version})")

    def publish(self, version, **options):
        self.record(version, **options)
        drain(self.relay)

    def read(self):
        return self.transport.read("store", "one", self.streams, 1000, 0.01)

    def acknowledge(self):
        self.transport.ack("store", self.read())

    def forget_batches(self, condition):
        self.execute(f"DELETE FROM public.outbox_stream WHERE {condition}")
        self.execute(f"DELETE FROM public.outbox_batch WHERE {condition}")

    def restart(self):
        self.relay._loaded = False
        drain(self.relay)

    def pending_from(self, consumer="store"):
        context = self.relay._context
        events = pending.PendingEvents(context, self.relay._epochs)
        version = events.lowest_version(context.connect(), consumer, TOPIC)
        return FRESH if version > 10**15 else version


@pytest.fixture(params=[1, 4], ids=["one lane", "four lanes"])
def site(harness, request):
    return Site(harness, request.param)


def test_version_follows_the_acknowledgements(site):
    assert site.pending_from() == FRESH
    assert site.pending_from("another") == 0
    site.record(1, topic="other")
    site.record(10)
    assert site.pending_from() == 10
    drain(site.relay)
    for version in range(11, 16):
        site.publish(version, key=version)
    deliveries = sorted(site.read(), key=lambda delivery: delivery.fields[b"version"])
    for version, delivery in enumerate(deliveries, 10):
        assert site.pending_from() == version
        site.transport.ack("store", [delivery])
    assert site.pending_from() == FRESH


def test_transaction_that_commits_late_lowers_the_version(site):
    with psycopg.connect(site.relay._context.settings.database_url.get_secret_value()) as late:
        late.execute("SELECT public.outbox_record(%s, 'row.saved', '{}', '2', 5)", (TOPIC,))
        site.publish(10)
        site.acknowledge()
        site.publish(11)
    assert site.pending_from() == 5
    drain(site.relay)
    assert site.pending_from() == 5


@pytest.mark.parametrize("expired_batches", ["false", "seq = 1"])
def test_purged_event_prevents_a_proof_until_it_is_acknowledged(site, expired_batches):
    site.publish(10)
    site.publish(11)
    site.execute("DELETE FROM public.outbox WHERE version = 10")
    site.forget_batches(expired_batches)
    assert site.pending_from() == 0
    site.acknowledge()
    site.publish(1, topic="other")
    site.execute("DELETE FROM public.outbox")
    site.forget_batches("seq < 3")
    assert site.pending_from() == FRESH


@pytest.mark.parametrize("first_lost", [1, 2])
def test_event_that_a_restore_lost_prevents_a_proof_until_it_is_acknowledged(site, first_lost):
    site.publish(1)
    site.publish(2)
    site.execute(f"DELETE FROM public.outbox WHERE version >= {first_lost}")
    site.forget_batches(f"seq >= {first_lost}")
    site.restart()
    assert site.pending_from() == 0
    site.acknowledge()
    assert site.pending_from() == FRESH


def test_lost_event_behind_a_retained_one_prevents_a_proof(site):
    site.publish(1)
    site.publish(2)
    site.execute("DELETE FROM public.outbox WHERE version = 2")
    site.forget_batches("seq = 2")
    site.execute("UPDATE public.outbox_group SET acked = 1")  # as if the group had been moved back since
    site.restart()
    assert site.pending_from() == 0


def test_version_is_known_again_after_redis_has_lost_its_data(site, redis_url, prefix):
    site.publish(10)
    site.acknowledge()
    site.publish(11)
    with redis.Redis.from_url(redis_url) as client:
        client.delete(*client.scan_iter(f"{prefix}*"))
    site.transport.open("store", site.streams)
    assert site.pending_from() == 0
    drain(site.relay)
    assert site.pending_from() == 11
    site.acknowledge()
    assert site.pending_from() == FRESH


def test_scan_is_bounded(site, monkeypatch):
    monkeypatch.setattr(pending, "_SCANNED_EVENTS", 2)
    site.record(12)
    site.record(11)
    assert site.pending_from() == 11
    site.record(10)
    assert site.pending_from() == 0
