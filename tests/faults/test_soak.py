"""Short soak tests and representative sabotages. ``make soak`` and ``make sabotage`` run the full versions."""

from __future__ import annotations

import re
import subprocess
from collections import Counter

import pytest

from outbox.embedded import postgres_servers, redis_servers
from tests.faults import sabotage
from tests.faults.soak import hangs, kept_copy, logs, processes, restores, scenarios
from tests.faults.soak.__main__ import options, slices
from tests.faults.soak.broken import BrokenConsumer, BrokenRelay, Sabotaged
from tests.faults.soak.invariants import APPLIED_TWICE, LOST
from tests.faults.soak.key_order import KeyOrderSoak
from tests.faults.soak.network import Fault
from tests.faults.soak.products import WRONG_ROWS
from tests.faults.soak.run import BEFORE_BARRIER, KINDS, LOST_COMMITS, Soak
from tests.faults.soak.services import verdict
from tests.faults.soak.services.run import ServiceSoak
from tests.faults.soak.shards.run import ISOLATED, ShardSoak
from tests.faults.soak.shards.verdict import OUT_OF_ORDER, PHANTOMS, WRONG_OUTBOX
from tests.proof.sabotage import SABOTAGES

#: Transactions per fault. Bounding them keeps the work independent of the machine's speed.
QUOTA = 60


def run_each_fault_once(soak: Soak) -> Counter[str]:
    tally = soak.run(0, max_pause_seconds=0.1, writer_threads=3, quota=QUOTA)
    assert tally["events"] > 0
    assert [name for name in soak.faults() if not tally[name]] == []
    return tally


class WithoutScenarios(Soak):
    """The scenarios and the long hangs are slow, and have their own tests."""

    def faults(self) -> dict[str, Fault]:
        return {name: fault for name, fault in super().faults().items() if name not in (*scenarios.NAMES, *hangs.SLOW)}


class KeyOrderWithoutSlowHangs(WithoutScenarios, KeyOrderSoak):
    pass


class Hanging(Sabotaged):
    with_faults = (hangs.REDIS_FROZEN, hangs.REDIS_DEAF, hangs.POSTGRES_DEAF)


class Restored(Sabotaged):
    with_faults = (restores.RESTORED_WITH_FLUSH, restores.CONSUMER_ON_COPY, restores.RELAY_ON_COPY, "consumers killed")


class OnCluster(Sabotaged):
    with_faults = ("slots moved", "primaries killed, replicas take over", "relays killed", "external deletions")


class Resynced(Sabotaged):
    with_faults = (*kept_copy.NAMES, restores.RESTORED_WITH_FLUSH, "PostgreSQL failovers, some lost")


class TrimmedBeforeFailover(Soak):
    """The streams no longer have the lost events, so the relay cannot list them. Each key then reuses its version."""

    def faults(self) -> dict[str, Fault]:
        return {"PostgreSQL failovers, some lost": self._fail_over}

    def _fail_over(self) -> None:
        keys = ["k0", "k1"]
        with self.writers.paused():
            with self.database.lagging_standby() as standby:
                self.writers.set_limits(self.database.server.url, keys)
                self._scenarios.wait_until_trimmed()
                self.database.fail_over_to(standby)
            self.writers.set_limits(self.database.server.url, keys)
            self._restores.wait_until_processed()
            self.writers.set_limits(self.database.server.url, ["k0"])
            self._restores.wait_until_processed()
            self.writers.stop()  # k1 stays wrong until the repair


class BarrierCrashes(Sabotaged):
    with_faults = (BEFORE_BARRIER,)


