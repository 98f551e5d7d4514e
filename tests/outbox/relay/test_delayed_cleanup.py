"""One topic's backlog does not retain the events of others, and status names it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from consumer.cli import app
from consumer.operations.reconcile import reconcile
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.doctor.relay import examine
from outbox.store import Store
from tests.support import cached_cli
from tests.support.backfill import BackfillHarness, handlers
from tests.support.catalog import existing_partitions
from tests.support.relay_harness import TOPIC, drain

pytestmark = pytest.mark.long

QUEUE, SLOW = "queue/mial", "slow"


class TopicBacklogs(BackfillHarness):
    def add(self, *topics: str, each: int = 1) -> None:
        """Record `each` events per topic in one transaction, interleaved."""
        self.db.execute(
            """
            INSERT INTO public.outbox (event_id, topic, type, key, data)
            SELECT gen_random_uuid(), topic, 'credited', n::text, '1'
            FROM generate_series(1, %s) n, unnest(%s::text[]) topic ORDER BY n, topic
            """,
            (each, list(topics)),
        )

    def settle(self, **options: Any) -> None:
        """Run a new relay until it has published, inspected and cleaned up."""
        relay = self.relay(**({"batch_rows": 100, "partition_rows": 1000} | options))
        drain(relay)
        relay._inspector.timer.trigger()
        relay._maintenance.retention_timer.trigger()
        while relay._maintenance.retention_timer.is_due():
            relay.run_once()
        relay.close()

    def expire(self, **options: Any) -> Counter[str]:
        """Publish all events, let them expire, and count the remaining ones by topic."""
        self.settle(**options)
        self.db.execute("UPDATE public.outbox SET created_at = created_at - interval '8 days'")
        self.db.execute("""
            UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at - interval '8 days'
        """)
        self.settle(**options)
        return Counter(topic for (topic,) in self.db.execute("SELECT topic FROM public.outbox"))

    def partitions(self) -> list[str]:
        return existing_partitions(self.db, "public", "outbox")

    def problems(self, code: str = "cleanup-delayed") -> list[str]:
        found = problems(monitoring.detailed_overview(self.settings()))
        return [each.what for each in found if each.code == code]


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TopicBacklogs]:
    monkeypatch.setattr("outbox.relay.retention._LIMIT", 200)
    monkeypatch.setattr("outbox.store.retention._SCANNED_POSITIONS", 600)
    for name, value in (("DATABASE_URL", database_url), ("REDIS_URL", redis_url), ("OUTBOX_KEY_PREFIX", prefix)):
        monkeypatch.setenv(name, value)
    with TopicBacklogs(database_url, redis_url, prefix) as created:
        yield created


@pytest.fixture
def partitioned(site: TopicBacklogs) -> TopicBacklogs:
    Store().partitions.create(site.db, 1000, 4)
    return site


def is_unread(site: TopicBacklogs) -> bool:
    return any(each.code == "topic-unread" and QUEUE in each.what for each in examine(site.settings()))


def test_job_in_a_misspelt_queue_retains_only_itself_until_it_is_cancelled(partitioned: TopicBacklogs) -> None:
    site = partitioned
    site.add(QUEUE), site.add(TOPIC, each=2999)
    site.settle()
    assert site.problems() == [], "nothing has expired"
    assert site.expire() == {QUEUE: 1}
    assert site.partitions()[:2] == ["outbox_0_1000", "outbox_3000_4000"]
    [problem] = site.problems()
    assert "queue mial waits for jobs without a consumer" in problem
    assert is_unread(site)
    assert cached_cli.invoke(app, ["jobs", "cancel", "mial", *site.outbox(QUEUE)]).exit_code == 0
    assert not is_unread(site)
    assert site.expire() == {}
    assert site.one("SELECT count(*) FROM public.outbox_batch") == 1
    assert site.problems() == site.problems("consumer-absent") == []


@pytest.mark.parametrize("cause", ["stopped group", "unusable stream", "paused stream", "pending gap"])
def test_backlog_retains_only_its_topic(partitioned: TopicBacklogs, cause: str) -> None:
    site, options = partitioned, {"max_stream_length": 1000} if cause == "paused stream" else {}
    others = ["a", "b"]  # each stays below the length limit
    if cause == "unusable stream":
        site.redis.set(site.key(SLOW), "not a stream")
    elif cause == "pending gap":
        site.router.lists.reports.write_pending_gaps("reader", [SLOW])
    else:
        site.router.open("reader", [SLOW])
    site.add(SLOW, SLOW, *others, each=750), site.add("last")
    kept = site.expire(**options)
    assert kept[SLOW] == 1500
    assert kept["a"] + kept["b"] == 0
    if cause != "pending gap":
        assert {problem.partition(" waits")[0] for problem in site.problems()} == {"cleanup of topic slow"}


def test_default_partition_keeps_exactly_the_unacknowledged_batches(
    site: TopicBacklogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.maintenance.PartitionCreator.create", lambda *_: None)
    site.router.open("reader", [SLOW])
    site.add(SLOW, TOPIC, each=500)
    site.settle()
    ids = site.outbox(SLOW)
    site.router.ack("reader", site.router.read("reader", "one", [SLOW], 170, 0))
    site.expire()
    pending = site.one(
        "SELECT sum(events) FROM public.outbox_stream JOIN public.outbox_group USING (stream) WHERE seq > acked"
    )
    assert 330 <= pending < 500
    assert (site.outbox(SLOW), site.outbox(TOPIC)) == (ids[-pending:], [])


def test_partitions_within_a_backlog_are_dropped_once_they_are_empty(partitioned: TopicBacklogs) -> None:
    site = partitioned
    site.add(QUEUE), site.add(TOPIC, each=2998), site.add(QUEUE)
    assert site.expire() == {QUEUE: 2}
    assert site.partitions()[:2] == ["outbox_0_1000", "outbox_3000_4000"]


def test_lost_backlog_is_republished_without_an_alarm(
    partitioned: TopicBacklogs, caplog: pytest.LogCaptureFixture
) -> None:
    site = partitioned
    site.router.open("reader", [SLOW])
    site.add(SLOW, TOPIC, each=1100)
    site.expire()
    site.redis.delete(*site.redis.scan_iter(f"{site.prefix}*"))
    site.settle()
    assert site.length(SLOW) == 1100
    assert "rows_missing" not in {getattr(each, "action", "") for each in caplog.records}


@pytest.mark.parametrize("lanes", [1, 3])
def test_retained_job_does_not_hide_that_a_topic_has_expired(
    site: TopicBacklogs, monkeypatch: pytest.MonkeyPatch, lanes: int
) -> None:
    monkeypatch.setattr("outbox.relay.maintenance.PartitionCreator.create", lambda *_: None)
    options = {"lanes": {TOPIC: lanes}}
    site.add(QUEUE)
    relay, worker = site.start_relay(**options), site.start_worker(handlers(), **options)
    lost = [site.write(1, key=f"k{n}")[0] for n in range(8)]
    site.run_until(lambda: len(site.applied()) == 8 and not site.gaps())
    site.stop(relay), site.stop(worker)
    assert site.expire(**options) == {QUEUE: 1}
    now = datetime.now(UTC)
    site.write(1), site.settle(**options)
    with site.connect() as outbox, site.connect() as ledger:
        report = reconcile(handlers(), outbox, ledger, since=now - timedelta(days=1), now=now)
    assert (report.older, len(report.extra)) == (8, 0)

    [(stream,)] = site.db.execute("SELECT min(stream) FROM public.outbox_stream WHERE stream <> %s", (QUEUE,))
    site.lose(lost), site.open_gap(None, "restored", stream)
    site.start_relay(**options), site.start_worker(handlers(), **options)
    site.run_until(lambda: [gap.state for gap in site.gaps()] == ["expired"])
    assert (site.gaps()[0].retained_since or datetime.min) > now - timedelta(hours=1)
