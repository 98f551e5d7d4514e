"""Short seeded runs of each state machine, and regression tests for failures found by `make models`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import seed
from hypothesis.stateful import run_state_machine_as_test

from outbox.errors import StaleConsumer
from tests.faults import sabotage
from tests.proof.models.clone_machine import CloneMachine
from tests.proof.models.consumer_machine import WORKERS, ConsumerMachine
from tests.proof.models.delayed_machine import DelayedEventMachine
from tests.proof.models.job_machine import JobMachine
from tests.proof.models.joined_machines import JoinedConsumerMachine, JoinedKeyOrderMachine
from tests.proof.models.key_order_machine import KeyOrderMachine
from tests.proof.models.relay_machine import RelayMachine
from tests.proof.models.restore_machine import RedisLoss, RestoreMachine
from tests.proof.models.running import seeded_settings
from tests.proof.models.sandbox import Sandbox, own_servers
from tests.proof.models.server_clocks import clocked_sandbox

pytestmark = pytest.mark.xdist_group("models")  # the tests share their servers

Machine = type[RelayMachine | ConsumerMachine | RestoreMachine]


@pytest.fixture(scope="module")
def servers() -> Iterator[Any]:
    with own_servers() as running:
        yield running


@pytest.fixture
def with_sandbox(servers: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Machine], Machine]]:
    """Return a function that gives a machine its sandbox."""
    places = []

    def place(machine: Machine) -> Machine:
        places.append(Sandbox(*servers, machine.prepare))
        monkeypatch.setattr(machine, "sandbox", places[-1], raising=False)
        return machine

    yield place
    for created in places:
        created.close()


@pytest.mark.long
@pytest.mark.parametrize(
    ("machine", "steps"),
    [
        (RelayMachine, 50),
        (DelayedEventMachine, 30),
        (ConsumerMachine, 50),
        (JoinedConsumerMachine, 25),
        (KeyOrderMachine, 50),
        (CloneMachine, 25),
        pytest.param(JoinedKeyOrderMachine, 50, marks=pytest.mark.extended),
        pytest.param(RestoreMachine, 15, marks=pytest.mark.extended),
    ],
)
def test_system_matches_the_model(machine: Machine, steps: int, with_sandbox: Callable[[Machine], Machine]) -> None:
    run_state_machine_as_test(seed(1)(with_sandbox(machine)), settings=seeded_settings(2, steps))


def restore_after_deliveries(state: RestoreMachine, stopped: bool, loss: RedisLoss) -> None:
    state.database_is_backed_up()
    state.deliver(3)
    state.drain_and_check()
    state.database_is_restored(stopped, loss)
    state.deliver(1)


@pytest.mark.extended
def test_restores_copies_and_moves_lose_nothing(with_sandbox: Callable[[Machine], Machine]) -> None:
    state = with_sandbox(RestoreMachine)()
    try:
        restore_after_deliveries(state, stopped=True, loss="everything")
        state.consumer_starts_on_copy()
        state.relay_starts_on_copy(loss="everything")
        state.database_is_moved(database="")
        restore_after_deliveries(state, stopped=False, loss="nothing")
    finally:
        state.teardown()


#: Situations in which recovery itself could do harm. Each is followed by `drain_and_check`.
RECOVERIES: dict[str, list[tuple[Any, ...]]] = {
    "unread version is lost": [("outbox_fails_over", 1, False, True), ("record", 2), ("record", 1)],
    "applied version is lost": [("outbox_fails_over", 2, True, True), ("record", 2), ("record", 1)],
    "version of an idle topic is lost": [("retention_passes",), ("outbox_fails_over", 1, False, True), ("record", 2)],
    "record of a lost version is reverted": [
        ("outbox_fails_over", 1, True, False),
        ("database_is_backed_up",),
        ("drain_and_check",),
        ("database_is_restored", False, "nothing"),
        ("record", 2),
    ],
    "server freezes during a handler": [("server_freezes_during_handler",)],
    "dismissal precedes a rewrite": [("late_consumer_starts", True), ("outbox_is_rewritten",), ("deliver", 2)],
    "late start precedes a move": [("late_consumer_starts", False), ("database_is_moved", ""), ("deliver", 2)],
    "retention passes during a backfill": [("retention_passes_during_backfill",)],
    "consumer is shut down for long": [("consumer_scales_to_zero", True, True)],
    "consumer is killed and absent for long": [("consumer_scales_to_zero", False, True)],
}


@pytest.mark.extended
@pytest.mark.parametrize("situation", RECOVERIES)
def test_recovery_does_no_harm(situation: str, with_sandbox: Callable[[Machine], Machine]) -> None:
    state = with_sandbox(RestoreMachine)()
    try:
        for name, *arguments in RECOVERIES[situation]:
            getattr(state, name)(*arguments)
            state.system_matches_model()
    finally:
        state.teardown()


@pytest.mark.extended
def test_model_detects_a_skipped_checkpoint_check(with_sandbox: Callable[[Machine], Machine]) -> None:
    with sabotage.patches:
        sabotage.apply("skips-checkpoint-check")
        state = with_sandbox(RestoreMachine)()
        restore_after_deliveries(state, stopped=True, loss="nothing")
        with pytest.raises(AssertionError, match="events lost"):
            state.teardown()


@pytest.mark.extended
def test_model_detects_a_handler_that_really_commits(
    with_sandbox: Callable[[Machine], Machine], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The worker's startup check would detect the sabotage before the model does.
    monkeypatch.setattr("consumer.processing.lending.join_check.JoinCheck.run", lambda _self: None)
    with sabotage.patches:
        sabotage.apply("commits-for-real")
        state = with_sandbox(JoinedConsumerMachine)()
        state.deliver(type="paid", key="k1", version=1, record=1, bug="rejects")
        with pytest.raises(AssertionError, match="was applied although its handler failed"):
            state.teardown()


@pytest.mark.long
@pytest.mark.parametrize("name", WORKERS)
@pytest.mark.parametrize("machine", [ConsumerMachine, pytest.param(JoinedConsumerMachine, marks=pytest.mark.extended)])
def test_commits_lost_before_the_barrier_run_again(
    machine: Machine, name: str, with_sandbox: Callable[[Machine], Machine]
) -> None:
    state = with_sandbox(machine)()
    state.lost_commits.clear()
    state.crash_postgres(name, "before barrier")
    state.teardown()
    assert state.lost_commits.total() > 0


@pytest.mark.extended
@pytest.mark.parametrize("machine", [ConsumerMachine, JoinedConsumerMachine])
def test_both_workers_lose_commits_if_one_is_suspended_and_one_is_new(
    machine: Machine, with_sandbox: Callable[[Machine], Machine]
) -> None:
    state = with_sandbox(machine)()
    state.lost_commits.clear()
    state.deliver(type="paid", key="k1", version=1, record=1, bug=None)
    state.worker_is_frozen(name="pooled", at="before ack")
    state.postgres_is_killed(name="pooled", at="before barrier")
    state.teardown()
    assert set(+state.lost_commits) == ({*WORKERS} if state.sandbox.has_pooler else {"direct"})


@pytest.mark.extended
def test_model_waits_for_workers_that_were_killed_just_before_a_restart(
    with_sandbox: Callable[[Machine], Machine],
) -> None:
    state = with_sandbox(ConsumerMachine)()
    state.deliver(type="paid", key="k1", version=1, record=1, bug=None)
    state.drain_and_check()
    state.crash_postgres("direct", "after ack")
    for name in WORKERS:
        state._replace(name, deployed=True)
    state.iterate("direct")
    assert isinstance(state.workers["direct"].error, StaleConsumer)
    state.teardown()  # fails unless the workers take over and become idle


@pytest.mark.extended
@pytest.mark.parametrize("name", WORKERS)
@pytest.mark.parametrize("machine", [ConsumerMachine, JoinedConsumerMachine])
def test_model_detects_a_skipped_barrier(
    machine: Machine, name: str, with_sandbox: Callable[[Machine], Machine]
) -> None:
    with sabotage.patches:
        sabotage.apply("skips-barrier")
        if machine is JoinedConsumerMachine:  # it checks the commits again before a delayed acknowledgement
            sabotage.apply("skips-delayed-barrier")
        state = with_sandbox(machine)()
        state.crash_postgres(name, "before barrier")
        with pytest.raises(AssertionError, match="is lost"):
            state.teardown()


@pytest.mark.long
@pytest.mark.parametrize("machine", [ConsumerMachine, JoinedConsumerMachine])
def test_workers_of_the_model_delay_acknowledgements(
    machine: Machine, with_sandbox: Callable[[Machine], Machine]
) -> None:
    state = with_sandbox(machine)()
    try:
        for version in (1, 2):
            state.deliver(type="moved", key="k1", version=version, record=1, bug=None)
            state.iterate(name="direct")
        assert len(state.effects()) == len(state._pending()) == 2
        state.delay_elapses()
        state.iterate(name="direct")
        assert state._pending() == []
    finally:
        state.teardown()


@pytest.mark.long
def test_new_stream_is_not_trimmed_before_a_missing_group_reads_it(
    with_sandbox: Callable[[Machine], Machine],
) -> None:
    state = with_sandbox(RelayMachine)()
    state.record(writer="ann", key="k1", topic="payments", number=1, commits=True)
    state.iterate(name="first")
    state.time_passes(seconds=10, slow=0.1)
    state.record(writer="ann", key="k3", topic="orders", number=1, commits=True)
    state.iterate(name="first")
    state.read(group="wallet", stream="orders:1", number=1, acknowledged=True)
    state.iterate(name="first")
    state.teardown()


@pytest.fixture(scope="module")
def job_machine(servers: Any) -> Iterator[type[JobMachine]]:
    with clocked_sandbox(*servers[:2], JobMachine.prepare) as sandbox, pytest.MonkeyPatch.context() as patch:
        patch.setattr(JobMachine, "sandbox", sandbox, raising=False)
        yield JobMachine


@pytest.mark.long
def test_jobs_and_schedules_match_the_model(job_machine: type[JobMachine]) -> None:
    run_state_machine_as_test(seed(1)(job_machine), settings=seeded_settings(3, 30))


HOUR = 3600
#: Minimized sequences that once violated a guarantee. Each is followed by `drain_and_check`.
JOB_SEQUENCES: dict[str, list[tuple[Any, ...]]] = {
    "successor is cancelled": [
        ("enqueue", "a", 300, "returns", False),
        ("replace", 300, "returns", False),
        ("cancel", 0),
    ],
    "dead ticks are requeued together": [("ticks_fail", "bill", ["rejects", "rejects"])],
    "rename is deployed beside the old name": [("function_is_renamed", "bill", None)],
    "rename follows downtime": [("function_is_renamed", "bill", 3 * HOUR)],
    "clock was ahead": [("clock_goes_wrong", 5 * HOUR), ("iterate", "pooled")],
    "tick is requeued while the clock is ahead": [
        ("ticks_fail", "sweep", ["rejects", "returns"]),
        ("clock_goes_wrong", 5 * HOUR),
        ("dead_letters_are_requeued", False),
    ],
    "worker dies with a lease from a clock that is ahead": [
        ("ticks_fail", "sweep", ["fails"]),
        ("clock_goes_wrong", 5 * HOUR),
        ("worker_is_frozen", "direct"),
        ("worker_stops", "direct", "killed"),
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("situation", JOB_SEQUENCES)
def test_jobs_and_schedules_keep_their_promises(situation: str, job_machine: type[JobMachine]) -> None:
    state = job_machine()
    try:
        for name, *arguments in JOB_SEQUENCES[situation]:
            getattr(state, name)(*arguments)
            state.system_matches_model()
    finally:
        state.teardown()
