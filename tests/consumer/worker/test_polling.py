"""One statement replaces the worker's empty checks, and everything that they would find is still found in time.

The clock moves only when a test advances it, so the counts do not depend on the machine's speed.
"""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from unittest import mock

import pytest

from consumer import Order, Reject, RetryLater
from consumer.ledger import Ledger
from consumer.ledger.pauses import Pauses
from consumer.ledger.polls import Findings, Polls
from consumer.operations import dead_letters
from consumer.processing.gateway import Gateway
from consumer.processing.outcomes import APPLIED, DEAD, PARKED, RETRY
from consumer.worker.pausing.limits import LIMITS_SECONDS
from consumer.worker.polling import POLL_SECONDS
from outbox.scheduler import QUIET_SECONDS
from tests.support import loop_clock
from tests.support.key_order import GROUP, TOPIC, KeyScene

pytestmark = pytest.mark.long

POLL = "Polls.find"
#: The statements that a poll can make unnecessary.
CHECKS = {
    "Pauses.current",
    "Retries.lease",
    "Retries.wake_types",
    "Retries.count",
    "DeadLetters.count_recent",
    "KeyBacklog.sweep",
    "Gaps.all",
}


class Site(KeyScene):
    """Records the polls and checks of its workers in `statements`."""

    def __init__(self, stack, monkeypatch, *addresses):
        super().__init__(stack, *addresses, concurrency=1)
        self.statements = []
        loop_clock.stop("consumer", "outbox")
        query = Gateway.query

        def record_query(gateway, work, *arguments, **options):
            if work.__qualname__ == POLL or work.__qualname__ in CHECKS:
                self.statements.append(work.__qualname__)
            return query(gateway, work, *arguments, **options)

        monkeypatch.setattr(Gateway, "query", record_query)
        self._record(monkeypatch, Gateway, "lease", "Retries.lease")
        self._record(monkeypatch, type(Ledger(GROUP).gaps), "all", "Gaps.all")

    def _record(self, monkeypatch, owner, method, name):
        original = getattr(owner, method)

        def record(*arguments):
            self.statements.append(name)
            return original(*arguments)

        monkeypatch.setattr(owner, method, record)

    def start(self, order=Order.ANY, **settings):
        """Return a worker with the default intervals that has no gap. No relay runs that could close one."""
        worker = self.worker(self.consumer(order=order), **{"check_seconds": 1.0} | settings)
        worker.run_once()
        self.db.execute("DELETE FROM consumer_gaps")
        self.run(worker, LIMITS_SECONDS + 1)
        return worker

    def step(self, worker, seconds=0.0):
        """Let time pass, and return the outcomes of one iteration."""
        loop_clock.advance(seconds)
        return worker.run_once()

    def run(self, worker, seconds):
        """Run one iteration per second, and count the statements."""
        self.statements.clear()
        for _ in range(round(seconds)):
            self.step(worker, 1)
        return Counter(self.statements)

    def fail(self, worker, error, outcome):
        self.errors["a", 0] = error
        self.add("a", 0)
        assert self.step(worker) == {outcome: 1}
        del self.errors["a", 0]

    def rest(self, worker):
        """Run until the worker rests, and has noticed every change."""
        self.run(worker, QUIET_SECONDS + 2)

    def read_seconds(self, worker):
        """Run an iteration, and return how long its read would block with the default CONSUMER_BLOCK_SECONDS."""
        settings = worker._settings.model_copy(update={"block_seconds": 1.0})
        with (
            mock.patch.object(worker._fetcher, "_settings", settings),
            mock.patch.object(worker._transport, "read", return_value=[]) as read,
        ):
            worker.run_once()
        return read.call_args.args[-1]


@pytest.fixture
def site(database_url, redis_url, prefix, monkeypatch):
    with ExitStack() as stack:
        yield Site(stack, monkeypatch, database_url, redis_url, prefix)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("order", [Order.ANY, Order.KEY])
def test_idle_worker_sends_only_the_poll(site, order, concurrency):
    worker = site.start(order, concurrency=concurrency)
    assert site.run(worker, 20) == {POLL: 20}


def test_old_dead_letter_costs_nothing(site):
    worker = site.start()
    site.fail(worker, Reject("invalid"), DEAD)
    site.db.execute("UPDATE dead_letters SET created_at = now() - interval '2 days'")
    site.rest(worker)
    assert site.run(worker, 20) == {POLL: 20}


def test_distant_retry_is_not_leased(site):
    worker = site.start()
    site.fail(worker, RetryLater(3600), RETRY)
    site.rest(worker)
    assert site.run(worker, 20) == {POLL: 20, "Retries.count": 4, "Retries.wake_types": 4}


