"""A new outbox meets the streams of another: of its dropped predecessor, or of a database that is still in use."""

from __future__ import annotations

from contextlib import ExitStack

import psycopg
import pytest
from sqlalchemy import make_url

from outbox.errors import SettingsError
from outbox.operations import admin
from outbox.postgres import schema as schemas
from tests.outbox.installations import install_outbox
from tests.support.recreation import recreate_database
from tests.support.relay_harness import TOPIC, RelayHarness, drain

pytestmark = pytest.mark.long


@pytest.fixture
def new_outbox(harness):
    """Publish to two topics, and return a function that creates another outbox on the same Redis."""
    harness.write()
    harness.write(topic="later")
    drain(relay := harness.relay())
    relay.close()

    def create(url, schema="public"):
        schemas.upgrade(url, "outbox", schema=schema)
        return stack.enter_context(RelayHarness(url, harness.redis_url, harness.prefix))

    with ExitStack() as stack:
        yield create


@pytest.fixture
def namesake(harness, own_postgres, new_outbox):
    """An outbox with one event, in a database of the same name on another server."""
    server = own_postgres(setup=install_outbox)
    name = make_url(harness.database_url).database
    with psycopg.connect(server.url, dbname="template1", autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE postgres RENAME TO {name}")
    (created := new_outbox(make_url(server.url).set(database=name).render_as_string(False))).write()
    created.db.execute("UPDATE outbox_epoch SET opened_at = now()")  # after the other's relay has stopped
    return created


def stream_state(harness):
    return [harness.redis.hgetall(f"{harness.key(stream)}:relay") for stream in (TOPIC, "later")]


def expire_lease(harness):
    (key,) = harness.redis.scan_iter(f"{harness.prefix}*:lease:*")
    harness.redis.hincrby(key, "renewed", -15_000)


def run_relay(outbox, **settings):
    relay = outbox.relay(check_seconds=0.001, **settings)
    for _ in range(3):
        relay._context.marker_check.trigger()
        relay.run_once()


def assert_publishes(outbox):
    first, later = outbox.write(), outbox.write(topic="later")
    run_relay(outbox)
    assert (outbox.ids()[-1:], outbox.ids("later")[-1:]) == (first, later)


def test_relay_stops_until_one_new_epoch_takes_over_every_stream(harness, new_outbox):
    recreate_database(harness.database_url)
    (outbox := new_outbox(harness.database_url)).write()
    before = stream_state(harness)
    with pytest.raises(SettingsError, match=r"outbox new-epoch$"):
        run_relay(outbox)
    assert stream_state(harness) == before
    admin.new_epoch(outbox.settings())
    assert_publishes(outbox)


@pytest.mark.parametrize("dropped", ["database", "schema"])
def test_streams_of_a_dropped_outbox_are_inherited_once(harness, new_outbox, dropped):
    if dropped == "database":
        recreate_database(harness.database_url)
    else:
        harness.db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    outbox = new_outbox(harness.database_url)
    assert admin.inherit_streams(outbox.settings()) == [TOPIC, "later"]
    assert_publishes(outbox)
    assert admin.inherit_streams(outbox.settings()) == []


@pytest.mark.parametrize("place", ["database", "schema"])
def test_stopped_outbox_on_the_same_server_keeps_its_streams(harness, new_outbox, empty_database_url, place):
    expire_lease(harness)
    url, schema = (empty_database_url, "public") if place == "database" else (harness.database_url, "second")
    settings, before = new_outbox(url, schema).settings(schema_name=schema), stream_state(harness)
    assert admin.inherit_streams(settings, is_embedded=True) == []
    with pytest.raises(SettingsError, match=r"OUTBOX_KEY_PREFIX$"):
        admin.inherit_streams(settings, [TOPIC], is_embedded=True)
    admin.new_epoch(settings)
    assert stream_state(harness) == before


def test_running_namesake_on_another_server_keeps_its_streams(harness, namesake, monkeypatch):
    monkeypatch.setattr("outbox.relay.recovery.predecessors.EXPIRY_SECONDS", 3600)  # a server may start slowly
    before, renewals = stream_state(harness), []
    run_relay(namesake)  # undecided, so it keeps running
    monkeypatch.setattr(admin.time, "sleep", lambda _: renewals.append(harness.relay().run_once()))
    with pytest.raises(SettingsError, match=r"OUTBOX_KEY_PREFIX$"):
        admin.inherit_streams(namesake.settings(), is_embedded=True)
    assert renewals
    run_relay(namesake)
    assert [each[b"outbox"] for each in stream_state(harness)] == [each[b"outbox"] for each in before]


@pytest.mark.parametrize("is_embedded", [False, True])
def test_silent_namesake_on_another_server_needs_the_command(harness, namesake, is_embedded):
    expire_lease(harness)
    before = stream_state(harness)
    with pytest.raises(SettingsError, match=r"outbox new-epoch$"):
        admin.inherit_streams(namesake.settings())
    with pytest.raises(SettingsError, match=r"outbox new-epoch$"):
        run_relay(namesake)
    assert stream_state(harness) == before
    if is_embedded:
        admin.inherit_streams(namesake.settings(), is_embedded=True)
    else:
        admin.new_epoch(namesake.settings())
    assert_publishes(namesake)
