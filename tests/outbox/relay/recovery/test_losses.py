"""Announcing data loss in Redis: the warning, the record and the status."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import pytest

from consumer import Consumer
from outbox.cli.status_text import status_lines
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge import losses as loss_rules
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.models import RedisLoss
from outbox.diagnostics.monitoring import detailed_overview
from outbox.diagnostics.read.redis import read_losses
from outbox.embedded import ValkeyServer
from outbox.errors import TransportUnavailable
from outbox.metrics import Metrics
from outbox.operations import admin
from outbox.postgres.schema import Branch
from outbox.relay import Relay
from outbox.transport import Marker, Part, Router
from outbox.transport.losses import EXPIRY_SECONDS
from outbox.transport.redis import acl
from outbox.transport.reports import REPORTS_KEY
from tests.outbox.relay.groups import ManualGroup
from tests.support.dashboard import client, log_in
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.teams import Team
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

QUEUE = "queue/mail"
Snapshot = dict[bytes, bytes]


@pytest.fixture
def database_template(partitioned_template: str) -> str:
    return partitioned_template


@pytest.fixture
def shared_tables() -> str:
    return ""


def redis_losses(router, topics):
    return loss_rules.redis_losses(read_losses(router, topics), time.time())


def snapshot(harness: RelayHarness) -> Snapshot:
    return {key: harness.redis.dump(key) for key in harness.redis.scan_iter(f"{harness.prefix}*")}


def flush(harness: RelayHarness) -> None:
    harness.redis.delete(*harness.redis.scan_iter(f"{harness.prefix}*"))


def revert(harness: RelayHarness, saved: Snapshot) -> None:
    """Do what a restart from a snapshot or a failover to a lagging replica does."""
    flush(harness)
    for key, value in saved.items():
        harness.redis.restore(key, 0, value)


def make_due(relay: Relay) -> Relay:
    relay._lease._timer.trigger()
    relay._context.marker_check.trigger()
    relay._inspector.timer.trigger()
    return relay


def run(relay: Relay) -> None:
    """Run all periodic checks, and publish everything."""
    drain(make_due(relay))
    drain(make_due(relay))


def publish(harness: RelayHarness, relay: Relay, batches: int = 1, **fields: Any) -> None:
    for _ in range(batches):
        harness.write(**fields)
        run(relay)


def warnings(caplog: pytest.LogCaptureFixture) -> int:
    return sum(
        getattr(each, "action", "") == "redis_data_lost" and each.levelname == "WARNING" for each in caplog.records
    )


def loss_of(harness: RelayHarness, **options: Any) -> RedisLoss:
    [loss] = monitoring.status(harness.settings(**options)).redis_losses
    return loss


def levels(harness: RelayHarness) -> list[str]:
    return [each.level for each in problems(detailed_overview(harness.settings())) if each.code == "redis-data-lost"]


def assert_quiet(harness: RelayHarness, caplog: pytest.LogCaptureFixture, **options: Any) -> None:
    assert warnings(caplog) == 0
    status = monitoring.status(harness.settings(**options))
    assert (status.redis_losses, status.redis_error) == ([], None)


def shift_record(router: Router, seconds: int) -> None:
    assert router.losses
    [(identity, record)] = router.losses.read().items()
    router.losses.write(identity, replace(record, detected_at=record.detected_at - seconds))


@pytest.fixture(autouse=True)
def _long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.diagnostics.monitoring.REDIS_TIMEOUT_SECONDS", 30)


@pytest.fixture
def router(harness: RelayHarness) -> Iterator[Router]:
    with closing(Router.from_url(harness.redis_url, prefix=harness.prefix)) as created:
        yield created


def start_recovery(harness: RelayHarness, relay: Relay) -> None:
    """Let a relay detect a loss and republish one batch."""
    length = harness.length()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(relay._context.stopping, "is_set", lambda: harness.length() > length)
        make_due(relay).run_once()


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running relay", "no relay"])
def test_flush_is_announced_once(harness: RelayHarness, caplog: pytest.LogCaptureFixture, is_restarted: bool) -> None:
    options = {"lanes": {TOPIC: 4}}
    relay = harness.relay(**options)
    harness.fill(40)
    publish(harness, relay, topic=QUEUE, key=None, version=None)
    assert_quiet(harness, caplog, **options)
    before = int(time.time())
    flush(harness)
    run(harness.relay(**options) if is_restarted else relay)
    run(harness.relay(**options))
    loss = loss_of(harness, **options)
    assert warnings(caplog) == 1
    assert (loss.recovery, loss.topics) == ("complete", [TOPIC, QUEUE])
    assert loss.seconds <= time.time() - before
    assert levels(harness) == []
    [line] = [each for each in status_lines(detailed_overview(harness.settings())) if loss.detected_at in each]
    assert "directly" in line
    assert b'outbox_redis_loss_seconds{recovery="complete"}' in Metrics(harness.settings()).render()[0]


def test_lease_that_is_checked_after_the_markers_gives_no_second_warning(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    relay = harness.relay()
    publish(harness, relay)
    flush(harness)
    relay._lease._timer.reset(3600)
    relay._context.marker_check.trigger()
    drain(relay)
    assert warnings(caplog) == 1
    run(relay)
    assert warnings(caplog) == 1


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running relay", "no relay"])
@pytest.mark.parametrize("is_reverted", [False, True], ids=["deleted", "reverted"])
def test_loss_of_one_stream_is_announced(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, is_reverted: bool, is_restarted: bool
) -> None:
    relay = harness.relay()
    group = ManualGroup(harness)
    ManualGroup(harness, "stopped")
    publish(harness, relay, topic="intact")
    publish(harness, relay)
    saved = snapshot(harness)
    publish(harness, relay, 2)
    group.take()
    run(relay)
    if is_reverted:
        revert(harness, saved)
    else:
        harness.redis.delete(harness.key())
    run(harness.relay() if is_restarted else relay)
    loss = loss_of(harness)
    assert (warnings(caplog), loss.recovery, loss.topics) == (1, "complete", [TOPIC])


def test_markers_are_remembered_across_an_outage(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relay = harness.relay()
    publish(harness, relay)
    saved = snapshot(harness)
    publish(harness, relay)
    relay._sleep_error = TransportUnavailable("gone", "gone")
    with pytest.raises(TransportUnavailable):
        relay.run_once()
    revert(harness, saved)
    run(relay)
    assert warnings(caplog) == 1


def test_removed_entries_are_recorded(harness: RelayHarness) -> None:
    relay = harness.relay()
    ManualGroup(harness)
    publish(harness, relay, 3)
    harness.redis.xtrim(harness.key(), maxlen=1, approximate=False)
    run(relay)
    assert loss_of(harness).recovery == "complete"


def test_flush_of_an_idle_outbox_is_complete(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relay = harness.relay()
    publish(harness, relay)
    harness.db.execute("DELETE FROM public.outbox")  # retention keeps the newest batch, but not its rows
    harness.db.execute("UPDATE public.outbox_batch SET sealed_at = now() - interval '1 year'")
    flush(harness)
    run(relay)
    assert (warnings(caplog), loss_of(harness).recovery) == (1, "complete")


@pytest.mark.parametrize("is_running", [False, True], ids=["restarted relay", "second relay"])
def test_another_relay_finishes_a_recovery(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, router: Router, is_running: bool
) -> None:
    first = harness.relay()
    second = harness.relay()
    group = ManualGroup(harness)
    ManualGroup(harness, "stopped")
    publish(harness, first, 3)
    group.take()
    run(first)
    if is_running:
        run(second)
    flush(harness)
    start_recovery(harness, first)
    shift_record(router, 600)
    unfinished = loss_of(harness)
    assert (unfinished.recovery, unfinished.unfinished_topics) == ("unfinished", [TOPIC])
    assert levels(harness) == ["error"]
    run(second)
    run(first)
    finished = loss_of(harness)
    assert (warnings(caplog), finished.recovery, finished.detected_at) == (1, "complete", unfinished.detected_at)
    assert harness.ids() == harness.outbox()


def test_verdict_follows_the_marker_if_a_relay_does_not_update_the_record(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = harness.relay(name="eu")
    publish(harness, relay, 3)
    flush(harness)
    monkeypatch.setattr("outbox.relay.recovery.losses.LossTracker.record_progress", lambda *_: None)
    run(relay)
    assert loss_of(harness).recovery == "complete"


@pytest.mark.parametrize("is_finished", [False, True], ids=["during the recovery", "after it"])
@pytest.mark.parametrize("is_flush", [False, True], ids=["one stream", "flush"])
def test_second_loss_is_announced(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, is_flush: bool, is_finished: bool
) -> None:
    relay = harness.relay()
    publish(harness, relay, 3)
    flush(harness)
    start_recovery(harness, relay)
    if is_finished:
        run(relay)
    if is_flush:
        flush(harness)
    else:
        harness.redis.delete(harness.key())
    run(relay)
    assert (warnings(caplog), loss_of(harness).recovery) == (2, "complete")


def test_paused_stream_stays_unfinished_without_more_warnings(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = harness.relay()
    group = ManualGroup(harness)
    publish(harness, relay)
    group.take()
    publish(harness, relay)
    flush(harness)
    with monkeypatch.context() as patch:
        patch.setattr("outbox.relay.memory_limits.MemoryLimits.check", lambda *_: {TOPIC})
        run(relay)
        run(harness.relay())
        assert levels(harness) == ["error"]
    run(relay)
    assert (warnings(caplog), levels(harness)) == (1, [])


def test_deleted_rows_make_a_recovery_incomplete(harness: RelayHarness, router: Router) -> None:
    relay = harness.relay()
    publish(harness, relay, 2)
    harness.db.execute("DELETE FROM public.outbox WHERE version = 1")
    flush(harness)
    run(relay)
    loss = loss_of(harness)
    assert (loss.recovery, loss.incomplete_topics, levels(harness)) == ("incomplete", [TOPIC], ["error"])
    shift_record(router, 86_400)
    assert levels(harness) == ["warning"]


def test_each_team_sees_the_losses_of_its_topics(
    harness: RelayHarness, router: Router, other_databases: Callable[[], str]
) -> None:
    with RelayHarness(other_databases(), harness.redis_url, harness.prefix) as other:
        relay = harness.relay()
        named = other.relay(name="eu")
        publish(harness, relay, 2)
        publish(other, named, topic="prices")
        flush(harness)
        start_recovery(harness, relay)
        run(named)
        assert (loss_of(other).outbox, loss_of(other).recovery) == ("eu", "complete")
    assert loss_of(harness).recovery == "unfinished"
    assert [(each.recovery, each.is_own) for each in redis_losses(router, [TOPIC])] == [("unfinished", False)]
    assert [(each.recovery, each.outbox) for each in redis_losses(router, ["prices"])] == [("complete", "eu")]
    assert redis_losses(router, ["unrelated"]) == []


@pytest.mark.parametrize("branches", [["consumer"], ["consumer", "outbox"]], ids=["consumer only", "own outbox"])
def test_consuming_team_sees_the_loss_without_the_producers_database(
    harness: RelayHarness, migrated_databases: Callable[..., str], branches: list[Branch]
) -> None:
    relay = harness.relay()
    publish(harness, relay, 2)
    with ExitStack() as stack:
        team = Team(migrated_databases(*branches), harness.redis_url, harness.prefix, stack)
        consumer = Consumer("billing", topics=[TOPIC])
        consumer.ignore("credited")
        team.start(consumer)
    flush(harness)
    start_recovery(harness, relay)
    assert team.levels()["redis-data-lost"] == "error"
    run(relay)
    assert "redis-data-lost" not in team.levels()
    assert loss_of(harness).detected_at in team.run("status").stdout


def test_overview_shows_the_recovery(harness: RelayHarness) -> None:
    def overview() -> str:
        browser = client(harness.database_url, harness.redis_url, key_prefix=harness.prefix, sources=None)
        log_in(browser)

        def loaded_page() -> str | None:
            page = browser.get("/").text
            return None if "Data will be available" in page else page  # on a busy machine, its query can time out

        return eventually(loaded_page)

    relay = harness.relay()
    publish(harness, relay, 2)
    assert "Redis lost data" not in overview()
    flush(harness)
    start_recovery(harness, relay)
    assert "Republishing is unfinished" in overview()
    run(relay)
    page = overview()
    assert page.count(loss_of(harness).detected_at) == 1
    assert "was republished" in page


@pytest.mark.parametrize("topic", [TOPIC, QUEUE])
def test_generated_acl_users_can_share_the_record(
    database_url: str, own_valkey: Callable[..., ValkeyServer], topic: str
) -> None:
    server = own_valkey()

    def url_of(kind: str) -> str:
        return server.url.replace("://", f"://outbox_{kind}:secret@")

    with RelayHarness(database_url, server.url) as harness:
        for command in acl.users([topic]):
            harness.redis.execute_command(*command.split(), ">secret")
        relay = harness.relay(redis_url=url_of("relay"))
        publish(harness, relay, topic=topic, key=None, version=None)
        harness.redis.flushall()
        run(relay)
        assert loss_of(harness, redis_url=url_of("monitor")).recovery == "complete"
        with closing(Router.from_url(url_of("consumer"))) as router:
            assert [each.recovery for each in redis_losses(router, [topic])] == ["complete"]


def test_record_expires(harness: RelayHarness, router: Router) -> None:
    relay = harness.relay()
    publish(harness, relay)
    flush(harness)
    run(relay)
    shift_record(router, EXPIRY_SECONDS)
    assert redis_losses(router, [TOPIC]) == []
    run(harness.relay())
    assert not harness.redis.exists(harness.prefix + REPORTS_KEY)


def test_other_readers_skip_the_record_and_malformed_ones_are_ignored(harness: RelayHarness, router: Router) -> None:
    relay = harness.relay()
    publish(harness, relay)
    flush(harness)
    harness.redis.hset(harness.prefix + REPORTS_KEY, mapping={"@loss a": b"\xff", "@loss b": '1 {"detected_at": -1}'})
    run(relay)
    assert router.reports
    assert router.workers
    assert (router.reports.read(), router.reports.read_pending_gaps(), router.workers.read()) == ({}, {}, [])
    router.workers.survey()
    assert loss_of(harness).recovery == "complete"


def test_unwritable_record_does_not_hinder_publishing(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relay = harness.relay()
    publish(harness, relay, 2)
    flush(harness)
    harness.redis.set(harness.prefix + REPORTS_KEY, "wrong type")
    run(relay)
    assert harness.ids() == harness.outbox()
    assert monitoring.status(harness.settings()).redis_error is None
    harness.redis.delete(harness.prefix + REPORTS_KEY)
    relay._inspector._catch_up._losses._backoff.trigger()
    run(relay)
    assert (warnings(caplog), loss_of(harness).recovery) == (1, "complete")


def test_idle_relay_does_not_access_the_record(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    relay = harness.relay()
    publish(harness, relay)
    flush(harness)
    run(relay)
    monkeypatch.delattr("outbox.transport.losses.run_command")
    run(relay)
    publish(harness, relay)


def test_ordinary_operation_is_quiet(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    run(harness.relay())
    relay = harness.relay(name="eu", stream_keep_seconds=0)  # naming an unused outbox gives it another lease
    publish(harness, relay, 2)
    publish(harness, relay, topic="new")
    revert(harness, snapshot(harness))  # a restart with persistence
    run(relay)
    publish(harness, harness.relay())
    publish(harness, relay)
    assert_quiet(harness, caplog)


def test_trimming_and_a_lane_change_are_quiet(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relay = harness.relay(stream_keep_seconds=0)
    group = ManualGroup(harness)
    publish(harness, relay, 2)
    group.take()
    publish(harness, relay, topic="other")
    assert harness.length() == 0
    harness.db.execute("DELETE FROM public.outbox_stream WHERE stream = %s", (TOPIC,))  # its batches have expired
    publish(harness, harness.relay(lanes={TOPIC: 2}))
    assert_quiet(harness, caplog)


@pytest.mark.parametrize("is_delivered", [False, True], ids=["lost request", "lost reply"])
def test_interrupted_first_publication_is_quiet(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, router: Router, is_delivered: bool
) -> None:
    relay = harness.relay(transport=router)
    publish(harness, relay, topic="other")
    send = router.publish

    def interrupt(parts: Sequence[Part]) -> None:
        if is_delivered:
            send(parts)
        raise TransportUnavailable("gone", "gone")

    harness.write()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(router, "publish", interrupt)
        with pytest.raises(TransportUnavailable):
            relay.run_once()
    run(harness.relay())
    run(relay)
    assert harness.ids() == harness.outbox()
    assert_quiet(harness, caplog)


def test_new_epoch_that_moves_the_marker_back_is_quiet(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, router: Router
) -> None:
    first = harness.relay()
    second = harness.relay()
    group = ManualGroup(harness)
    ManualGroup(harness, "stopped")
    publish(harness, first, 3)
    group.take()
    run(first)
    run(second)
    admin.new_epoch(harness.settings())
    start_recovery(harness, harness.relay())
    marker = router.markers([TOPIC])[TOPIC]
    assert isinstance(marker, Marker)
    assert (marker.epoch, marker.seq) == (2, 1)
    start_recovery(harness, harness.relay())
    run(second)
    assert_quiet(harness, caplog)
