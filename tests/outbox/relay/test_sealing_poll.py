"""After a notification, one statement reads and seals a small window."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import psycopg
import pytest

from outbox.errors import AlreadySealed
from outbox.postgres import schema as schemas
from outbox.relay.sleep import Pause
from outbox.store import Store
from outbox.store.batches import BatchQueries
from outbox.store.windows import INITIAL_WINDOW, NextBatch
from tests.outbox.relay.test_sleep import FOREVER, locked
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def separate_seals(monkeypatch):
    """The calls that seal a batch with a statement of its own."""
    loop_clock.stop("outbox")
    monkeypatch.setattr("outbox.relay.sleep._GRACE_SECONDS", FOREVER)
    with mock.patch.object(BatchQueries, "seal", autospec=True, side_effect=BatchQueries.seal) as seal:
        yield seal


def wake(relay):
    relay._sleep(Pause(0, 30))
    assert relay._sleeper.expects_events


@pytest.mark.parametrize(("events", "separate"), [(1, 0), (19, 0), (20, 1)])
def test_stored_batch_is_the_published_one(harness, separate_seals, events, separate):
    late = harness.connect()
    relay = locked(harness)
    harness.write(connection=late, topic="other")
    harness.write()
    drain(relay)
    harness.write(events)
    late.commit()
    wake(relay)
    separate_seals.reset_mock()
    [encoded] = relay._sealer.seal(1)
    assert separate_seals.call_count == separate
    assert Store().batches.newest(harness.db) == encoded.batch
    parts = harness.db.execute("SELECT stream, lanes, events FROM outbox_stream WHERE seq = %s", [encoded.batch.seq])
    assert set(parts) == {(TOPIC, 1, events), ("other", 1, 1)}
    drain(harness.relay())  # as if the first relay had died before it published
    assert harness.ids() == harness.outbox()
    assert harness.ids("other") == harness.outbox("other")


@pytest.mark.parametrize("options", [{"batch_rows": 2}, {"batch_bytes": 100_000}, {"lanes": {TOPIC: 2}}])
def test_limits_and_lanes_apply(harness, separate_seals, options):
    relay = locked(harness, **options)
    harness.write(2)
    harness.write(payload="x" * 10_000)
    wake(relay)
    counts = relay.run_once()
    assert (counts.published, counts.standing_by) == (3, False)
    assert separate_seals.call_count == harness.one("SELECT count(*) FROM outbox_batch")


def test_idle_poll_is_read_only(harness):
    relay = locked(harness)
    relay._sleep(Pause(0, 0))
    relay._context.connect().execute("SET default_transaction_read_only = on")
    assert relay._sealer.seal(1) == []


def test_relay_that_is_behind_seals_nothing(harness):
    relay = locked(harness)
    other = harness.relay()
    for _ in range(2):
        harness.write()
        drain(other)
    harness.db.execute("DELETE FROM outbox_stream WHERE seq = 1; DELETE FROM outbox_batch WHERE seq = 1")
    wake(relay)
    assert relay.run_once().standing_by
    assert harness.db.execute("SELECT seq FROM outbox_batch").fetchall() == [(2,)]


def test_concurrent_seal_of_the_same_batch_fails(harness):
    drain(harness.relay())
    harness.write()
    first = harness.connect()
    second = harness.connect(autocommit=True)

    def poll(connection):
        return Store().windows.poll(connection, INITIAL_WINDOW, 500, 1 << 20, seal_as=NextBatch(1, 1))

    assert poll(first).token
    with ThreadPoolExecutor(1) as pool:
        loser = pool.submit(poll, second)
        try:
            eventually(lambda: harness.one("SELECT pg_blocking_pids(%s)", second.info.backend_pid))
        finally:
            first.commit()
        with pytest.raises(AlreadySealed):
            loser.result(30)


def test_text_that_is_not_utf8_is_sealed_once(own_postgres, redis_url, prefix, separate_seals):
    server = own_postgres()
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE DATABASE ascii ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    url = psycopg.conninfo.make_conninfo(server.url, dbname="ascii", client_encoding="UTF8")
    schemas.upgrade(url, "outbox")
    with RelayHarness(url, redis_url, prefix) as harness:
        relay = locked(harness)
        harness.db.execute(r"SELECT outbox_record(%s, E'caf\351', '{}')", [TOPIC])
        wake(relay)
        assert relay.run_once().published == 1
        assert not separate_seals.called
        assert harness.one("SELECT count(*) FROM outbox_batch") == 1
