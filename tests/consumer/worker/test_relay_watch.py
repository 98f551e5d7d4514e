"""A worker warns once when events wait in its database's outbox and no relay publishes them."""

import secrets

import psycopg
import pytest
from sqlalchemy import make_url

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker, relay_watch
from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.store import Store
from tests.support import loop_clock
from tests.support.waiting import eventually

shop = Consumer("shop", topics=["orders"])
shop.ignore("placed")


class WatchedOutbox:
    def __init__(self, connection, database_url, redis_url, prefix, caplog):
        self.db, self.url, self._caplog = connection, database_url, caplog
        self._settings = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
        self.worker = None

    def start(self, **options):
        self.worker = Worker(shop, ConsumerSettings(**self._settings | options, block_seconds=0.01))
        self.worker.run_once()

    def record(self):
        with self.db.transaction():
            record(self.db, Event(topic="orders", type="placed", payload={}))

    def relay(self):
        relay = Relay(RelaySettings(**self._settings))
        relay.run_once()
        return relay

    def run_relay_briefly(self):
        self.relay().close()
        eventually(lambda: not Store().status.relay_count(self.db))

    def warnings_after(self, seconds):
        for _ in range(seconds // 5):
            loop_clock.advance(5)
            self.worker.run_once()
        return [each.getMessage() for each in self._caplog.records if getattr(each, "action", "") == "relay_missing"]


@pytest.fixture
def site(database_url, redis_url, prefix, caplog, monkeypatch):
    monkeypatch.setattr(relay_watch, "_TIMEOUT_SECONDS", 60)  # a check that times out delays the warning
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield (site := WatchedOutbox(connection, database_url, redis_url, prefix, caplog))
        site.worker.close()


@pytest.mark.long
def test_each_incident_is_reported_once_within_a_minute(site):
    site.start()
    assert not site.warnings_after(75)  # the outbox is empty
    site.record()
    (warning,) = site.warnings_after(50)
    assert "`outbox relay` or `consumer run --relay`" in warning
    assert len(site.warnings_after(100)) == 1
    site.run_relay_briefly()
    site.record()
    assert len(site.warnings_after(50)) == 2


@pytest.mark.long
def test_connected_relay_is_not_missing(site):
    site.start()
    relay = site.relay()
    site.record()
    assert not site.warnings_after(75)
    relay.close()


@pytest.mark.long
@pytest.mark.parametrize("is_pooled", [False, True])
def test_relay_that_is_unseen_is_missing_only_without_progress(site, own_bouncer, is_pooled):
    site.start(database_url=own_bouncer(site.url).through(site.url) if is_pooled else site.url)
    for _ in range(5):
        site.record()
        assert not site.warnings_after(15)
        site.run_relay_briefly()
    site.record()
    assert site.warnings_after(50)


@pytest.mark.long
@pytest.mark.parametrize("change", ["DROP TABLE outbox, outbox_batch CASCADE", "LOCK outbox"])
def test_missing_or_locked_outbox_does_not_disturb_the_worker(site, change, monkeypatch):
    monkeypatch.setattr(relay_watch, "_TIMEOUT_SECONDS", 0.5)
    site.record()
    site.start()
    with site.db.transaction():
        site.db.execute(change)
        if change.startswith("LOCK"):
            assert not site.warnings_after(50)
    assert not site.warnings_after(25 if change.startswith("LOCK") else 75)


@pytest.mark.long
def test_role_that_cannot_read_the_outbox_is_quiet(site):
    role = f"worker_{secrets.token_hex(4)}"
    site.record()
    site.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'not-a-secret'")
    try:
        site.db.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}; REVOKE ALL ON outbox FROM {role}")
        url = make_url(site.url).set(username=role, password="not-a-secret")
        site.start(database_url=url.render_as_string(hide_password=False))
        assert not site.warnings_after(75)
    finally:
        site.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
