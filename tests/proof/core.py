"""The core suite as a proof: each sabotage names the core test that must fail, and the assertion.

This module is also the pytest plugin that applies the sabotage. Processes that a test starts are not sabotaged, so a
guard must run its relay or worker in the test's process.
"""

from __future__ import annotations

import re
import subprocess
import sys
import traceback
from collections.abc import Generator
from typing import NamedTuple

import pytest

from tests.faults import sabotage
from tests.support.paths import ROOT

CORE = "core and not extended"
_DETECTED = "sabotage detected: "


class Guard(NamedTuple):
    """The core test that detects a sabotage.

    Attributes:
        file: Relative to ``tests/``.
        assertion: Text in the failed statement or its message. Any other failure, such as a timeout or a crash of
            the sabotage, is no detection.
    """

    file: str
    test: str
    assertion: str


_BARRIER, _OUTCOMES = "consumer/processing/test_barrier.py", "consumer/processing/outcomes/test_outcomes.py"
_JOINED, _KEY_ORDER = "consumer/processing/lending", "consumer/worker/key_order"
_DELIVERIES = "consumer/worker/test_deliveries.py"
_COPIES = "faults/copies/test_safeguards.py"
_CATCH_UP, _SEALER = "outbox/relay/recovery/test_catch_up.py", "outbox/relay/test_sealer.py"
_APPLIED_ONCE = Guard(_OUTCOMES, "test_event_is_applied_once_per_consumer_name", "== [DUPLICATE, DUPLICATE]")
_NEWEST_WINS = Guard(_OUTCOMES, "test_an_older_or_unversioned_event_does_not_overwrite", "assert outcomes ==")

