"""A restored database takes over and receives the events that it lacks."""

from __future__ import annotations

import threading

import pytest

from consumer import Consumer, Order
from consumer.cli import app
from consumer.ledger import Ledger
from consumer.ledger.checkpoints import Checkpoints
from consumer.ledger.gaps import list_gaps
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.operations.doctor import examine
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.monitoring import detailed_overview
from outbox.doctor import Finding, dangerous
from outbox.errors import DatabaseUnavailable
from tests.support import cached_cli, loop_clock
from tests.support.clocks import age_consumer_tables
from tests.support.outbox_findings import redis_client, single
from tests.support.relay_harness import TOPIC, note
from tests.support.restores import TAKEOVER, actions, back_up_then_apply, check, refusal
from tests.support.waiting import eventually


@pytest.mark.long
def test_restored_database_is_refilled_once_the_previous_workers_are_inactive(scene, caplog):
    backup = back_up_then_apply(scene, scene.worker())
    scene.production.restore(backup)
    second = scene.worker()
    assert not refusal(second).is_copy
    assert not refusal(second).is_copy
    scene.age()
    scene.apply(second, 1)
    assert actions(caplog) >= {"database_restored"}
    assert "copy_refused" not in actions(caplog)
    assert len(scene.writers()) == 1


@pytest.mark.core
@pytest.mark.long
@pytest.mark.parametrize("idle", [True, False], ids=["found by the check", "found before an acknowledgement"])
def test_running_worker_takes_over_immediately_when_its_database_reverts(scene, idle):
    worker, sibling = scene.worker(), scene.worker()
    check(sibling)
    backup = back_up_then_apply(scene, worker)
    check(sibling)
    scene.production.restore(backup)
    if idle:
        check(worker)
    scene.apply(worker, 0 if idle else 1)
    scene.apply(sibling, 1)


@pytest.mark.long
def test_restore_is_refilled_although_redis_lost_the_checkpoints(scene):
    first = scene.worker()
    backup = back_up_then_apply(scene, first)
    first.close()
    wait_until_the_outbox_has_the_acknowledgements(scene)
    scene.production.restore(backup)
    scene.redis.delete(*scene.redis.scan_iter(f"{scene.outbox.prefix}*"))
    scene.apply(scene.worker(), 1)


@pytest.mark.long
def test_restore_is_refilled_although_redis_was_restored_to_the_same_time(scenes, own_valkey):
    server = own_valkey(settings={"appendonly": "no"})
    scene = scenes(server.url)
    first = scene.worker()
    scene.apply(first, 2)
    check(first)
    backup = scene.production.backup()
    scene.redis.save()
    scene.apply(first, 3)
    first.close()
    wait_until_the_outbox_has_the_acknowledgements(scene)
    server.kill()
    server.start()
    assert scene.writers()
    scene.production.restore(backup)
    scene.apply(scene.worker(), 1)


@pytest.mark.long
def test_takeover_is_repeated_after_a_crash_before_the_gap_is_stored(scene, monkeypatch):
    first = scene.worker()
    backup = back_up_then_apply(scene, first)
    scene.production.restore(backup)
    scene.age()
    with monkeypatch.context() as patch:
        patch.setattr(type(Ledger("ledger").gaps), "open", lambda _, db, *args: db.execute("SELECT 1 / 0"))
        with pytest.raises(DatabaseUnavailable):
            check(scene.worker())
    scene.apply(scene.worker(), 0)


@pytest.mark.long
def test_outcomes_are_verified_if_the_server_changes_before_their_checkpoint(scene, monkeypatch):
    """A pooler switches to a standby that has the previous checkpoint, but not the latest commit."""
    worker = scene.worker()
    scene.apply(worker, 1)
    backup, advance = scene.production.backup(), Checkpoints.advance

    def switch(*args):
        scene.production.restore(backup)
        monkeypatch.setattr("consumer.ledger.checkpoints._SERVER", "'standby'::text")
        monkeypatch.setattr(Checkpoints, "advance", advance)
        return advance(*args)

    monkeypatch.setattr(Checkpoints, "advance", switch)
    scene.apply(worker, 1)