@pytest.mark.extended
@pytest.mark.xdist_group("soak")  # each soak runs at least eight processes
@pytest.mark.parametrize("kind", KINDS)
def test_every_invariant_holds_under_every_fault(kind: str) -> None:
    with WithoutScenarios(kind=kind, pooled=kind == "cluster") as soak:
        run_each_fault_once(soak)


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_every_invariant_holds_through_a_restore_and_copies() -> None:
    with Restored() as soak:
        assert run_each_fault_once(soak)[restores.LOST_ROWS] > 0


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_versions_of_trimmed_lost_events_are_reported_and_repaired() -> None:
    with TrimmedBeforeFailover() as soak:
        tally = run_each_fault_once(soak)
        assert len(soak.databases["billing"].dead_letters("billing", "version_reused")) == 1  # k0 has moved on
    assert tally["projections that needed consumer reconcile --repair"] == 1


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_a_kept_copy_follows_schema_changes_a_restore_and_a_failover() -> None:
    with Resynced(with_copy=True) as soak:
        tally = run_each_fault_once(soak)
    assert tally[kept_copy.RESYNCS] >= 2
    assert tally[kept_copy.SCHEMA_CHANGES] == 4


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
@pytest.mark.parametrize("name", scenarios.NAMES)
def test_recovery_does_no_harm(name: str) -> None:
    with type("Scenario", (Sabotaged,), {"with_faults": (name,)})() as soak:
        assert run_each_fault_once(soak)[name] == 1


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_every_invariant_holds_on_a_cluster() -> None:
    with OnCluster(kind="cluster") as soak:
        assert len(soak.faults()) == len(OnCluster.with_faults)
        run_each_fault_once(soak)


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_commits_lost_before_a_barrier_run_again() -> None:
    with BarrierCrashes(pooled=True) as soak:
        assert run_each_fault_once(soak)[LOST_COMMITS] > 0


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_every_invariant_holds_through_hangs() -> None:
    with Hanging(kind="cluster", joined=True) as soak:
        run_each_fault_once(soak)


TRACEBACK = "\n  Traceback (most recent call last):\n  KeyError: 1"


@pytest.mark.parametrize(
    ("record", "fault", "is_false"),
    [
        ("INFO outbox: started action=relay_started", "", False),
        ("WARNING outbox: will retry action=relay_waits", hangs.REDIS_FROZEN, False),
        ("WARNING outbox: will retry action=relay_waits" + TRACEBACK, hangs.REDIS_FROZEN, True),
        ("WARNING consumer: a\n  second line action=checkpoints_denied", hangs.REDIS_REPLACED, True),
        ("WARNING consumer: lacks commits action=database_restored", restores.RESTORED_RUNNING, False),
        ("WARNING consumer: lacks commits action=database_restored", restores.CONSUMER_MOVED, True),
        ("WARNING consumer: lacks commits action=database_restored", hangs.POSTGRES_FROZEN, True),
        ("WARNING consumer: recreating action=group_lost", "flushes", False),
        ("WARNING consumer: recreating action=group_lost", hangs.REDIS_FROZEN, True),
        ("WARNING outbox: cluster is down action=backfill_failed", "primaries killed and empty", False),
        ("WARNING outbox: cluster is down action=backfill_failed", "slots moved", True),
        (f"ERROR consumer: {logs.INJECTED} action=handler_failed" + TRACEBACK, "", False),
        ("ERROR consumer: KeyError action=handler_failed", "relays killed", True),
        ("ERROR consumer: handler failed (start 1 of 5): OperationalError", hangs.POSTGRES_DEAF, False),
        ("ERROR consumer: handler failed (start 1 of 5): OperationalError", hangs.REDIS_FROZEN, True),
        ("ERROR consumer: handler failed (start 1 of 5): ProtocolViolation", hangs.POSTGRES_DEAF, False),
        ("ERROR consumer: handler failed (start 1 of 5): AdminShutdown", hangs.POSTGRES_DEAF, False),
        ("ERROR consumer: handler failed (start 1 of 5): DeadlockDetected", hangs.POSTGRES_DEAF, True),
        ("ERROR consumer: handler failed (attempt 1 of 5): OperationalError", hangs.POSTGRES_DEAF, True),
        ("WARNING consumer: something action=unheard_of", "relays killed", True),
        ("CRITICAL consumer: no action", "relays killed", True),
    ],
)
def test_a_warning_needs_a_fault_that_justifies_it(record: str, fault: str, is_false: bool) -> None:
    line = f"2026-01-01 12:00:00,000 {record}"
    assert logs.false_warnings(f"{line}\n" * 2, [fault]) == [line] * 2 * is_false


def test_output_that_is_not_a_record_is_a_false_warning() -> None:
    assert logs.false_warnings("error: cannot start\n", ["relays killed"]) == ["error: cannot start"]


def test_a_process_that_ignores_sigterm_is_reported_and_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_STOP_SECONDS", 0.1)
    with subprocess.Popen(["sh", "-c", "trap '' TERM; echo; exec sleep 60"], stdout=subprocess.PIPE) as process:
        assert process.stdout
        process.stdout.readline()
        assert len(processes.stop([process])) == 1
        assert process.returncode == -9


