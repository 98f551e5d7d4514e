"""Checkpoints refuse a copy of the database, and nothing else."""

from __future__ import annotations

import psycopg
import pytest

from consumer.ledger.checkpoints import Checkpoints
from outbox.errors import DatabaseUnavailable
from outbox.telemetry import Paused
from outbox.transport.redis.acl import users
from outbox.transport.redis.checkpoints import CheckpointStore
from tests.support.relay_harness import TOPIC, clerk, ledger
from tests.support.restores import actions, back_up_then_apply, check, refusal


@pytest.mark.long
def test_lost_reply_to_a_checkpoint_is_no_restore(scene, monkeypatch, caplog):
    worker, advance = scene.worker(), Checkpoints.advance
    scene.apply(worker, 1)

    def lose_reply(*args):
        advance(*args)
        raise psycopg.OperationalError("the connection is lost")

    scene.publish(1)
    with monkeypatch.context() as patch:
        patch.setattr(Checkpoints, "advance", lose_reply)
        with pytest.raises(DatabaseUnavailable):
            worker.run_once()
    assert scene.redis.xpending(scene.outbox.key(TOPIC), "ledger")["pending"] == 1
    check(worker)
    assert scene.redis.xpending(scene.outbox.key(TOPIC), "ledger")["pending"] == 0
    assert (scene.production.gaps(), actions(caplog)) == ([], set())


@pytest.mark.core
@pytest.mark.long
@pytest.mark.parametrize("consumer", [ledger, clerk], ids=["events", "jobs"])
def test_copy_is_refused_while_production_is_active(scenes, consumer, caplog):
    scene = scenes(consumer=consumer)
    production = scene.worker()
    copy = scene.database(back_up_then_apply(scene, production))
    observed = []
    staging = scene.worker(copy, observer=observed.append)
    scene.publish(3)
    refusal(staging)
    scene.apply(production, 0)
    assert refusal(staging).is_copy
    assert len(copy.effects()) == 2
    assert [each.copy for each in observed if isinstance(each, Paused)] == [False, True]
    check(production)
    assert (scene.production.gaps(), actions(caplog)) == ([], {"copy_refused"})


@pytest.mark.long
def test_refused_copy_does_not_take_over_while_production_restarts(scene):
    production = scene.worker()
    copy = scene.database(back_up_then_apply(scene, production))
    staging = scene.worker(copy)
    refusal(staging)
    check(production)
    refusal(staging)
    scene.age()
    assert not refusal(scene.worker(copy)).is_permanent
    scene.redis.delete(scene.key)
    refusal(staging)


def restart_postgres(monkeypatch, name):
    monkeypatch.setattr("consumer.ledger.checkpoints._SERVER", f"'{name}'::text")


@pytest.mark.long
@pytest.mark.parametrize("has_lost_commits", [False, True], ids=["restart", "failover"])
def test_second_restart_between_the_checks_of_a_new_worker_is_no_copy(scene, monkeypatch, caplog, has_lost_commits):
    old, new = scene.worker(), scene.worker()
    scene.apply(old, 1)
    restart_postgres(monkeypatch, "second")
    refusal(new)
    backup = scene.production.backup()
    scene.apply(old, 1)
    restart_postgres(monkeypatch, "third")
    if has_lost_commits:
        scene.production.restore(backup)
    assert not refusal(new).is_copy
    check(old)
    scene.apply(new, 1)
    assert "copy_refused" not in actions(caplog)


@pytest.mark.long
def test_checkpoints_that_reach_redis_after_a_restart_are_no_copy(scene, monkeypatch, caplog):
    *old, new = (scene.worker() for _ in range(3))
    late, save = [], CheckpointStore.save_verified
    for server in ("second", "third"):
        for worker in old:
            check(worker)
        with monkeypatch.context() as patch:
            patch.setattr(CheckpointStore, "save_verified", lambda *args: late.append(args) or {})
            for worker in old:
                check(worker)
        restart_postgres(monkeypatch, server)
        refusal(new)
        assert len(late) == len(old)
        while late:
            save(*late.pop())
            assert not refusal(new).is_copy
    for worker in old:
        check(worker)
    scene.apply(new, 1)
    assert actions(caplog) == set()


@pytest.mark.long
def test_earlier_wait_does_not_count_toward_a_later_refusal(scene, monkeypatch):
    old, new = scene.worker(), scene.worker()
    check(old)
    restart_postgres(monkeypatch, "second")
    refusal(new)
    check(old)
    check(new)
    now_ms = scene.redis.time()[0] * 1000
    scene.redis.hset(scene.key, "f" * 32, f"1:1:{now_ms}")  # a foreign writer that joined first, and may have exited
    assert not refusal(new).is_copy