@pytest.mark.long
def test_concurrent_outcomes_are_verified_if_the_server_changes_before_their_settlement(scene, monkeypatch):
    """The periodic check is the first to see the standby, while a finished event waits in the handler pool."""
    consumer, started = Consumer("ledger", topics=[TOPIC]), []

    @consumer.on("credited", order=Order.ANY)
    def credit(event, session):
        started.append(event.id)
        note(event, session)

    worker = scene.worker(consumer=consumer, concurrency=2)
    scene.apply(worker, 1)
    check(worker)
    backup = scene.production.backup()
    scene.publish(1)
    is_finished, run_items = threading.Event(), Processor.run_items

    def run_and_signal(*arguments):  # no server sees the end of the barrier that follows the commit
        run_items(*arguments)
        is_finished.set()

    monkeypatch.setattr(Processor, "run_items", run_and_signal)
    with scene.production.db.transaction():
        scene.production.db.execute("LOCK TABLE effects")
        eventually(lambda: (worker.run_once(), len(started) == 2)[1])
    eventually(is_finished.is_set)
    assert len(scene.production.effects()) == 2
    scene.production.restore(backup)
    monkeypatch.setattr("consumer.ledger.checkpoints._SERVER", "'standby'::text")
    check(worker)
    scene.apply(worker, 0)


@pytest.mark.long
def test_identical_copy_yields_and_production_gets_the_events_that_it_took(scene):
    production = scene.worker()
    scene.apply(production, 1)
    scene.age(1)
    copy = scene.database(scene.production.backup())
    copy.db.execute("UPDATE consumer_checkpoints SET server = NULL")  # as workers of earlier releases leave it
    staging = scene.worker(copy)
    scene.apply(staging, 2, copy)
    check(production)
    refusal(staging)
    scene.age()
    check(production)
    scene.apply(production, 1)
    assert len(copy.effects()) == 3


@pytest.mark.long
@pytest.mark.parametrize(("lasted", "is_permanent"), [(1, False), (120, True)])
def test_only_a_long_conflict_needs_an_operator(scene, lasted, is_permanent):
    production = scene.worker()
    moved = scene.database(back_up_then_apply(scene, production))
    worker = scene.worker(moved)
    refusal(worker)
    check(production)
    refusal(worker)
    scene.age()
    moved.db.execute(
        "UPDATE consumer_positions SET refused_until = now() - %s * interval '1 s', "
        "refused_since = now() - %s * interval '1 s'",
        (6 * TAKEOVER, (6 + lasted) * TAKEOVER),
    )
    if is_permanent:
        assert refusal(worker).is_permanent
        assert adopt(scene, moved).exit_code == 0
    scene.apply(worker, 1, moved)
    assert adopt(scene, moved).exit_code == 1


@pytest.mark.long
@pytest.mark.parametrize(("pause", "is_permanent"), [(5, True), (7, False)], ids=["quick restarts", "rehearsals"])
def test_only_a_continuous_conflict_becomes_permanent(scene, pause, is_permanent):
    production = scene.worker()
    green = scene.database(back_up_then_apply(scene, production))

    def conflict():
        worker = scene.worker(green)
        refusal(worker)
        check(production)
        assert refusal(worker).is_copy
        worker.close()

    conflict()
    green.db.execute("UPDATE consumer_positions SET refused_since = now() - %s * interval '1 s'", (112 * TAKEOVER,))
    for _ in range(2):
        age_consumer_tables(green.db, pause * TAKEOVER)
        conflict()
    age_consumer_tables(green.db, 7 * TAKEOVER)
    if is_permanent:
        conflict()
    production.close()
    if is_permanent:
        assert refusal(scene.worker(green)).is_permanent
    else:
        scene.apply(scene.worker(green), 1, green)


