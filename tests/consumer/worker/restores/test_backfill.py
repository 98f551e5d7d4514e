"""Backfill of gaps, with a real relay and real workers."""

from __future__ import annotations

import json
import logging
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from consumer import Consumer
from consumer.cli import app
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker.restores import gaps as gap_tracking
from outbox import Job, record
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.read.ledger import stored_consumers
from outbox.diagnostics.trace import trace
from outbox.embedded import ValkeyServer
from outbox.errors import SettingsError
from outbox.operations.replay import Selection, replay
from outbox.relay.recovery.backfill_range import BackfillRange
from outbox.store import Store
from outbox.telemetry import OpenGaps
from outbox.transport import streams_of
from outbox.transport.redis import acl
from outbox.transport.redis.backfill import BackfillRequest
from outbox.transport.redis.usage import MemoryUsage, NodeMemory
from tests.support import cached_cli, loop_clock
from tests.support.backfill import BackfillHarness, handlers
from tests.support.cluster import Cluster
from tests.support.relay_harness import TOPIC
from tests.support.restore import records
from tests.support.waiting import eventually

QUEUE = f"queue/{TOPIC}"
REPLAY = f"{TOPIC}:@ledger"


@pytest.fixture(autouse=True)
def short_intervals_and_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("_IDLE_SECONDS", 0.05), ("_BUSY_SECONDS", 0.0), ("_RESEND_SECONDS", 0.05)):
        monkeypatch.setattr(gap_tracking, name, value)
    monkeypatch.setattr(gap_tracking, "HOLD_SECONDS", 600)
    monkeypatch.setattr("outbox.relay.recovery.backfill._PAGE_EVENTS", 5)


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[BackfillHarness]:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)
    with BackfillHarness(database_url, redis_url, prefix) as created:
        yield created


def restored(site: BackfillHarness, **options: Any) -> tuple[list[str], str]:
    """Deliver 20 events and lose the last 14. Return all IDs, and the position before the lost ones."""
    site.start_relay(**options)
    kept = site.deliver(6)
    position = site.position()
    site.lose(lost := site.deliver(14))
    return kept + lost, position


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [getattr(each, "action", "") for each in caplog.records if each.levelno >= logging.WARNING]


def flush(site: BackfillHarness) -> None:
    site.redis.delete(*site.redis.scan_iter(f"{site.prefix}*"))


def command(*arguments: str) -> Any:
    result = cached_cli.invoke(app, [*arguments, "--json"], catch_exceptions=False)
    return json.loads(result.stdout)


def levels(site: BackfillHarness, consumer: Consumer) -> list[str]:
    """Return the levels of the gap problems in `outbox status`, which `consumer doctor` must also report."""
    found = stored_consumers(site.db, "public").get(consumer.name)
    problems = [each.level for each in consumer_problems(found) if each.code == "consumer-gap"] if found else []
    settings = ConsumerSettings(database_url=site.database_url, redis_url=site.redis_url, key_prefix=site.prefix)
    assert [each.level for each in examine(consumer, settings) if each.code == "consumer-gap"] == (problems or ["ok"])
    return problems


def test_open_keeps_the_earliest_start_and_the_gravest_cause(site: BackfillHarness) -> None:
    seen = []
    for after, cause in (("10/10:a", "unverified"), ("9/9:a", "restored"), ("11/11:a", "late"), (None, "unverified")):
        site.open_gap(after, cause)
        seen += site.gaps()
    assert [(gap.after, gap.cause) for gap in seen] == [
        ("10/10:a", "unverified"),
        ("9/9:a", "restored"),
        ("9/9:a", "restored"),
        (None, "restored"),
    ]
    assert len({gap.request for gap in seen}) == 4


@pytest.mark.long
def test_restored_events_are_applied_before_newer_ones(site: BackfillHarness, caplog: pytest.LogCaptureFixture) -> None:
    ids, position = restored(site)
    site.open_gap(position, "restored")
    site.start_worker(handlers(), batch_size=3)
    site.running[-1].run_once()
    ids += site.write(3)
    lengths = []
    site.run_until(lambda: lengths.append(site.length(REPLAY)) or (len(site.applied()) == 23 and not site.gaps()))
    assert site.applied() == ids
    assert 0 < max(lengths) <= 8  # one page of two batches
    assert warnings(caplog) == ["gap_backfilling"]


