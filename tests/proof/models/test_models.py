"""Short seeded runs of each state machine, and regression tests for failures found by `make models`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import seed
from hypothesis.stateful import run_state_machine_as_test

from tests.proof.models.consumer_machine import WORKERS, ConsumerMachine
from tests.proof.models.relay_machine import RelayMachine
from tests.proof.models.running import seeded_settings
from tests.proof.models.sandbox import Sandbox, own_servers

Machine = type[RelayMachine | ConsumerMachine]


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
@pytest.mark.parametrize("machine", [RelayMachine, ConsumerMachine])
def test_system_matches_the_model(machine: Machine, with_sandbox: Callable[[Machine], Machine]) -> None:
    run_state_machine_as_test(seed(1)(with_sandbox(machine)), settings=seeded_settings(examples=2))


@pytest.mark.parametrize("name", WORKERS)
def test_commits_lost_before_the_barrier_run_again(name: str, with_sandbox: Callable[[Machine], Machine]) -> None:
    state = with_sandbox(ConsumerMachine)()
    state.lost_commits.clear()
    state.postgres_is_killed(name=name, at="before barrier")
    state.teardown()
    assert state.lost_commits.total() > 0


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
