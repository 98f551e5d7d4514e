"""`outbox retire`."""

import json
import os
import sys
from datetime import timedelta

import pytest

from consumer import Order
from outbox import Job, record
from outbox.errors import SettingsError
from outbox.operations.retirement import retire
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, drain
from tests.support.restore import expire_lease
from tests.support.restores import TAKEOVER


@pytest.mark.long
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
@pytest.mark.parametrize("name", ["eu", None])
def test_retired_outbox_is_dropped_and_can_return(shards, name, order):
    shard, other, worker = shards.add(name), shards.add("us"), shards.worker(order=order)
    shards.publish(shard), shards.publish(other)
    shards.settle(worker)
    shards.later(worker, 61)
    with pytest.raises(SettingsError, match="Stop the relay first"):
        retire(shard.settings())
    shard.stop()
    assert retire(shard.settings()) == retire(shard.settings()) == (name, [TOPIC])
    shards.later(worker, TAKEOVER)
    assert shards.known() == {name or "": True, "us": False}
    shards.publish(other)
    shards.apply(worker)
    shards.publish(shard)
    shard.resume()
    shards.apply(worker)
    shards.later(worker, 61)
    assert shards.known() == {name or "": False, "us": False}


@pytest.mark.long
def test_ledger_cleanup_continues_after_the_last_outbox_is_retired(shards):
    shard, worker = shards.add("eu"), shards.worker()
    shards.publish(shard)
    shards.settle(worker)
    shard.stop()
    retire(shard.settings())
    shards.later(worker, TAKEOVER)
    shards.own.db.execute("UPDATE consumer_retention SET outbox_since = '2001-01-01', begun_at = '2001-01-01'")
    shards.later(worker, 61)
    advanced = "SELECT outbox_since > now() - interval '1 hour' FROM consumer_retention"
    assert shards.own.db.execute(advanced).fetchone() == (True,)


@pytest.mark.long
def test_lease_reveals_a_relay_behind_a_pooler(shards, monkeypatch):
    shard = shards.add("eu")
    monkeypatch.setattr("outbox.postgres.poolers.is_pooled", lambda connection: True)
    monkeypatch.setattr("outbox.operations.retirement.RENEW_SECONDS", 600)
    with pytest.raises(SettingsError, match="Stop the relay first"):
        retire(shard.settings())
    expire_lease(shard)
    assert retire(shard.settings()) == ("eu", [])


@pytest.mark.long
def test_resting_relay_behind_a_pooler_prevents_the_retirement(shards, monkeypatch):
    shard = shards.add("eu")
    monkeypatch.setattr("outbox.postgres.poolers.is_pooled", lambda connection: True)
    monkeypatch.setattr("outbox.operations.retirement.EXPIRY_SECONDS", 600)
    for key in shard.redis.keys(f"{shard.prefix}*lease*"):
        shard.redis.hset(key, "rested", shard.redis.hincrby(key, "renewed", -9000))
    with pytest.raises(SettingsError, match="Stop the relay first"):
        retire(shard.settings())


@pytest.mark.long
def test_unfinished_events_prevent_the_retirement(shards):
    shard, worker = shards.add("eu"), shards.worker()
    shards.publish(shard)
    shards.settle(worker)
    shards.publish(shard, 3)
    with shard.db.transaction():
        record(shard.db, Job(queue="mail", type="send", payload={}, run_at=timedelta(days=30)))
    drain(shard.running)
    shard.stop()
    shards.publish(shard, 1)
    with pytest.raises(SettingsError) as raised:
        retire(shard.settings())
    for part in ("accounts has 1 unpublished event", "ledger has not acknowledged 3 events", "queue/mail"):
        assert part in str(raised.value)
    assert retire(shard.settings(), force=True) == ("eu", [TOPIC, "queue/mail"])


@pytest.mark.long
def test_restore_keeps_a_retired_outbox_until_it_has_served_the_backfill(shards):
    worker = shards.worker()
    worker.run_once()
    backup, shard = shards.own.backup(), shards.add("eu")
    shards.publish(shard)
    shards.settle(worker)
    shard.stop()
    retire(shard.settings())
    worker.close()
    shards.own.restore(backup)
    worker = shards.worker()
    worker.run_once()
    shards.later(worker, TAKEOVER)
    assert shards.known() == {"eu": False}
    shard.resume()
    shards.apply(worker)


@pytest.mark.long
@pytest.mark.parametrize("name", ["eu", "", "named-later"])
def test_command_retires_an_outbox_whose_database_is_gone(shards, name, monkeypatch):
    gone, other, worker = shards.add("eu" if name == "eu" else None), shards.add("us"), shards.worker()
    shards.publish(gone), shards.publish(other)
    shards.apply(worker)
    shards.later(worker, 61)
    gone.stop()
    gone.resume(name=name or None)
    with monkeypatch.context() as patch:
        patch.setattr("outbox.operations.retirement.RENEW_SECONDS", 600)
        with pytest.raises(SettingsError, match=r"relay is running|no consumer reads a stopped outbox"):
            retire(other.settings(), name, force=True)
    gone.stop()
    expire_lease(gone)
    with pytest.raises(SettingsError, match="no consumer reads a stopped outbox named 'ue'"):
        retire(other.settings(), "ue", force=True)
    with pytest.raises(SettingsError, match="use --force if it no longer exists"):
        retire(other.settings(), name)
    servers = {"DATABASE_URL": other.database_url, "REDIS_URL": other.redis_url, "OUTBOX_KEY_PREFIX": other.prefix}
    command = [sys.executable, "-m", "outbox", "retire", name, "--force", "--json"]
    output = forkserver.run(command, env=os.environ | servers, cwd=ROOT, check=True, capture_output=True).stdout
    assert json.loads(output) == {"outbox": name or None, "topics": [TOPIC]}
    shards.later(worker, TAKEOVER)
    assert shards.known() == {"eu" if name == "eu" else "": True, "us": False}
