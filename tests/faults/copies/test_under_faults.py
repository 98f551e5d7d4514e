"""No live row is deleted, a healthy copy raises no alarm, and damage is counted exactly. See `history`."""

import pytest
from msgspec.structs import replace

from consumer.copies.permits import may_follow_migration, refusal_to_delete, refusal_to_write
from outbox.transport.copies import Differences
from tests.faults.copies.history import History, create_databases
from tests.faults.copies.simulation import Simulation

# A history's length is random, and it takes about ten minutes on a busy machine. Each of its waits has its own
# deadline, so this limit only has to end a step that never returns.
pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SEEDS = [3, *(pytest.param(seed, marks=pytest.mark.extended) for seed in (1, 2, *range(4, 13)))]

_DELETE = "consumer.copies.resync.refusal_to_delete"
#: For each guard, the episodes that need it, its function, and a replacement that is blind to only that guard's fact.
REMOVALS = {
    "other_redis": (
        [History.command_with_staging_redis],
        "consumer.operations.resync.refusal_to_write",
        lambda **facts: refusal_to_write(**facts | {"is_workers_redis": True}),
    ),
    "other_source": (
        [History.second_relay_after_a_flush],
        "consumer.copies.resync.refusal_to_write",
        lambda **facts: refusal_to_write(**facts | {"sender": ""}),
    ),
    "shared_table": (
        [History.second_topic_in_the_table],
        _DELETE,
        lambda resync, **facts: refusal_to_delete(resync, **facts | {"shared_with": []}),
    ),
    "several_outboxes": (
        [History.second_outbox],
        _DELETE,
        lambda resync, **facts: refusal_to_delete(resync, **facts | {"is_only_outbox": True}),
    ),
    "list_lost": (
        [History.workers_die_before_the_sweep],
        _DELETE,
        lambda resync, **facts: refusal_to_delete(resync, **facts | {"listed": resync.listed}),
    ),
    "deploying": (
        [History.command_during_a_deployment],
        _DELETE,
        lambda resync, **facts: refusal_to_delete(replace(resync, rollout="none"), **facts),
    ),
    "kept_rows": (
        [History.migration_after_a_failover],
        "consumer.copies.planning.may_follow_migration",
        lambda last, source: may_follow_migration(replace(last, differences=Differences()), source),
    ),
    "restored": (
        [History.failover_after_a_migration],
        _DELETE,
        lambda resync, **facts: refusal_to_delete(resync, **facts | {"source": resync.source}),
    ),
    "stream_claim": ([], "outbox.relay.snapshots.claims.TopicClaims._claim", lambda *_: None),  # the fill needs it
}


@pytest.fixture
def run_history(new_services, own_postgres, own_valkey, small_steps):
    def run(seed, episodes=None):
        # With the longest delay, a crash loses the asynchronous commits that nothing else has flushed.
        servers = [own_postgres(settings={"wal_writer_delay": "10s"}) for _ in range(2)]
        catalog_url, store_url = create_databases(*servers)
        services = new_services(catalog_url=catalog_url, store_url=store_url, redis_url=own_valkey().url)
        with Simulation(services, *servers, seed) as simulation:
            try:
                History(simulation, own_valkey().url).run(episodes)
            finally:
                print(simulation.tally, *services.states(), sep="\n")  # shown after a failure, or with -rP

    return run


@pytest.mark.parametrize("seed", SEEDS)
def test_resyncs_are_exact_under_writes_and_faults(run_history, seed):
    run_history(seed)


@pytest.mark.extended
@pytest.mark.parametrize("guard", REMOVALS)
def test_history_deletes_a_live_row_without_a_guard(run_history, monkeypatch, guard):
    episodes, function, replacement = REMOVALS[guard]
    monkeypatch.setattr(function, replacement)
    with pytest.raises(AssertionError, match=r"^live row \d+ was deleted"):
        run_history(1, episodes)
