"""The manual's procedures neither lose, repeat nor leak a delayed event."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from outbox.errors import SettingsError
from outbox.operations.retirement import retire
from outbox.postgres import schema
from outbox.store import Store
from tests.support.relay_harness import RelayHarness, drain
from tests.support.snippets import shown
from tests.support.stored_values import tables_containing
from tests.support.waiting import eventually

RETENTION = "docs/how-to/retention.md"
ERASED = "erase-me@example.com"
KEPT = "keep-me@example.com"


@pytest.fixture
def harness(database_url, redis_url, prefix):
    with RelayHarness(database_url, redis_url, prefix) as instance:
        yield instance


def delay(harness, key="c42", email=ERASED, days=1):
    return harness.write(topic="customers", key=key, version=None, payload=email, run_at=timedelta(days=days))


@pytest.mark.long
def test_erased_event_is_never_published(harness):
    delay(harness)
    kept = delay(harness, "c7", KEPT)
    harness.db.execute(shown(RETENTION, "erase-delayed").encode())
    assert tables_containing(harness.db, ERASED) == set()
    harness.db.execute("UPDATE outbox_delayed SET due_at = now()")
    drain(harness.relay())
    assert harness.ids("customers") == kept


@pytest.mark.parametrize("steps", [["erase-delayed", "erase"], ["erase"]], ids=["during step 2", "during step 3"])
def test_event_that_is_released_during_the_erasure_is_overwritten(harness, steps):
    delay(harness, days=0)
    delay(harness, "c7", KEPT, days=0)
    operator = harness.connect(autocommit=True)
    is_blocked = "SELECT cardinality(pg_blocking_pids(%s)) > 0"

    def erase():
        for step in steps:
            operator.execute(shown(RETENTION, step).encode())

    with ThreadPoolExecutor(1) as pool:
        with harness.connect(autocommit=True) as relay, relay.transaction():
            table = Store().delayed
            assert table.release_due(relay, "customers", table.due_times(relay).now, 10) == 2
            erasure = pool.submit(erase)
            eventually(lambda: erasure.done() or harness.one(is_blocked, operator.info.backend_pid))
        erasure.result()
    assert tables_containing(harness.db, ERASED) == set()
    assert tables_containing(harness.db, KEPT) == {"outbox"}


def test_outbox_with_a_delayed_event_is_not_retired(harness):
    delay(harness)
    with pytest.raises(SettingsError, match="customers has delayed events"):
        retire(harness.settings())


@pytest.mark.long
def test_shard_from_a_copy_leaves_the_delayed_events_to_the_original(harness):
    delay(harness, days=0)
    harness.db.execute(shown("docs/operations/scaling-out.md", "reset").encode())
    schema.upgrade(harness.database_url, "outbox")
    own = delay(harness, days=0)
    drain(harness.relay())
    assert harness.ids("customers") == own
