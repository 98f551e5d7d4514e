"""Checks of partitions, retention, groups and publishing."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from outbox.cli.status_text import problem_lines
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.monitoring import overview
from outbox.doctor import examine
from outbox.errors import StaleRelay
from tests.support.outbox_findings import GROUP, finding_for, single
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


@pytest.mark.long
def test_reports_missing_partitions_and_rows_in_default(harness: RelayHarness) -> None:
    assert finding_for(harness, "partitions-ahead").level == "ok", "the outbox is empty"
    harness.write(3)
    assert finding_for(harness, "partitions-ahead").level == "warning", "no relay has run yet"
    found = finding_for(harness, "default-partition")
    assert (found.level, found.what) == ("warning", "3 events are in outbox_default")
    drain(harness.relay())
    assert (finding_for(harness, "partitions-ahead").level, finding_for(harness, "default-partition").level) == (
        "ok",
        "ok",
    )
    assert finding_for(harness, "partitions-ahead", partition_rows=10_000_000).level == "warning"


@pytest.mark.long
def test_lane_mismatch_is_an_error(harness: RelayHarness) -> None:
    harness.write(1)
    drain(harness.relay())
    assert finding_for(harness, "lanes").level == "ok"
    found = finding_for(harness, "lanes", lanes={TOPIC: 2})
    assert found.level == "error"
    assert TOPIC in found.what


@pytest.mark.long
def test_short_ledger_retention_is_an_error(harness: RelayHarness) -> None:
    found = finding_for(harness, "retention")
    assert found.level == "ok"
    assert found.what.endswith(" 8 days (CONSUMER_LEDGER_RETENTION_DAYS)")
    harness.write(1)
    harness.write(1, topic="other")
    drain(harness.relay())
    harness.db.execute(
        "INSERT INTO public.consumer_retention (consumer, topic, retention_seconds) "
        "VALUES ('ledger', %s, 864000), ('ledger', 'other', 864000), ('strange', 'elsewhere', 86400)",
        (TOPIC,),
    )
    assert finding_for(harness, "retention").what.endswith("1 consumer in this database")
    found = finding_for(harness, "retention", stream_keep_seconds=4 * 86_400)
    assert found.level == "error"
    assert "12 days" in found.what
    assert "10 days for consumer ledger" in found.what
    assert "then consumer forget ledger." in found.do
    assert (
        single(examine(harness.settings(stream_keep_seconds=4 * 86_400), None, "elsewhere"), "retention").level == "ok"
    )


@pytest.mark.long
def test_reports_missing_and_stalled_groups(harness: RelayHarness) -> None:
    assert finding_for(harness, "groups").level == "ok"
    transport = harness.transport()
    harness.write(3)
    relay = harness.relay(trim_seconds=0.001)
    drain(relay)
    transport.open(GROUP, [TOPIC])
    eventually(lambda: drain(relay) and harness.one("SELECT count(*) FROM public.outbox_group"))
    assert finding_for(harness, "groups").what.startswith("1 ")
    harness.db.execute("UPDATE public.outbox_group SET acked_at = acked_at - interval '2 days'")
    found = finding_for(harness, "group-silent")
    assert found.level == "warning"
    assert all(value in found.what for value in (GROUP, TOPIC, "2 days", "3 unacknowledged"))
    harness.db.execute("UPDATE public.outbox_group SET acked = 1000")
    assert finding_for(harness, "groups").level == "ok", "the group has no backlog"
    transport.drop_group(GROUP, TOPIC)
    assert finding_for(harness, "group-missing").level == "warning"
    harness.redis.delete(harness.key())
    assert finding_for(harness, "group-missing").level == "warning"
    harness.redis.set(harness.key(), "x")
    assert finding_for(harness, "stream-unusable").level == "error"


@pytest.mark.long
def test_reports_a_missing_relay(harness: RelayHarness) -> None:
    assert finding_for(harness, "relay-missing").level == "ok"
    harness.write(3)
    found = finding_for(harness, "relay-missing")
    assert (found.level, "outbox relay" in found.do) == ("warning", True)
    assert "3 unpublished events" in "\n".join(problem_lines(problems(overview(harness.settings()))))
    relay = harness.relay()
    drain(relay)
    harness.write()
    assert finding_for(harness, "relay-missing").level == "ok"
    relay.close()
    harness.redis.delete(harness.key())
    eventually(lambda: finding_for(harness, "relay-missing").level == "warning")  # its session ends asynchronously


@pytest.mark.long
def test_reports_a_topic_without_consumers(harness: RelayHarness) -> None:
    harness.write(1, topic="order")
    harness.write(1, topic="orders")
    relay = harness.relay(lanes={"orders": 2})
    drain(relay)
    harness.transport().open(GROUP, ["orders:0", "orders:1"])
    findings = examine(harness.settings(lanes={"orders": 2}))
    assert "topic order " in single(findings, "topic-unread").what
    harness.transport().open(GROUP, ["order"])
    assert finding_for(harness, "topic-unread").level == "ok"


@pytest.mark.long
def test_doctor_status_and_top_report_why_publishing_stopped(
    harness: RelayHarness, migrated_databases: Callable[..., str]
) -> None:
    """Covers a stream owned by another outbox, then a later epoch."""
    harness.write(2)
    relay = harness.relay()
    drain(relay)
    with RelayHarness(migrated_databases("outbox"), harness.redis_url, harness.prefix) as other:
        other.write(3)
        assert "outbox new-epoch" in finding_for(other, "stream-unusable").do, "before its relay has begun"
        other.relay().run_once()
        assert "outbox new-epoch" in finding_for(other, "stream-unusable").do
        assert "outbox new-epoch" in " ".join(found.do for found in problems(overview(other.settings())))
    harness.redis.hset(f"{harness.key()}:relay", "batch", "7:1:of-a-new-primary")
    with pytest.raises(StaleRelay) as refused:
        harness.relay().run_once()
    relay.close()
    found = finding_for(harness, "stale-relay")
    assert f"{found.what}. {found.do}" == str(refused.value)
    assert [each for each in problems(overview(harness.settings())) if each.level == "error"] == [found]


def acknowledge_everything(harness: RelayHarness) -> None:
    """Publish events, register a group that has acknowledged them, and stop the relay."""
    harness.write(3)
    relay = harness.relay(trim_seconds=0.001)
    drain(relay)
    harness.transport().open(GROUP, [TOPIC])
    eventually(lambda: drain(relay) and harness.one("SELECT count(*) FROM public.outbox_group"))
    relay.close()
    harness.db.execute("UPDATE public.outbox_group SET acked = (SELECT max(seq) FROM public.outbox_stream)")
    eventually(lambda: overview(harness.settings()).status.relays == 0)  # its session ends asynchronously


@pytest.mark.long
def test_lost_stream_needs_a_relay_only_for_unacknowledged_events(harness: RelayHarness) -> None:
    acknowledge_everything(harness)
    harness.redis.delete(harness.key())
    assert overview(harness.settings()).status.unpublished == 0
    assert finding_for(harness, "relay-missing").level == "ok"
    harness.db.execute("UPDATE public.outbox_group SET acked = 0")
    assert overview(harness.settings()).status.unpublished == 3
    assert finding_for(harness, "relay-missing").level == "warning"


@pytest.mark.long
def test_groups_of_an_unusable_stream_are_not_reported_as_missing(harness: RelayHarness) -> None:
    acknowledge_everything(harness)
    harness.db.execute("UPDATE public.outbox_group SET acked = 0")
    harness.redis.set(harness.key(), "x")
    snapshot = overview(harness.settings())
    for findings in (problems(snapshot), examine(harness.settings())):
        codes = {each.code for each in findings if each.level != "ok"}
        assert codes >= {"stream-unusable", "relay-missing"}
        assert "group-missing" not in codes
    assert snapshot.status.streams[0].groups[0].there is None


@pytest.mark.long
def test_doctor_and_status_report_an_unread_topic_alike(harness: RelayHarness) -> None:
    harness.write(1, topic="ordres")
    harness.write(1, topic="orders")
    drain(harness.relay())
    harness.transport().open(GROUP, ["orders"])
    found = finding_for(harness, "topic-unread")
    assert "Did you mean orders?" in found.do
    assert found in problems(overview(harness.settings()))
