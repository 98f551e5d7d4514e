"""The ledger retains events that an outbox can republish to any registered consumer."""

from __future__ import annotations

import json
import time
from typing import Any

import pytest

from consumer import Consumer
from consumer.cli import app
from consumer.ledger import Ledger
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import SettingsError
from tests.support.cached_cli import invoke
from tests.support.ledger_retention import (
    DAY,
    age,
    apply_old_events,
    consume,
    delete_streams,
    ledger_rows,
    relay,
    replay_all,
)
from tests.support.relay_harness import TOPIC, RelayHarness, drain, ledger


@pytest.mark.core
@pytest.mark.long
def test_rows_are_retained_while_the_outbox_serves_a_lagging_group(harness: RelayHarness) -> None:
    """A group is inactive for longer than the ledger retention; then Redis loses its data."""
    transport = harness.transport()
    transport.open("silent", [TOPIC])
    once = apply_old_events(harness, 40)
    relay(harness)
    assert harness.one("SELECT count(*) FROM public.outbox") == 3, "kept for the silent group"
    consume(harness)
    assert ledger_rows(harness) == 3
    delete_streams(harness)
    relay(harness)
    assert harness.length() == 3, "published again"
    assert consume(harness) == once


@pytest.mark.long
def test_rows_are_purged_after_a_lagging_group_catches_up(harness: RelayHarness) -> None:
    transport = harness.transport()
    transport.open("slow", [TOPIC])
    apply_old_events(harness, 40, ledger_retention_days=8)
    relay(harness)
    consume(harness, ledger_retention_days=8)
    assert ledger_rows(harness) == 3
    transport.ack("slow", transport.read("slow", "one", [TOPIC], 10, 0.01))
    harness.db.execute("DELETE FROM public.outbox")  # as the relay drops whole partitions
    relay(harness)
    for left in (3, 3, 0):
        consume(harness, ledger_retention_days=8)
        assert ledger_rows(harness) == left
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")


@pytest.mark.long
def test_versions_are_retained_as_long_as_outbox_events(harness: RelayHarness) -> None:
    harness.transport().open("silent", [TOPIC])
    harness.write(type="limited", version=7)
    relay(harness)
    consume(harness)
    age(harness, 40)
    relay(harness)
    consume(harness)
    assert harness.one("SELECT version FROM public.entity_versions") == 7


@pytest.mark.long
def test_the_outbox_bound_is_refreshed_on_an_idle_topic(harness: RelayHarness) -> None:
    """This includes a stream with no batches left and a stream that Redis has lost."""
    harness.write(1)
    relay(harness)
    consume(harness)
    assert harness.transport().info(TOPIC).oldest is None, "without a group nothing is trimmed"
    relay(harness)
    info = harness.transport().info(TOPIC)
    recorded = int(harness.one("SELECT floor(extract(epoch FROM created_at))::bigint FROM public.outbox"))
    assert (info.keep_seconds, info.stays_seconds, info.oldest) == (7 * DAY, 60, recorded - 60)
    relay(harness)
    age(harness, 8)
    harness.write(1, topic="other")
    delete_streams(harness)
    relay(harness, retention_seconds=6 * DAY)
    relay(harness, retention_seconds=6 * DAY)
    assert harness.one("SELECT count(*) FROM public.outbox_stream WHERE stream = %s", TOPIC) == 0
    kept = int(harness.one("SELECT floor(extract(epoch FROM min(created_at)))::bigint FROM public.outbox"))
    info = harness.transport().info(TOPIC)
    assert (info.keep_seconds, info.oldest) == (6 * DAY, kept - 60)
    harness.db.execute("DELETE FROM public.outbox")
    relay(harness)
    assert abs((harness.transport().info(TOPIC).oldest or 0) + 60 - time.time()) < 60, (
        "an empty outbox is bounded by the current time"
    )


@pytest.mark.long
def test_nothing_is_purged_while_the_outbox_bound_is_unknown(harness: RelayHarness) -> None:
    once = apply_old_events(harness, 40)
    harness.db.execute("DELETE FROM public.outbox")
    relay(harness)
    harness.db.execute("DELETE FROM public.consumer_retention")
    delete_streams(harness)
    assert consume(harness) == once
    assert ledger_rows(harness) == 3
    relay(harness)
    assert consume(harness) == once
    assert ledger_rows(harness) == 0, "now it is known"