def adopt(scene, database):
    return cached_cli.invoke(
        app, ["adopt", "ledger", "--yes"], env={"DATABASE_URL": database.url, "REDIS_URL": scene.outbox.redis_url}
    )


def wait_until_the_outbox_has_the_acknowledgements(scene):
    """From then on, the relay does not republish those events by itself."""
    query = "SELECT min(acked) = (SELECT max(seq) FROM outbox_batch) FROM outbox_group"
    eventually(lambda: scene.relay.run_once() and scene.outbox.one(query))


@pytest.mark.long
def test_doctor_reports_a_copy_and_a_restore(scene):
    def level(database):
        settings = ConsumerSettings(
            database_url=database.url,
            redis_url=scene.outbox.redis_url,
            key_prefix=scene.outbox.prefix,
            takeover_seconds=TAKEOVER,
        )
        (found,) = [each for each in examine(scene.consumer, settings) if each.code in ("database-copy", "checkpoints")]
        return found.code, found.level

    copy = scene.database(back_up_then_apply(scene, scene.worker()))
    assert level(scene.production) == ("checkpoints", "ok")
    assert level(copy) == ("database-copy", "error")
    now_ms = scene.redis.time()[0] * 1000
    scene.redis.hset(scene.key, "f" * 32, f"1:{now_ms + 1000}:{now_ms}")  # a foreign writer that joined later
    assert level(scene.production) == ("database-copy", "warning")
    scene.age()
    assert level(copy) == ("checkpoints", "error")
    assert dangerous(Finding("checkpoints", "error", "", ""))  # --strict stops a copy while production is down


@pytest.mark.long
def test_doctor_warns_if_scripts_cannot_identify_the_redis_server(database_url, own_valkey):
    def level():
        settings = ConsumerSettings(database_url=database_url, redis_url=server.url)
        return single(examine(Consumer("wallet", topics=[TOPIC]), settings), "checkpoints").level

    server = own_valkey()
    assert level() == "ok"
    redis_client(server).execute_command("ACL", "SETUSER", "default", "-info")
    assert level() == "warning"


@pytest.mark.long
def test_failover_during_a_backfill_does_not_skip_its_page(scene):
    """The gap is polled, and closed on the strength of Redis, before the next check notices the failover."""
    first = scene.worker()
    backup = back_up_then_apply(scene, first)
    first.close()
    scene.production.restore(backup)
    worker = scene.worker()
    for _ in range(3):
        check(worker)
    standby = scene.production.backup()
    scene.apply(worker, 0)
    scene.production.restore(standby)
    loop_clock.advance(TAKEOVER / 10)  # the poll of the gaps is due, but the check is not
    worker.run_once()
    check(worker)
    scene.apply(worker, 0)


@pytest.mark.long
def test_unused_topic_is_not_reported_after_a_restore(scene):
    consumer = Consumer("ledger", topics=[TOPIC, "refunds"])
    consumer.on("credited", order=Order.ANY)(note)
    worker = scene.worker(consumer=consumer)
    scene.production.restore(back_up_then_apply(scene, worker))
    check(worker)
    scene.production.db.execute("UPDATE consumer_gaps SET progress_at = progress_at - interval '1 hour'")
    gaps = list_gaps(scene.production.db, "public")
    found = {gap.stream: summarize_gap(gap) for gap in gaps if gap.state == "pending"}
    assert (found[TOPIC].condition, found["refunds"]) == ("stalled", None)


@pytest.mark.long
def test_status_fails_while_a_database_is_refused(scene):
    def codes():
        found = detailed_overview(scene.outbox.settings(), redis_seconds=30)
        return {each.code for each in problems(found) if each.level == "error"}

    active = scene.worker()
    refused = scene.worker(scene.database(back_up_then_apply(scene, active)))
    refusal(refused)
    assert "database-copy" not in codes()
    check(active)
    refusal(refused)
    check(active)
    assert "database-copy" in codes()
