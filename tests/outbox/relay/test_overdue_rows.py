"""An expired event is gone within a day, even if its partition is far from full."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

from consumer.operations.reconcile import Report, reconcile
from outbox.diagnostics import monitoring
from outbox.diagnostics.judge.problems import problems
from outbox.doctor.relay import examine
from outbox.relay import Relay
from outbox.relay.retention import purge_expired
from outbox.store import Expiry, Store
from tests.support.backfill import BackfillHarness, handlers
from tests.support.catalog import existing_partitions
from tests.support.ledger_retention import age, aged_id
from tests.support.relay_harness import TOPIC, drain

pytestmark = pytest.mark.long

ROWS, SLOW = 1000, "slow"
#: Ages in days, with the default retention of seven.
EXPIRED, OVERDUE = 7.5, 7.9


class AgingOutbox(BackfillHarness):
    def new_relay(self, **options: Any) -> Relay:
        return self.relay(**({"batch_rows": 100, "partition_rows": ROWS, "stream_keep_seconds": 0} | options))

    def settle(self, relay: Relay | None = None) -> None:
        """Run a relay, by default a new one, until it has published, inspected and cleaned up."""
        running = relay or self.new_relay()
        drain(running)
        running._inspector.timer.trigger()
        running._maintenance.retention_timer.trigger()
        while running._maintenance.retention_timer.is_due():
            running.run_once()
        if relay is None:
            running.close()

    def pass_days(self, days: float) -> None:
        """Publish all events, then let time pass and clean up."""
        self.settle()
        age(self, days)
        self.settle()

    def partitions(self) -> list[str]:
        return existing_partitions(self.db, "public", "outbox")

    def reconcile(self) -> Report:
        now = datetime.now(UTC)
        with self.connect() as outbox, self.connect() as ledger:
            return reconcile(handlers(), outbox, ledger, since=now - timedelta(days=20), now=now)


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[AgingOutbox]:
    monkeypatch.setattr("outbox.relay.retention._LIMIT", 70)
    monkeypatch.setattr("outbox.store.retention._SCANNED_POSITIONS", 200)
    with AgingOutbox(database_url, redis_url, prefix) as created:
        Store().partitions.create(created.db, ROWS, 3)
        yield created


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [getattr(each, "action", each.message) for each in caplog.records if each.levelno >= logging.WARNING]


def test_a_slowly_filling_partition_loses_exactly_its_expired_rows(site: AgingOutbox) -> None:
    site.fill(500)
    site.pass_days(OVERDUE - 6.99)
    unexpired = site.write(3)
    site.pass_days(6.99)
    assert site.outbox() == unexpired
    assert site.partitions()[0] == "outbox_0_1000"


def test_a_busy_outbox_only_drops_partitions(site: AgingOutbox) -> None:
    """Each partition fills in 18 hours."""
    site.fill(3500)
    site.settle()
    site.db.execute("UPDATE public.outbox SET created_at = now() - (3500 - position) * interval '18 hours' / 1000")
    age(site, 4.3)
    oldest = set()
    for _ in range(12):
        age(site, 0.2)
        site.settle()
        oldest.add(site.one("SELECT min(position) FROM public.outbox"))
    assert oldest == {1, 1000, 2000, 3000}


def test_a_blocked_drop_does_not_turn_into_row_deletion(site: AgingOutbox) -> None:
    site.fill(1500)
    site.settle()
    with site.connect() as reader:
        reader.execute("SELECT FROM public.outbox LIMIT 1")
        site.pass_days(OVERDUE)
        assert site.one("SELECT min(position), max(position), count(*) FROM public.outbox") == (1, 999, 999)


def test_a_backlog_keeps_its_rows_until_it_is_acknowledged(site: AgingOutbox, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(time=lambda: 0)
    monkeypatch.setattr("outbox.store.retention.time", clock)
    site.router.open("reader", [SLOW])
    site.fill(450, SLOW), site.fill(100)
    site.settle()
    age(site, OVERDUE)
    site.settle(relay := site.new_relay())
    assert (len(site.outbox(SLOW)), site.outbox(TOPIC)) == (450, [])

    site.router.ack("reader", site.router.read("reader", "one", [SLOW], 450, 0))
    site.settle(relay)
    assert len(site.outbox(SLOW)) == 450, "retained rows are not scanned every minute"
    clock.time = lambda: 3600
    site.settle(relay)
    assert site.outbox(SLOW) == []


def test_an_overdue_row_stays_until_it_is_sealed(site: AgingOutbox) -> None:
    with site.connect() as late:
        unsealed = site.write(1, late)
        site.write(5)
        site.settle()
    age(site, OVERDUE)
    newest = Store().batches.newest(site.db)
    assert newest
    assert purge_expired(Store(), site.db, Expiry(newest.rest, 7 * 86_400), newest.seq).rows == 5
    assert site.outbox() == unsealed


def test_the_check_reads_few_rows_while_none_is_overdue(site: AgingOutbox) -> None:
    site.fill(900)
    site.pass_days(EXPIRED)
    store = Store()
    store.windows.force_generic_plans(site.db)
    newest = store.batches.newest(site.db)
    assert newest

    with site.db.transaction():
        read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'outbox_0_1000'"
        before = site.one(read)
        assert store.retention.delete_overdue(site.db, Expiry(newest.rest, 7 * 86_400), 5000) is None
        assert site.one(read) - before < 10


def test_an_emptied_outbox_publishes_again_after_a_flush(site: AgingOutbox, caplog: pytest.LogCaptureFixture) -> None:
    site.db.execute("SELECT setval(pg_get_serial_sequence('public.outbox', 'position'), 2500)")
    for name in ("outbox_0_1000", "outbox_1000_2000"):
        site.db.execute(f"DROP TABLE public.{name}")
    relay = site.start_relay(partition_rows=ROWS)
    first = site.deliver(3)
    site.stop(relay)
    partitions = site.partitions()
    site.pass_days(OVERDUE)
    assert site.outbox() == []

    site.redis.delete(*site.redis.scan_iter(f"{site.prefix}*"))
    site.start_relay(partition_rows=ROWS)
    site.start_worker(handlers())
    site.run_until(lambda: site.router.has_group("ledger", TOPIC) and not site.gaps())
    assert site.partitions() == partitions
    assert problems(monitoring.detailed_overview(site.settings())) == []
    findings = {each.code: each.level for each in examine(site.settings(partition_rows=ROWS))}
    assert findings["partitions-ahead"] == findings["groups"] == findings["topic-unread"] == "ok"

    second = site.write(2)
    site.run_until(lambda: len(site.applied()) == 5)
    assert site.applied() == first + second
    assert warnings(caplog) == ["redis_data_lost"]


def test_reconcile_tells_expired_from_lost_events_in_an_emptied_outbox(site: AgingOutbox) -> None:
    relay = site.start_relay(partition_rows=ROWS)
    site.deliver(1, id=aged_id(OVERDUE)), site.deliver(1, id=aged_id(OVERDUE - 0.01))
    site.stop(relay)
    site.pass_days(OVERDUE)
    site.db.execute("INSERT INTO public.processed_messages (consumer, event_id) VALUES ('ledger', %s)", (aged_id(1),))
    report = site.reconcile()
    assert (site.outbox(), report.older, len(report.extra)) == ([], 2, 1)


def test_a_relay_that_does_not_own_the_partitions_warns_and_continues(
    site: AgingOutbox, caplog: pytest.LogCaptureFixture
) -> None:
    role, parts = f"relay_{secrets.token_hex(4)}", urlsplit(site.database_url)
    url = parts._replace(netloc=f"{role}:{role}@{parts.hostname}:{parts.port}").geturl()
    site.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")
    try:
        site.db.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        site.db.execute(f"REVOKE ALL ON public.outbox_0_1000 FROM {role}")
        site.fill(300)
        site.settle(relay := site.new_relay(database_url=url))
        assert warnings(caplog) == []
        age(site, OVERDUE)
        site.settle(relay)
        assert warnings(caplog) == ["retention_denied"]
        assert site.one("SELECT count(*) FROM public.outbox_batch") == 1
        site.write(1)
        assert drain(relay).published == 1
        relay.close()
    finally:
        site.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