@pytest.mark.long
def test_outbox_bounds_are_tracked_per_topic(harness: RelayHarness) -> None:
    """One relay is down when Redis loses its data. Its last bound still applies, even in a new process."""
    both = Consumer("both", topics=[TOPIC, "other"])
    transport, queries, now = harness.transport(), Ledger("both"), int(time.time())
    transport.leave([TOPIC], 7 * DAY, now - 60 * DAY)
    transport.leave(["other"], 7 * DAY, now)
    consume(harness, both)
    delete_streams(harness)
    consume(harness, both)
    assert time.time() - queries.retention.needed_since(harness.db, DAY).timestamp() == pytest.approx(61 * DAY, abs=60)
    consume(harness, Consumer("both", topics=["other"]))
    assert time.time() - queries.retention.needed_since(harness.db, DAY).timestamp() == pytest.approx(61 * DAY, abs=60)
    harness.db.execute(
        "UPDATE public.consumer_retention SET seen_at = seen_at - interval '30 days' WHERE topic = %s", (TOPIC,)
    )
    consume(harness, Consumer("both", topics=["other"]))
    assert time.time() - queries.retention.needed_since(harness.db, DAY).timestamp() == pytest.approx(30 * DAY, abs=60)


@pytest.mark.long
def test_processes_with_different_topics_retain_each_others_rows(harness: RelayHarness) -> None:
    """Old and new processes of a deployment, or a deployment for each topic."""
    transport = harness.transport()
    transport.open("silent", [TOPIC])
    once = apply_old_events(harness, 40)
    relay(harness)
    consume(harness)
    transport.leave(["other"], 7 * DAY, int(time.time()))
    consume(harness, Consumer("ledger", topics=["other"]))
    assert ledger_rows(harness) == 3
    delete_streams(harness)
    relay(harness)
    assert harness.length() == 3, "published again for the silent group"
    assert consume(harness) == once


def test_a_long_inactive_consumer_is_not_new_to_its_topics(harness: RelayHarness) -> None:
    """Only the row of the unsubscribed topic is deleted."""
    queries, found = Ledger("ledger"), (None, DAY)
    assert sorted(queries.retention.register(harness.db, DAY, {"here": found, "left": found})) == ["here", "left"]
    harness.db.execute("UPDATE public.consumer_retention SET seen_at = seen_at - interval '2 days'")
    assert queries.retention.register(harness.db, DAY, {"here": found}) == []
    assert harness.db.execute("SELECT topic FROM public.consumer_retention WHERE consumer = 'ledger'").fetchall() == [
        ("here",)
    ]


def test_the_previous_outbox_bound_is_retained_for_a_margin(harness: RelayHarness) -> None:
    """Streams may still hold events that the outbox has dropped, even when a consumer returns much later."""
    queries, now, margin = Ledger("ledger"), int(time.time()), DAY

    def days(oldest: int | None, later: float = 0) -> float:
        """Register `later` hours after the previous call, and return the effective retention in days."""
        harness.db.execute(
            "UPDATE public.consumer_retention SET begun_at = begun_at - %s * interval '1 hour'", (later,)
        )
        for _ in range(2):  # two processes
            queries.retention.register(
                harness.db, 30 * DAY, {TOPIC: (None if oldest is None else now - oldest * DAY, margin)}
            )
        return round((time.time() - queries.retention.needed_since(harness.db, DAY).timestamp()) / DAY, 2)

    assert days(None) == 30
    assert days(39) == 40
    assert days(49, later=23) == 50
    assert days(10, later=2) == 50, "the second day begins"
    assert days(10, later=23) == 50
    assert days(None, later=50) == 50, "not known: nothing changes"
    assert days(10) == 30
    assert days(59, later=10) == 60
    assert days(8, later=24 * 50) == 60, "back after 50 days"
    assert days(8, later=25) == 30
    margin = 6 * DAY  # entries stay in the stream for nearly as long
    assert days(59, later=24 * 7) == 60
    assert days(10, later=24 * 7) == 60
    assert days(10, later=24 * 5) == 60, "a copy that was published just before the outbox dropped it is still there"
    assert days(10, later=24 * 2) == 30