#: "reads-then-writes" has no guard, because it breaks the soak test's own handler and leaves the product intact.
GUARDS = {
    "keeps-no-ledger": _APPLIED_ONCE,
    "forgets-duplicates": _APPLIED_ONCE,
    "forgets-versions": _NEWEST_WINS,
    "applies-versions-again": _NEWEST_WINS,
    "acknowledges-first": Guard(
        _BARRIER, "test_nothing_is_acknowledged_while_the_barrier_cannot_run", "assert (0, []) == (3, [])"
    ),
    "skips-barrier": Guard(_BARRIER, "test_acknowledged_events_survive_a_crash", "assert [] == [1, 2, 3]"),
    "skips-row-check": Guard(_BARRIER, "test_commits_lost_before_the_barrier_run_again", "assert ([3], [1, 2, 3]) =="),
    "skips-checkpoint-check": Guard(
        "consumer/worker/restores/test_checkpoints.py",
        "test_restored_database_does_not_wait_for_a_worker_that_has_stopped",
        "the missing events are requested",
    ),
    "publishes-before-it-seals": Guard(_CATCH_UP, "test_sealed_but_unpublished_batch_is_recovered", "assert None == 5"),
    "ignores-markers": Guard(_CATCH_UP, "test_publish_detects_a_lost_stream", "harness.ids() == harness.outbox()"),
    "ignores-epochs": Guard(
        "outbox/relay/recovery/test_failover.py",
        "test_a_standby_that_was_behind_is_promoted",
        "set(after_elsewhere) <=",
    ),
    "ignores-lease": Guard(
        "outbox/relay/recovery/test_lease.py", "test_copy_writes_nothing_and_idle_production_continues", "DID NOT RAISE"
    ),
    "ignores-deletions": Guard(
        "outbox/relay/test_inspection.py", "test_externally_deleted_entries_are_republished", "repaired: 0 != 6"
    ),
    "polls-by-last-position": Guard(_SEALER, "test_open_transaction_does_not_delay_other_events", "[5:] == held"),
    "publishes-backwards": Guard(_SEALER, "test_order_is_preserved_after_a_heap_shuffle", "== list(range(1, 501))"),
    "commits-for-real": Guard(
        f"{_JOINED}/test_features.py", "test_failure_in_a_group_undoes_only_its_event", "'duplicate'> != 'dead'"
    ),
    "keeps-rolled-back-work": Guard(
        f"{_JOINED}/test_hidden_writes.py", "test_write_behind_a_view", "assert ['audit', 'undone'] =="
    ),
    "trusts-query-text": Guard(
        f"{_JOINED}/test_hidden_writes.py", "test_hidden_write_that_is_left_open_fails_by_name", "'applied'> != 'retry'"
    ),
    "unlocks-early": Guard(f"{_JOINED}/test_advisory_locks.py", "test_lock_lasts_until_the_commit", "assert seen =="),
    "skips-server-check": Guard(
        f"{_JOINED}/test_faults.py",
        "test_nothing_is_acknowledged_while_the_application_reaches_another_server",
        "assert system.pending() ==",
    ),
    "skips-transaction-check": Guard(
        f"{_JOINED}/test_between_calls.py",
        "test_ledger_row_cannot_commit_without_its_effect",
        "assert [] == ['effect']",
    ),
    "skips-delayed-barrier": Guard(
        "consumer/worker/test_acknowledgement_delay.py",
        "test_commits_in_another_database_run_again_before_they_are_acknowledged",
        "assert (service.pending(), service.bank.notes) ==",
    ),
    "acknowledges-unfinished": Guard(_DELIVERIES, "test_only_finished_deliveries_are_acknowledged", "stay pending"),
    "acknowledges-released": Guard(
        _DELIVERIES, "test_released_delivery_neither_starts_nor_is_acknowledged", "assert scene.released() =="
    ),
    "acknowledges-locked": Guard(
        _DELIVERIES, "test_nothing_is_acknowledged_without_a_checkpoint", "scene.owned.of(FINISHED)"
    ),
    "ignores-key-backlog": Guard(
        f"{_KEY_ORDER}/test_blocked_keys.py", "test_later_fetch_does_not_overtake_a_blocked_key", "histories() =="
    ),
    "ignores-pending-entries": Guard(
        f"{_KEY_ORDER}/test_lanes.py", "test_entries_of_a_lost_reply_run_before_later_ones", "histories() =="
    ),
    "ignores-lane-owners": Guard(
        f"{_KEY_ORDER}/test_lanes.py",
        "test_standby_reads_nothing_until_the_lease_expires",
        "not any(run_steps(standby",
    ),
    "ignores-row-security": Guard(
        "faults/test_row_security.py", "test_relay_publishes_the_events_that_were_hidden_from_it", "site.ids() == ids"
    ),
    "ignores-stream-owners": Guard(
        "consumer/worker/test_feeds.py", "test_stream_that_appears_after_the_start_is_refused", "effects() =="
    ),
    "ignores-open-writers": Guard(
        _COPIES, "test_snapshot_includes_a_transaction_that_was_open_at_its_floor", "assert not services.differing()"
    ),
    "ignores-entry-versions": Guard(
        _COPIES, "test_row_whose_event_is_late_is_not_counted_as_wrong", "== Differences(behind=3)"
    ),
    "ignores-stored-position": Guard(
        _COPIES, "test_resync_whose_steps_were_lost_deletes_no_row", "assert not services.differing()"
    ),
}


def by_core(name: str) -> str:
    """Return the failed assertion of the sabotage's guard, or an empty string. The control runs every core test.

    Raises:
        AssertionError: The control failed, or the guard is not a core test or failed only in another way.
    """
    if name == sabotage.CONTROL:
        selection = ["--numprocesses=4", "--dist=loadgroup"]
    else:
        selection = [f"tests/{GUARDS[name].file}::{GUARDS[name].test}"]
    command = [sys.executable, "-m", "pytest", "-q", "-m", CORE, "-p", __name__, f"--sabotage={name}", *selection]
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if detected := re.search(f"{_DETECTED}(.*?) !*$", result.stdout, re.MULTILINE):
        return detected[1]
    assert result.returncode == pytest.ExitCode.OK, result.stdout
    return ""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sabotage", default=sabotage.CONTROL, help="remove a safeguard, and stop when that is detected")


def pytest_sessionstart(session: pytest.Session) -> None:
    sabotage.apply(session.config.getoption("sabotage"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Stop the run when the guard's assertion fails."""
    try:
        return (yield)
    except (AssertionError, pytest.fail.Exception) as error:
        guard = GUARDS.get(item.config.getoption("sabotage"))
        statement = traceback.extract_tb(error.__traceback__)[-1].line
        failure = " ".join(f"{statement}: {error}".split())
        if guard and guard.assertion in failure:
            item.session.shouldfail = f"{_DETECTED}{item.name}: {failure}"
        raise
