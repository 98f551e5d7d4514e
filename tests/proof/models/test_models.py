"""A few steps of each machine, always the same ones. `make models` goes further; what it found is kept here."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import seed
from hypothesis.stateful import run_state_machine_as_test

from tests.proof.models.consumer_machine import WORKERS, ConsumerMachine
from tests.proof.models.place import Place, own_servers
from tests.proof.models.relay_machine import RelayMachine
from tests.proof.models.running import chosen

Machine = type[RelayMachine | ConsumerMachine]


@pytest.fixture(scope="module")
def servers() -> Iterator[Any]:
    with own_servers() as running:
        yield running


@pytest.fixture
def placed(servers: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Machine], Machine]]:
    """Gives a machine its servers."""
    places = []

    def place(machine: Machine) -> Machine:
        places.append(Place(*servers, machine.prepare))
        monkeypatch.setattr(machine, "place", places[-1], raising=False)
        return machine

    yield place
    for made in places:
        made.close()


@pytest.mark.parametrize("machine", [RelayMachine, ConsumerMachine])
def test_what_is_promised(machine: Machine, placed: Callable[[Machine], Machine]) -> None:
    run_state_machine_as_test(seed(1)(placed(machine)), settings=chosen(examples=3))


@pytest.mark.parametrize("name", WORKERS)
def test_commits_lost_before_the_barrier_run_again(name: str, placed: Callable[[Machine], Machine]) -> None:
    state = placed(ConsumerMachine)()
    state.lost_commits.clear()
    state.postgres_is_killed(name=name, at="before barrier")
    state.teardown()
    assert state.lost_commits.total() > 0


def test_a_stream_that_is_new_since_the_last_turn_is_not_trimmed_before_a_missing_group_has_it(
    placed: Callable[[Machine], Machine],
) -> None:
    state = placed(RelayMachine)()
    state.record(writer="ann", key="k1", topic="payments", number=1, commits=True)
    state.round(name="first")
    state.time_passes(seconds=10, slow=0.1)
    state.record(writer="ann", key="k3", topic="orders", number=1, commits=True)
    state.round(name="first")
    state.read(group="wallet", stream="orders:1", number=1, acknowledged=True)
    state.round(name="first")
    state.teardown()
