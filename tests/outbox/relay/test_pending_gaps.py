"""Retention waits for a consumer's pending gap, and only as long as it is pending."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from consumer.cli import app
from consumer.ledger.gaps import Cause
from outbox.cli.status_text import status_lines
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.errors import TransportUnavailable
from outbox.operations import admin
from outbox.transport.reports import REPORTS_KEY, ConsumerReports
from tests.support import cached_cli
from tests.support.backfill import BackfillHarness, handlers

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("maintenance_keeps_its_connection")]


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[BackfillHarness]:
    """An outbox with 12 acknowledged events, all in the default partition."""
    monkeypatch.setattr("outbox.relay.maintenance.PartitionCreator.create", lambda *_: None)
    monkeypatch.setattr("consumer.worker.restores.gaps._IDLE_SECONDS", 0.05)
    for name, value in (("DATABASE_URL", database_url), ("REDIS_URL", redis_url), ("OUTBOX_KEY_PREFIX", prefix)):
        monkeypatch.setenv(name, value)
    with BackfillHarness(database_url, redis_url, prefix) as created:
        relay = created.start_relay()
        created.deliver(12)
        created.stop(relay)
        yield created


def abandon_gap(site: BackfillHarness, cause: Cause = "restored") -> None:
    """Lose all events, and stop the worker after it has requested them."""
    site.lose(site.outbox())
    site.open_gap(None, cause)
    worker = site.start_worker(handlers())
    worker.run_once()
    site.stop(worker)


def retained(site: BackfillHarness) -> int:
    """Let all events expire, run a new relay, and count the remaining ones."""
    site.db.execute("UPDATE public.outbox SET created_at = now() - interval '8 days'")
    relay = site.start_relay()
    relay.run_once()
    site.stop(relay)
    return len(site.outbox())


def flush(site: BackfillHarness) -> None:
    site.redis.delete(*site.redis.scan_iter(f"{site.prefix}*"))


def cleanup_problems(site: BackfillHarness) -> list[tuple[str, str]]:
    found = problems(monitoring.detailed_overview(site.settings()))
    return [(each.level, each.do) for each in found if each.code == "cleanup-delayed"]


def test_nothing_is_retained_without_a_gap(site: BackfillHarness) -> None:
    assert retained(site) == 0


@pytest.mark.parametrize("cause", ["restored", "unverified", "late"])
def test_events_are_retained_until_the_gap_closes(site: BackfillHarness, cause: Cause) -> None:
    ids = site.outbox()
    abandon_gap(site, cause)
    assert retained(site) == 12
    flush(site)
    assert retained(site) == 12
    site.start_relay(), site.start_worker(handlers())
    site.run_until(lambda: not site.gaps() and not site.one("SELECT count(backfill_since) FROM public.outbox_group"))
    assert sorted(site.applied()) == sorted(ids)
    assert retained(site) == 0


def test_report_from_before_the_gap_does_not_end_the_wait(site: BackfillHarness) -> None:
    abandon_gap(site)
    assert retained(site) == 12
    site.redis.hset(site.prefix + REPORTS_KEY, "ledger gaps", f'{site.redis.time()[0] - 600} {{"streams": []}}')
    assert retained(site) == 12


def test_new_consumer_is_awaited_before_its_group_is_stored(site: BackfillHarness) -> None:
    site.router.lists.reports.write_pending_gaps("late", [site.one("SELECT stream FROM public.outbox_group")])
    assert retained(site) == 12


def test_retention_waits_while_the_reports_are_unavailable(
    site: BackfillHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: ConsumerReports) -> None:
        raise TransportUnavailable("Redis: the node is down", "CLUSTERDOWN")

    monkeypatch.setattr(ConsumerReports, "read_pending_gaps", fail)
    assert retained(site) == 12


@pytest.mark.parametrize("remedy", ["dismiss", "dismiss after a flush", "dismiss a closed gap", "drop-group"])
def test_status_names_an_abandoned_gap_and_its_remedies(site: BackfillHarness, remedy: str) -> None:
    abandon_gap(site, "unverified")
    assert retained(site) == 12
    assert cleanup_problems(site) == [], "a brief check is routine"
    lines = status_lines(monitoring.detailed_overview(site.settings()))
    assert any("retention waits for the backfill of ledger" in line for line in lines)
    site.db.execute("UPDATE public.outbox_group SET backfill_since = backfill_since - interval '1 hour'")
    [(level, do)] = cleanup_problems(site)
    assert level == "warning"
    assert "outbox drop-group ledger" in do
    if remedy == "drop-group":
        admin.drop_group(site.settings(), "ledger", force=True)
    else:
        if remedy == "dismiss after a flush":
            flush(site)
        elif remedy == "dismiss a closed gap":
            site.db.execute("DELETE FROM public.consumer_gaps")
        cached_cli.invoke(app, [*do.split("`")[1].split()[1:], "--yes"])
    assert retained(site) == 0
    assert cleanup_problems(site) == []