@pytest.mark.long
def test_complete_copy_is_refused_while_production_runs_a_slow_handler(scene):
    check(production := scene.worker())
    staging = scene.worker(scene.database(scene.production.backup()))
    refusal(staging)
    for _ in range(2):
        production._parts.checkpointer._touch_timer.trigger()
        production._parts.checkpointer.touch()
        error = refusal(staging)
    assert error.is_copy


@pytest.mark.core
def test_restored_database_does_not_wait_for_a_worker_that_has_stopped(scene, caplog):
    first = scene.worker()
    backup = back_up_then_apply(scene, first)
    first.close()
    scene.production.restore(backup)
    check(second := scene.worker())
    assert "restored" in scene.production.gaps(), "the missing events are requested"
    assert "database_restored" in actions(caplog)
    scene.apply(second, 0)


@pytest.mark.long
def test_rolling_restart_opens_no_gap_and_leaves_no_old_checkpoints(scene, caplog):
    old = scene.worker()
    for _ in range(3):
        scene.apply(old, 1)
        new = scene.worker()
        scene.apply(new, 1)
        check(old)
        old.close()
        old = new
    scene.age()
    check(old)
    assert len(scene.writers()) == 1
    assert (scene.production.gaps(), actions(caplog)) == ([], set())


@pytest.mark.long
def test_writers_expire_unless_redis_still_refers_to_them(scene, caplog):
    scene.apply(scene.worker(), 1)
    scene.production.db.execute("INSERT INTO consumer_checkpoints VALUES ('ledger', gen_random_uuid(), 1)")
    scene.production.db.execute("UPDATE consumer_checkpoints SET updated_at = now() - interval '2 days'")
    check(scene.worker())
    assert scene.production.db.execute("SELECT count(*) FROM consumer_checkpoints").fetchone() == (2,)
    check(scene.worker())
    assert actions(caplog) == set()


def test_checkpoints_ignore_the_default_isolation_level(scene):
    queries = Checkpoints("ledger")
    with psycopg.connect(scene.production.url, autocommit=True) as connection:
        connection.execute("SET default_transaction_isolation = serializable")
        assert queries._transact(connection, "SHOW transaction_isolation") == [("read committed",)]
        assert connection.execute("SHOW lock_timeout").fetchone() == ("0",)


@pytest.mark.long
@pytest.mark.parametrize("name", ["redis7", "valkey9"])
def test_checkpoints_are_saved_when_redis_is_full(scenes, own_valkey, name):
    scene = scenes(own_valkey(name).url)
    worker = scene.worker()
    scene.apply(worker, 1)
    before = scene.writers()
    scene.publish(1)
    scene.redis.config_set("maxmemory", 1)
    assert worker.run_once() == {"applied": 1}
    assert scene.writers() != before
    assert scene.redis.hget(scene.key, "verified").decode() == scene.redis.info("server")["run_id"]


@pytest.mark.long
@pytest.mark.parametrize("denied", [(), ("-hset",), ("-hgetall",)])
def test_worker_continues_without_checkpoints_if_the_acl_denies_them(scenes, own_valkey, caplog, denied):
    server = own_valkey()
    scene = scenes(server.url)
    rule = next(rule for rule in users(key_prefix=scene.outbox.prefix) if "outbox_consumer" in rule)
    scene.redis.execute_command(*rule.split(), ">secret", *denied)
    worker = scene.worker(redis_url=server.url.replace("://", "://outbox_consumer:secret@"), takeover_seconds=3)
    for _ in range(2):
        scene.apply(worker, 1)
        check(worker, 3)  # the warning may be repeated after a minute
    assert bool(scene.writers()) != bool(denied)
    warnings = [each.action for each in caplog.records if each.levelname == "WARNING"]
    assert warnings.count("checkpoints_denied") == len(denied)


@pytest.mark.long
def test_checkpoints_move_to_a_new_row_regularly(scene, monkeypatch, caplog):
    """Under a long-lived snapshot, each update of a row has to pass all of its old versions."""
    monkeypatch.setattr("consumer.worker.restores.checkpoints._CHECKPOINTS_PER_WRITER", 2)
    worker = scene.worker()
    for _ in range(4):
        scene.apply(worker, 1)
        check(worker)
    assert scene.production.db.execute("SELECT max(seq) FROM consumer_checkpoints").fetchone()[0] <= 2
    assert (scene.production.gaps(), actions(caplog)) == ([], set())
