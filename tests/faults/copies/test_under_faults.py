"""No live row is deleted, a healthy copy raises no alarm, and damage is counted exactly. See `simulation`."""

import pytest

from tests.faults.copies.simulation import Simulation

pytestmark = pytest.mark.long

SEEDS = [1, 2, 3, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(4, 41))]


@pytest.mark.parametrize("seed", SEEDS)
def test_resyncs_are_exact_under_writes_and_faults(new_services, own_valkey, small_steps, seed):
    with Simulation(new_services(redis_url=own_valkey().url), seed) as simulation:
        simulation.run(resyncs=2)
    print(simulation.tally)  # shown with -rP