@pytest.mark.long
@pytest.mark.parametrize(
    "fault", ["flush", pytest.param("replay stream", marks=pytest.mark.extended), "trim", "reply", "restart", "reopen"]
)
def test_backfill_survives_a_fault_after_a_page_is_published(site: BackfillHarness, fault: str) -> None:
    ids, position = restored(site)
    site.open_gap(position, "restored")
    relay, worker = site.running[0], site.start_worker(handlers())
    site.run_until(lambda: site.gaps()[0].after != position and not site.length(REPLAY))
    site.running.remove(worker)
    worker.run_once()
    site.run_until(lambda: site.length(REPLAY))
    site.running.append(worker)
    if fault == "flush":
        flush(site)
    elif fault == "replay stream":
        site.redis.delete(site.key(REPLAY))
    elif fault == "trim":
        site.redis.xtrim(site.key(REPLAY), maxlen=1, approximate=False)
    elif fault == "reply":
        assert site.redis.delete(f"{site.key(REPLAY)}:backfill:ledger")
    elif fault == "restart":
        site.stop(relay), site.stop(worker)
        site.start_relay(), site.start_worker(handlers())
    else:
        site.lose(ids[:2])
        site.open_gap(None, "restored")
    site.run_until(lambda: not site.gaps())
    assert sorted(site.applied()) == sorted(ids)


@pytest.mark.extended
def test_lanes_are_backfilled_by_several_workers_and_relays(site: BackfillHarness) -> None:
    backfill_lanes(site)


@pytest.mark.long
def test_lanes_are_backfilled_in_a_cluster(database_url: str) -> None:
    with (
        Cluster(replicas=False) as cluster,
        BackfillHarness(database_url, cluster.url, client=cluster.clients[0]) as site,
    ):
        backfill_lanes(site)


def backfill_lanes(site: BackfillHarness) -> None:
    lanes = {TOPIC: 3}
    site.start_relay(lanes=lanes)
    site.lose(ids := site.deliver(30, lanes=lanes))
    for stream in streams_of(TOPIC, 3):
        site.open_gap(None, "restored", stream)
    site.start_relay(lanes=lanes)
    site.start_worker(handlers(), lanes=lanes), site.start_worker(handlers(), lanes=lanes)
    site.run_until(lambda: not site.gaps())
    assert sorted(site.applied()) == sorted(ids)