@pytest.mark.long
def test_stream_copies_of_purged_events_are_deduplicated(harness: RelayHarness) -> None:
    """After Redis loses data, events republished for a lagging group reach this one too, which reads them last."""
    transport = harness.transport()
    transport.open("slow", [TOPIC])
    once = apply_old_events(harness, 40)
    consume(harness)
    relay(harness)
    delete_streams(harness)
    transport.open("slow", [TOPIC])
    relay(harness)
    assert harness.length() == 3, "published again"
    transport.ack("slow", transport.read("slow", "one", [TOPIC], 10, 0.01))
    relay(harness)
    harness.db.execute("DELETE FROM public.outbox")  # as the relay drops whole partitions
    relay(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_only_the_forget_command_deregisters_a_consumer(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    gone = Consumer("gone", topics=[TOPIC])
    gone.ignore("credited")
    relay(harness)
    apply_old_events(harness, 40)
    harness.db.execute("DELETE FROM public.outbox")
    consume(harness, gone, ledger_retention_days=3000)
    relay(harness)
    relay(harness)
    for _ in range(2):
        consume(harness)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    assert ledger_rows(harness) >= 3
    for name, value in {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url}.items():
        monkeypatch.setenv(name, value)

    def forget(*arguments: str) -> Any:
        return invoke(app, ["forget", *arguments])

    assert forget("gone").exit_code == 1, "not confirmed"
    assert "was active " in str(forget("gone", "--yes").exception)
    harness.db.execute(
        "UPDATE public.consumer_retention SET seen_at = seen_at - interval '2 hours' WHERE consumer = 'gone'"
    )
    harness.db.execute("CREATE TEMP TABLE gone AS SELECT * FROM public.consumer_retention WHERE consumer = 'gone'")
    done = forget("gone", "--yes")
    assert (done.exit_code, "consumer gone is deregistered" in done.output) == (0, True)
    assert "'gone' is not registered" in str(forget("gone", "--yes").exception)
    harness.db.execute("INSERT INTO public.consumer_retention SELECT * FROM gone")
    assert "--yes" in str(forget("gone", "--json").exception), "--json never prompts"
    assert json.loads(forget("gone", "--yes", "--json").stdout) == {"consumer": "gone", "forgotten": True}
    assert harness.one("SELECT count(*) FROM public.consumer_retention WHERE consumer = 'ledger'") == 1
    consume(harness)
    assert ledger_rows(harness) == 0


@pytest.mark.long
def test_a_consumer_with_rejected_settings_purges_nothing(harness: RelayHarness) -> None:
    once = apply_old_events(harness, 3)
    harness.db.execute("""
        INSERT INTO public.entity_versions (consumer, topic, type, key, version, updated_at)
        VALUES ('ledger', 't', 't', 'old', 1, now() - interval '3 days')
    """)
    harness.db.execute("DELETE FROM public.consumer_retention")
    harness.db.execute("UPDATE public.outbox SET created_at = now()")  # or that would keep them
    relay(harness)
    with pytest.raises(SettingsError, match="CONSUMER_LEDGER_RETENTION_DAYS.* 1"):
        consume(harness, ledger_retention_days=1)
    assert ledger_rows(harness) == 3
    assert harness.one("SELECT count(*) FROM public.entity_versions") == 1
    replay_all(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_retention_is_validated_against_every_lane(harness: RelayHarness) -> None:
    """Nothing has been published to the first lane yet."""
    harness.transport().leave([f"{TOPIC}:2"], 7 * DAY, int(time.time()))
    with pytest.raises(SettingsError, match="CONSUMER_LEDGER_RETENTION_DAYS.* 1"):
        consume(harness, lanes={TOPIC: 3}, ledger_retention_days=1)
    assert harness.one("SELECT count(*) FROM public.consumer_retention") == 0


@pytest.mark.long
@pytest.mark.parametrize("topic", ["unpublished", "other"])
def test_another_consumers_shorter_retention_purges_nothing(harness: RelayHarness, topic: str) -> None:
    """Its topic has never been published, or comes from an outbox with shorter retention."""
    once = apply_old_events(harness, 20)
    harness.db.execute("UPDATE public.consumer_retention SET outbox_since = NULL, before_since = NULL")
    if topic == "other":
        harness.transport().leave([topic], 3600, int(time.time()))
    consume(harness, Consumer("neighbor", topics=[topic]), ledger_retention_days=2)
    assert ledger_rows(harness) == 3
    replay_all(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_another_consumer_respects_an_inactive_consumers_outbox_bound(harness: RelayHarness) -> None:
    """The other consumer reads a different outbox."""
    harness.transport().open("silent", [TOPIC])
    once = apply_old_events(harness, 40)
    harness.transport().leave(["other"], 3600, int(time.time()))
    consume(harness, Consumer("neighbor", topics=["other"]))
    assert ledger_rows(harness) == 3
    replay_all(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_ledger_retention_shorter_than_outbox_retention_is_rejected(harness: RelayHarness) -> None:
    harness.write(1)
    drain(harness.relay(retention_seconds=10 * 86_400))
    settings = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    worker = Worker(ledger, ConsumerSettings(**settings, ledger_retention_days=10))  # type: ignore[arg-type]
    with pytest.raises(SettingsError, match=r"CONSUMER_LEDGER_RETENTION_DAYS .*10.*OUTBOX_RETENTION_SECONDS.*864000"):
        worker.run()
    worker = Worker(ledger, ConsumerSettings(**settings, ledger_retention_days=11))  # type: ignore[arg-type]
    worker.run_once()
    worker.close()