@pytest.mark.extended
def test_one_hour_covers_every_configuration_in_repeatable_slices() -> None:
    hour = list(slices(options(["3600"]), seed=1))
    assert len(hour) == 12
    assert {part.kind for part in hour} == {*KINDS}
    assert {(part.server, part.bouncer) for part in hour} == {
        (name, pooled) for name in redis_servers() for pooled in (0, 1)
    }
    assert {part.postgres for part in hour} == {*postgres_servers()}
    for part in hour:
        found = re.fullmatch(r'make soak SECONDS=300 ARGS="(.*)"', str(part))
        assert found
        given = options(["300", *found[1].split()])
        assert list(slices(given, given.seed)) == [part]


@pytest.mark.parametrize("name", sabotage.RELAYS | sabotage.CONSUMERS)
def test_sabotage_applies_and_is_part_of_the_full_run(name: str) -> None:
    with sabotage.patches:
        sabotage.apply(name)
    assert name in SABOTAGES


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "name", "fault"),
    [(BrokenConsumer, "forgets-duplicates", "flushes"), (BrokenRelay, "publishes-backwards", "scripts flushed")],
)
def test_soak_detects_sabotage(kind: type[Sabotaged], name: str, fault: str) -> None:
    broken = type(kind.__name__, (kind,), {"sabotages": (name,), "with_faults": (fault,)})
    with broken(seed=5) as soak:
        with pytest.raises(AssertionError, match=SABOTAGES[name].violation):
            soak.run(3, max_pause_seconds=0.5, quota=QUOTA)
        assert not any(deployment.unexpected_exits for deployment in soak.deployments)


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_key_order_holds_under_faults() -> None:
    with KeyOrderWithoutSlowHangs(concurrency=4) as soak:
        run_each_fault_once(soak)


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_every_invariant_holds_on_the_applications_connections() -> None:
    with WithoutScenarios(pooled=True, concurrency=4, joined=True) as soak:
        run_each_fault_once(soak)


#: A change to the consumer's tables that violates each invariant, and no other.
FORGERIES = {
    LOST: "DELETE FROM public.effects WHERE outbox = 'eu' AND version = 1",
    APPLIED_TWICE: "INSERT INTO public.effects (event_id) SELECT event_id FROM public.effects LIMIT 1",
    OUT_OF_ORDER: "UPDATE public.effects SET number = DEFAULT WHERE outbox = 'eu' AND version = 1",
    WRONG_OUTBOX: "UPDATE public.effects SET outbox = NULL WHERE outbox = 'eu'",
    PHANTOMS: "INSERT INTO public.effects (event_id) VALUES (gen_random_uuid())",
    WRONG_ROWS: "UPDATE public.prices SET cents = -1 WHERE id = 'eur1'",
}


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
def test_every_invariant_holds_while_outboxes_fail_independently() -> None:
    with ShardSoak(seed=1, slow_hangs=False) as soak:

        def violated() -> list[str]:
            return [name for name, number in soak.violations().items() if number]

        soak.run(0, max_pause_seconds=0.5)
        assert violated() == []
        assert soak.facts[ISOLATED] == 5  # one outage of each kind
        for name, forgery in FORGERIES.items():
            with soak.ledger.transaction(force_rollback=True):
                soak.ledger.execute(forgery)
                assert violated() == [name]


@pytest.mark.long
@pytest.mark.xdist_group("soak")
def test_consumers_join_leave_and_return_without_missing_events() -> None:
    with ServiceSoak() as soak:
        soak.flow()
        billing = soak.add(None)
        soak.flow()
        with soak.unsubscribed(billing):
            soak.flow()
        with soak.killed(billing):
            soak.flow(30)  # the first of these are old when the mailer starts
            mailer = soak.add("latest")
        soak.flow()
        with soak.dropped(mailer):
            soak.flow()
            soak.flush()
        soak.rename("earliest")
        assert soak.finish() == []


@pytest.mark.extended
@pytest.mark.xdist_group("soak")
@pytest.mark.parametrize(
    ("name", "violation"), [("opens-no-gaps", verdict.MISSED), ("ignores-start-time", verdict.TOO_OLD)]
)
def test_soak_of_services_detects_sabotage(name: str, violation: str) -> None:
    with ServiceSoak(sabotage=name, settle_seconds=10) as soak:
        billing = soak.add("earliest")
        soak.flow()
        with soak.stopped(billing):
            soak.flow(40)
            soak.add("latest")
        soak.flow()
        with soak.dropped(billing):
            soak.flow()
        assert violation in " ".join(soak.finish())