@pytest.mark.long
def test_backfill_needs_only_the_generated_acl(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    with BackfillHarness(database_url, server.url) as site:
        for rule in acl.users([TOPIC]):
            site.redis.execute_command(*rule.split(), ">pw")
        ids, position = restored(site, redis_url=server.url.replace("://", "://outbox_relay:pw@"))
        site.open_gap(position, "unverified")
        site.start_worker(handlers(), redis_url=server.url.replace("://", "://outbox_consumer:pw@"))
        site.run_until(lambda: not site.gaps())
        assert site.applied() == ids


@pytest.mark.long
def test_earlier_acl_keeps_delivering_with_one_warning(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    server = own_valkey()
    with BackfillHarness(database_url, server.url) as site:
        for rule in acl.users([TOPIC]):
            site.redis.execute_command(*rule.split(), ">pw", "-hgetall", *(["-hset"] * ("outbox_consumer" in rule)))
        site.start_relay(redis_url=server.url.replace("://", "://outbox_relay:pw@"))
        site.start_worker(handlers(start="earliest"), redis_url=server.url.replace("://", "://outbox_consumer:pw@"))
        ids = site.write(3)
        site.run_until(lambda: site.applied() == ids)
        assert len(records(caplog, "backfill_denied")) == 1
        assert site.conditions() == ["backfilling"]


@pytest.mark.long
def test_nothing_is_backfilled_while_redis_is_low_on_memory(
    site: BackfillHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, position = restored(site)
    site.open_gap(position, "restored")
    site.start_worker(handlers()).run_once()
    with monkeypatch.context() as patch:
        patch.setattr(MemoryUsage, "nodes", lambda _: {"": NodeMemory(0.99, 1 << 30)})
        eventually(lambda: site.running[0].run_once() and not site.redis.exists(f"{site.key()}:backfill"))
        assert not site.length(REPLAY)
    site.run_until(lambda: not site.gaps())
    assert site.applied() == ids


@pytest.mark.long
def test_position_of_another_outbox_starts_at_the_beginning(site: BackfillHarness) -> None:
    ids, _ = restored(site)
    site.open_gap("5/5:00000000", "restored")
    site.start_worker(handlers())
    site.run_until(lambda: not site.gaps())
    assert site.applied() == ids


@pytest.mark.long
def test_unverified_gap_is_quiet_if_nothing_is_missing(site: BackfillHarness, caplog: pytest.LogCaptureFixture) -> None:
    site.start_relay()
    ids = site.deliver(12)
    site.deliver(2, type="noise")
    flush(site)
    ids += site.write(9)
    site.open_gap(None, "unverified")
    site.start_worker(handlers(), batch_size=2)
    site.run_until(lambda: len(site.applied()) == 21 and not site.gaps())
    assert site.applied() == ids
    assert site.router.inspect(REPLAY).marker is None
    assert warnings(caplog) == ["redis_data_lost"]


@pytest.mark.long
def test_unverified_gap_is_refilled_if_events_are_missing(
    site: BackfillHarness, caplog: pytest.LogCaptureFixture
) -> None:
    ids, position = restored(site)
    flush(site)
    site.open_gap(position, "unverified")
    site.start_worker(handlers())
    site.run_until(lambda: not site.gaps())
    assert site.applied() == ids
    assert sorted(warnings(caplog)) == ["gap_backfilling", "redis_data_lost"]


@pytest.mark.long
def test_without_a_reply_new_events_resume_and_the_gap_is_reported(
    site: BackfillHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ids, position = restored(site)
    monkeypatch.setattr("outbox.relay.recovery.backfill.BackfillServer.run_due", lambda *_: None)
    site.open_gap(position, "restored")
    new, measurements = site.write(2), list[Any]()
    site.start_worker(handlers(), observer=measurements.append)
    site.run_until(lambda: site.length() == 2 and site.redis.exists(f"{site.key()}:backfill"))
    assert site.applied() == ids[:6]
    monkeypatch.setattr(gap_tracking, "HOLD_SECONDS", 0)
    site.db.execute("UPDATE public.consumer_gaps SET progress_at = now() - interval '1 hour'")
    site.run_until(lambda: site.applied() == ids[:6] + new and records(caplog, "gap_stalled"))
    assert dict([each for each in measurements if isinstance(each, OpenGaps)][-1].conditions)["stalled"] == 1
    assert levels(site, handlers()) == ["error"]


@pytest.mark.long
@pytest.mark.parametrize("cause", ["restored", "unverified"])
def test_expired_events_are_reported_until_dismissed(site: BackfillHarness, cause: Any) -> None:
    ids, position = restored(site)
    site.db.execute("DELETE FROM public.outbox WHERE event_id = ANY (%s::uuid[])", (ids[:10],))
    site.db.execute("DELETE FROM public.outbox_stream WHERE seq <= 3; DELETE FROM public.outbox_batch WHERE seq <= 3")
    site.open_gap(position, cause)
    site.start_worker(handlers())
    site.run_until(lambda: [gap.state for gap in site.gaps()] == ["expired"])
    assert site.applied() == ids[:6] + ids[10:]
    assert levels(site, handlers()) == ["error"]
    assert [gap["condition"] for gap in command("gaps", "list")["gaps"]] == ["expired"]
    assert command("gaps", "dismiss", "ledger", "--yes")["dismissed"] == 1
    assert levels(site, handlers()) == []


def test_pending_gap_is_dismissed_only_on_request(site: BackfillHarness) -> None:
    site.open_gap(None, "restored")
    for arguments in ((), ("--pending", "--stream", "other")):
        with pytest.raises(SettingsError):
            command("gaps", "dismiss", "ledger", "--yes", *arguments)
    assert command("gaps", "dismiss", "ledger", "--yes", "--pending")["dismissed"] == 1


def test_dismissing_the_wait_for_start_releases_cleanup_without_a_worker(site: BackfillHarness) -> None:
    site.open_gap(None, "unverified")
    site.db.execute("UPDATE public.consumer_gaps SET state = 'skipped', events = 3")
    assert [gap.needs_start for gap in site.gaps()] == [True]
    site.router.reports.write_pending_gaps("ledger", [TOPIC])
    command("gaps", "dismiss", "ledger", "--yes")
    assert not site.router.reports.read_pending_gaps()["ledger"].streams


def test_dismissal_withdraws_the_request_that_a_relay_has_yet_to_serve(site: BackfillHarness) -> None:
    site.open_gap(None, "restored")
    channel = site.router.backfills
    for name in ("ledger", "other"):
        channel.send(name, TOPIC, BackfillRequest(id=uuid.uuid4(), mode="publish"))
    command("gaps", "dismiss", "ledger", "--yes", "--pending")
    assert list(channel.requests([TOPIC])) == [("other", TOPIC)]


@pytest.mark.long
@pytest.mark.parametrize("redis_lost", [False, True])
def test_finished_jobs_wait_for_an_operator(
    site: BackfillHarness, redis_lost: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.recovery.backfill._REPLY_BYTES", 20)
    clerk = handlers(queues=[TOPIC])
    site.start_relay()
    kept = site.deliver(2, clerk, topic=QUEUE)
    site.lose(lost := site.deliver(9, clerk, topic=QUEUE))
    with site.db.transaction():
        record(site.db, Job(queue=TOPIC, type="credited", payload={}, run_at=datetime(2999, 1, 1, tzinfo=UTC)))
    queued = site.write(3, topic=QUEUE)
    site.run_until(lambda: site.router.inspect(QUEUE).length == 4)
    if redis_lost:
        flush(site)
    site.open_gap(None, "unverified" if redis_lost else "restored", QUEUE)
    site.start_worker(clerk, dead_letter_limit=2)
    site.run_until(lambda: not site.gaps())
    site.stop(site.running[-1])
    site.start_worker(clerk, dead_letter_limit=2)
    queued += site.write(1, topic=QUEUE)
    site.run_until(lambda: len(site.applied()) == 6)
    assert sorted(site.applied()) == sorted(kept + queued)
    letters = site.db.execute("SELECT event_id::text, reason FROM public.dead_letters").fetchall()
    assert dict(letters) == dict.fromkeys(lost, "restored")
    command("dead", "requeue", "ledger", "--id", lost[0], "--yes")
    site.run_until(lambda: lost[0] in site.applied())


@pytest.mark.long
def test_finished_jobs_reach_the_on_dead_callback(site: BackfillHarness) -> None:
    clerk, seen = handlers(queues=[TOPIC]), []
    clerk.on_dead(lambda job, failure, session: seen.append((str(job.id), failure.reason)))
    site.start_relay()
    site.lose(lost := site.deliver(3, clerk, topic=QUEUE))
    site.open_gap(None, "restored", QUEUE)
    site.start_worker(clerk)
    site.run_until(lambda: site.db.execute("SELECT FROM public.dead_letters").rowcount == 3)
    assert (sorted(seen), site.applied()) == ([(job_id, "restored") for job_id in sorted(lost)], [])


@pytest.mark.core
@pytest.mark.long
@pytest.mark.parametrize("redis_lost", [False, True])
def test_start_earliest_backfills_a_new_consumer_in_order(
    site: BackfillHarness, redis_lost: bool, caplog: pytest.LogCaptureFixture
) -> None:
    site.start_relay()
    site.lose(ids := site.deliver(14))
    if redis_lost:
        flush(site)
    ids += site.write(3)
    site.start_worker(handlers("late", start="earliest"))
    site.run_until(lambda: len(site.applied()) == 17 and not site.gaps())
    assert site.applied() == ids
    assert warnings(caplog) == (["redis_data_lost"] if redis_lost else [])


@pytest.mark.long
@pytest.mark.parametrize("remedy", ["replay", "earliest", "dismiss"])
def test_events_skipped_under_0_8_0_are_reported_until_resolved(
    site: BackfillHarness, remedy: str, caplog: pytest.LogCaptureFixture
) -> None:
    site.start_relay()
    site.lose(skipped := site.deliver(10))
    received = site.write(3)
    site.run_until(site.length)
    site.redis.xtrim(site.key(), maxlen=2, approximate=False)
    site.redis.hincrby(f"{site.key()}:relay", "absent", 1)  # as if the relay had trimmed part of the batch
    worker = site.start_worker(late := handlers("late"))
    worker.run_once()
    site.db.execute("UPDATE public.consumer_gaps SET cause = 'late'")
    site.run_until(lambda: site.conditions() == ["skipped"] and records(caplog, "gap_skipped"))
    assert [gap.events for gap in site.gaps()] == [11]
    assert levels(site, late) == ["warning"]
    assert {group.name: group.state for group in trace(site.settings(), uuid.UUID(skipped[0])).groups} == {
        "ledger": "acknowledged",
        "late": "skipped",
    }
    # With the consumer's tables in another database, its report in Redis is the source.
    site.start_worker(late).run_once()
    site.stop(site.running[-1])
    elsewhere = trace(site.settings(), uuid.UUID(skipped[0]), "elsewhere")
    assert [step.state for step in elsewhere.steps if "late" in step.text] == ["wrong"]
    if remedy == "replay":
        list(replay(Store(), site.db, site.router, site.settings(), Selection(topic=TOPIC), consumer="late"))
    elif remedy == "earliest":
        site.stop(worker)
        site.start_worker(handlers("late", start="earliest"))
    else:
        command("gaps", "dismiss", "late", "--yes")
    site.run_until(lambda: not site.gaps())
    assert sorted(site.applied()) == sorted(received[1:] if remedy == "dismiss" else skipped + received)


@pytest.mark.long
@pytest.mark.parametrize("start", [None, "earliest"])
@pytest.mark.parametrize("before", [0, 6])
def test_first_consumer_skips_nothing(
    site: BackfillHarness, start: str | None, before: int, caplog: pytest.LogCaptureFixture
) -> None:
    relay = site.start_relay()
    ids = site.write(before) if before else []
    relay.run_once()
    site.start_worker(handlers(start=start)).run_once()
    ids += site.write(2)
    site.run_until(lambda: site.applied() == ids and not site.gaps())
    assert not warnings(caplog)


@pytest.mark.long
def test_registered_consumer_is_not_late(site: BackfillHarness) -> None:
    site.start_relay()
    site.deliver(3)
    site.start_worker(handlers(start="earliest")).run_once()
    assert not site.gaps()


@pytest.mark.long
def test_malformed_requests_are_ignored(site: BackfillHarness) -> None:
    ids, _ = restored(site)
    site.redis.hset(f"{site.key()}:backfill", mapping={"ledger": b"\xc1", "other": b"\x80", b"\xff}": b""})
    site.open_gap("not a position", "restored")
    site.start_worker(handlers())
    site.run_until(lambda: not site.gaps())
    assert site.applied() == ids


@pytest.mark.parametrize(
    "options",
    [{"topics": ["t"], "start": "newest"}, {"topics": ["t"], "start": 0}, {"queues": ["q"], "start": "earliest"}],
)
def test_invalid_start_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(SettingsError, match=r"^start: "):
        Consumer("late", **options)


@pytest.mark.long
def test_slower_of_two_first_consumers_skips_nothing(site: BackfillHarness, caplog: pytest.LogCaptureFixture) -> None:
    site.start_relay()
    slow = site.start_worker(handlers("slow"), batch_size=1)
    slow.run_once()
    site.running.remove(slow)
    site.start_worker(handlers()).run_once()
    ids = site.write(40)
    finished = "SELECT count(*) FROM public.outbox_group WHERE acked = (SELECT max(seq) FROM public.outbox_batch)"
    site.run_until(lambda: site.applied() == ids and site.one(finished))
    site.db.execute("UPDATE public.consumer_gaps SET request = DEFAULT")  # any reply so far is lost
    site.running.append(slow)

    def is_finished() -> bool:
        loop_clock.advance(5)  # makes a poll of the gap due
        return len(site.applied()) == 2 * len(ids) and not site.gaps()

    site.run_until(is_finished)
    assert not warnings(caplog)


@pytest.mark.long
def test_slow_preparation_does_not_shorten_a_page(site, monkeypatch):
    ids = [site.write()[0] for _ in range(4)]
    site.start_relay(batch_rows=1)
    site.deliver(0)
    site.lose(ids)
    pages, resolve = [], BackfillRange.resolve

    def resolve_slowly(*arguments):
        pages.append(1)
        loop_clock.advance(10)
        return resolve(*arguments)

    monkeypatch.setattr(BackfillRange, "resolve", resolve_slowly)
    site.open_gap(None, "restored")
    site.start_worker(handlers())
    site.run_until(lambda: not site.gaps())
    assert (site.applied(), len(pages)) == (ids, 1)