@pytest.mark.parametrize("is_resting", [False, True])
@pytest.mark.parametrize("check_seconds", [0.1, 1.0])
def test_retry_that_another_client_makes_due_runs_within_the_check_interval(site, is_resting, check_seconds):
    worker = site.start(check_seconds=check_seconds)
    site.fail(worker, RetryLater(3600), RETRY)
    if is_resting:
        site.rest(worker)
    site.step(worker, 1)
    site.db.execute("UPDATE message_failures SET next_attempt_at = now()")
    assert site.step(worker, check_seconds) == {APPLIED: 1}


def test_read_ends_when_another_workers_retry_is_due(site):
    worker = site.start(check_seconds=60)
    site.fail(worker, RetryLater(3600), RETRY)
    site.step(worker, 1)
    site.db.execute("UPDATE message_failures SET next_attempt_at = now() + interval '50 seconds'")
    site.step(worker, 1)
    due_at = worker._fetcher._retries._timer.due_at
    assert loop_clock.now() < due_at <= loop_clock.now() + 50
    loop_clock.advance(due_at - 0.5 - loop_clock.now())
    assert site.read_seconds(worker) == pytest.approx(0.5)


@pytest.mark.parametrize(("check_seconds", "expected"), [(0.1, 0.1), (1.0, 1.0), (30.0, 1.0)])
def test_resting_read_lasts_as_long_as_the_settings_allow(site, check_seconds, expected):
    worker = site.start(check_seconds=check_seconds)
    site.rest(worker)
    loop_clock.advance(1)
    assert site.read_seconds(worker) == pytest.approx(expected)


def test_discarded_dead_letter_frees_its_key_within_the_check_interval(site):
    worker = site.start(Order.KEY)
    site.fail(worker, Reject("invalid"), DEAD)
    site.add("a", 1)
    assert site.step(worker) == {PARKED: 1}
    site.rest(worker)
    assert "Retries.lease" not in site.run(worker, 5)
    site.act_on_dead_letters(dead_letters.discard)
    assert site.step(worker, 1) == {APPLIED: 1}


def test_own_dead_letter_counts_before_the_next_event(site):
    worker = site.start(dead_letter_limit=1)
    site.fail(worker, Reject("invalid"), DEAD)
    site.add("b", 1)
    assert site.step(worker) == {}


def test_own_gap_is_loaded_at_once(site):
    worker = site.start()
    Ledger(GROUP).gaps.open(site.db, TOPIC, None, "restored")
    worker._periodic.gap_opened()
    site.statements.clear()
    site.step(worker)
    assert "Gaps.all" in site.statements


def test_gap_that_another_client_opens_is_loaded(site):
    worker = site.start()
    Ledger(GROUP).gaps.open(site.db, TOPIC, None, "restored")
    assert "Gaps.all" in site.run(worker, 5)


@pytest.mark.parametrize(("waited", "outcomes"), [(POLL_SECONDS / 2, {APPLIED: 1}), (POLL_SECONDS, {})])
def test_poll_precedes_the_read_and_is_repeated_only_if_out_of_date(site, waited, outcomes):
    worker = site.start()
    read = worker._transport.read

    def wait_for_event(*arguments):
        assert site.statements == [POLL]
        Pauses(GROUP).begin(site.db)
        loop_clock.advance(waited)
        return read(*arguments)

    site.add("a", 0)
    site.statements.clear()
    with mock.patch.object(worker._transport, "read", wait_for_event):
        assert site.step(worker, 0.8 * POLL_SECONDS) == outcomes


def test_check_within_a_fetch_reads_only_the_pause(site):
    worker = site.start(Order.KEY)
    worker._dispatcher._started = loop_clock.now()
    Pauses(GROUP).begin(site.db)
    loop_clock.advance(2)
    site.statements.clear()
    with mock.patch.object(worker._dispatcher, "_sizer", mock.Mock(is_overrun=False, has_run_for=lambda _: False)):
        assert worker._dispatcher._should_stop()
    assert site.statements == ["Pauses.current"]


def test_poll_finds_only_its_own_consumers_rows(site):
    worker = site.start(Order.KEY)
    assert Polls(GROUP).find(site.db, 600) == Findings()
    site.fail(worker, Reject("invalid"), DEAD)
    site.add("a", 1)
    assert site.step(worker) == {PARKED: 1}
    Pauses(GROUP).begin(site.db)
    Ledger(GROUP).gaps.open(site.db, TOPIC, None, "restored")
    assert Polls(GROUP).find(site.db, 600) == Findings(
        may_be_paused=True,
        has_waiting=True,
        due_seconds=None,
        has_recent_dead_letters=True,
        has_gaps=True,
        has_blocked_keys=True,
    )
    assert Polls("other").find(site.db, 600) == Findings()
