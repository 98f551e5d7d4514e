"""A consumer's copy of a table ends equal to the producer's, or every difference is reported.

The oracle is the producer's table. A seed fixes the changes and the faults, but not the interleaving of the workers.
"""

import random

import pytest
from sqlalchemy import make_url

from outbox.telemetry.repeats import RepeatLimiter
from pytest_outbox import new_database
from tests.faults.entity_copy import Catalog, Shop
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

LATEST = ["latest", "latest_batch", pytest.param("latest_mixed", marks=pytest.mark.extended)]
SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 7))]


@pytest.fixture(autouse=True)
def _log_every_repeat(monkeypatch):
    monkeypatch.setattr(RepeatLimiter, "record", lambda *_, **__: 1)


@pytest.fixture
def seed():
    return 1


@pytest.fixture
def shop(database_url, own_valkey, stack, seed, tmp_path):
    harness = stack.enter_context(RelayHarness(database_url, own_valkey().url))
    return Shop(harness, stack, seed, tmp_path / "command.log")


@pytest.fixture
def catalog(shop, form, other_databases):
    return Catalog(shop, form, other_databases())


def run_through_faults(shop, catalog, seed, *, rounds=3, reuse_keys=False):
    """Change products while handlers fail, events are delivered again and Redis loses its data."""
    # The replay comes first, because `Order.KEY` does not order a replayed event whose original Redis has lost.
    replay_round, flush_round = sorted(random.Random(seed).sample(range(rounds), 2))
    shop.change_products(10)
    catalog.catch_up()  # the faults must meet running workers
    for number in range(rounds):
        shop.change_products(30, reuse_keys=reuse_keys)
        if number == replay_round:
            shop.replay()
        if number == flush_round:
            shop.harness.redis.flushall()
    shop.change_products(10, reuse_keys=reuse_keys)
    catalog.catch_up()
    shop.replay()
    catalog.catch_up()


def differing_keys(shop, catalog):
    return {key for key, _ in shop.prices().items() ^ catalog.prices().items()}


def logged_keys(caplog):
    return {each.key for each in caplog.records if getattr(each, "action", None) == "version_reused"}


def assert_equal_and_unreported(shop, catalog, caplog):
    assert catalog.prices() == shop.prices()
    assert catalog.dead_letters() == []
    assert logged_keys(caplog) == set()
    assert catalog.marked_keys() == set()
    assert catalog.counted_reuses() == 0


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("form", [*LATEST, "next"])
def test_copy_equals_the_original_after_faults(shop, catalog, seed, caplog):
    with catalog.running():
        run_through_faults(shop, catalog, seed)
        assert_equal_and_unreported(shop, catalog, caplog)
    assert catalog.outcomes()["duplicate"] >= len(shop.copied_event_ids())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("form", LATEST)
def test_latest_dead_letters_or_reports_every_reused_key_that_differs(shop, catalog, seed, caplog):
    with catalog.running():
        run_through_faults(shop, catalog, seed, rounds=6, reuse_keys=True)
        differing = differing_keys(shop, catalog)
        assert differing
        dead_letters = catalog.dead_letters()
        dead_keys = {key for key, _, _ in dead_letters}
        assert differing <= dead_keys | catalog.marked_keys() <= shop.reused_keys
        assert {reason for _, _, reason in dead_letters} == {"version_reused"}
        eventually(lambda: "dead-letters" in shop.problems(), poll_seconds=0.5)
    assert differing - dead_keys <= logged_keys(caplog) <= shop.reused_keys
    assert catalog.counted_reuses() >= len(differing)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("form", ["next"])
def test_next_keeps_a_dead_letter_for_every_reused_key_that_differs(shop, catalog, seed):
    with catalog.running():
        run_through_faults(shop, catalog, seed, rounds=6, reuse_keys=True)
        differing = differing_keys(shop, catalog)
        dead_letters = catalog.dead_letters()
    assert differing
    assert differing <= {key for key, _, _ in dead_letters} <= shop.reused_keys
    assert {reason for _, _, reason in dead_letters} == {"version_reused"}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("form", ["key"])
def test_key_order_copies_reused_keys(shop, catalog, seed, caplog):
    with catalog.running():
        run_through_faults(shop, catalog, seed, reuse_keys=True)
        assert_equal_and_unreported(shop, catalog, caplog)
    assert shop.reused_keys
    assert catalog.outcomes()["duplicate"] >= len(shop.copied_event_ids())


@pytest.mark.parametrize(
    "options",
    [(), pytest.param(("--group", "catalog"), marks=pytest.mark.extended)],
    ids=["all consumers", "one consumer"],
)
@pytest.mark.parametrize("form", ["latest_mixed", "next"])
def test_replay_after_the_ledger_was_purged_reports_no_reuse(shop, catalog, options, caplog):
    with catalog.running():
        shop.change_products(60)
        catalog.catch_up()
        catalog.db.execute("DELETE FROM processed_messages")

    shop.replay(*options)
    with catalog.running():
        catalog.catch_up()
        assert_equal_and_unreported(shop, catalog, caplog)
    assert catalog.outcomes()["stale"] >= len(shop.copied_event_ids())


@pytest.mark.parametrize("form", ["latest_mixed", "next"])
def test_restore_of_the_consumers_database_reports_no_reuse(shop, catalog, postgres_url, caplog):
    with catalog.running():
        shop.change_products(40)
        catalog.catch_up()

    with new_database(postgres_url, template=make_url(catalog.database_url).database) as backup_url:
        with catalog.running():
            shop.change_products(40)
            catalog.catch_up()

        catalog.database_url = backup_url
        shop.change_products(20)  # these can overtake the events that the backup lacks
        with catalog.running():
            catalog.catch_up()
            assert_equal_and_unreported(shop, catalog, caplog)
    assert "database_restored" in {getattr(each, "action", None) for each in caplog.records}
