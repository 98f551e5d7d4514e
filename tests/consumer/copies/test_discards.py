"""A copy is resynced after one of its dead letters is gone without having been applied."""

import uuid
from datetime import UTC, datetime, timedelta

import pytest

from consumer import Retry
from consumer.cli import app
from consumer.copies.state import Copies
from consumer.ledger import Ledger, Operations, Selection
from consumer.operations.dead_letters import choose, discard
from outbox.transport.copies import Differences
from tests.support import cached_cli
from tests.support.copies import copying

pytestmark = pytest.mark.long

TOMORROW = datetime.now(UTC) + timedelta(days=1)


@pytest.fixture
def worker(services):
    """The worker of a copy whose row 1 is wrong because of a dead letter. The cause has ended."""
    services.create(copy_shape="(id int PRIMARY KEY, cents int CONSTRAINT cheap CHECK (cents < 900), name text)")
    worker = services.start(copying(retry=Retry(attempts=1)))
    services.catalog.execute("UPDATE products SET cents = 999 WHERE id = 1")
    services.until(lambda: services.summary().dead_letters)
    services.store.execute("ALTER TABLE prices DROP CONSTRAINT cheap")
    return worker


def run(services, action, *options):
    arguments = ["dead", action, "store", "--all", "--yes", *options]
    assert cached_cli.invoke(app, arguments, env={"DATABASE_URL": services.store.url}).exit_code == 0


def by_command(services):
    run(services, "discard")


def in_python(services):
    """The dashboard calls the same functions."""
    operations = Operations("store", "public")
    list(discard(services.store, operations, choose(services.store, operations, Selection()), forget=True))


def by_retention(services):
    services.store.execute("UPDATE dead_letters SET created_at = created_at - interval '2 days'")
    assert Ledger("store", "public").cleanup.delete_dead_letters(services.store, TOMORROW, 1, 10) == 1


def assert_no_resync(services):
    last = services.summary().last
    services.run_for(60, 10)
    assert (services.summary().last, services.summary().progress) == (last, None)


@pytest.mark.parametrize(("remove", "cause"), [(by_command, "retry"), (in_python, "retry"), (by_retention, "fill")])
def test_one_resync_follows_even_if_no_worker_was_running(services, worker, remove, cause):
    filled = services.summary().last
    services.stop(worker)
    remove(services)
    services.worker()
    assert services.until_compared(cause, after=filled.finished_at).differences == Differences(different=1)
    assert not services.differing()
    assert not services.summary().has_discards
    assert_no_resync(services)


def test_requeue_needs_no_resync(services, worker):
    run(services, "requeue")
    assert_no_resync(services)
    services.until_equal()


@pytest.mark.parametrize("remove", [by_command, by_retention])
@pytest.mark.parametrize("change", ["reason = 'lost_applied'", "topic = 'reviews'"])
def test_dead_letter_that_is_no_change_of_the_source_needs_no_resync(services, worker, remove, change):
    services.store.execute(f"UPDATE dead_letters SET {change}")  # noqa: S608 - a constant
    remove(services)
    assert_no_resync(services)


def test_discard_during_a_resync_is_followed_by_another(services, worker):
    steps = services.resync_steps()
    next(step for step in steps if step.total)
    by_command(services)
    list(steps)
    services.until_compared("retry")
    assert not services.differing()


def test_row_that_still_cannot_be_stored_is_reported_as_rejected(services, worker):
    services.store.execute("ALTER TABLE prices ADD CHECK (cents < 900)")
    by_command(services)
    assert services.until_compared("retry").differences == Differences(rejected=1, rejected_key="1")


def test_discard_is_remembered_beyond_retention_until_a_resync_has_begun(services, worker):
    def purge():
        Ledger("store", "public").cleanup.delete_expired(services.store, TOMORROW, 10)
        return services.store.value("SELECT count(*) FROM failure_history")

    by_command(services)
    assert purge() == 1
    assert services.summary().has_discards
    assert services.resync() == Differences(different=1)
    assert purge() == 0


def test_role_that_cannot_read_the_history_still_reads_the_states(services, worker):
    by_command(services)
    role = f"reader_{uuid.uuid4().hex}"
    with services.store.transaction(force_rollback=True):
        services.store.execute(f"CREATE ROLE {role}; GRANT SELECT ON consumer_copies, dead_letters TO {role}")
        services.store.execute(f"SET LOCAL ROLE {role}")
        [state] = Copies("store", "public").survey(services.store, []).states
        assert (state.has_discards, services.summary().has_discards) == (False, False)


def test_discarded_deletion_is_applied(services, worker):
    services.store.execute("CREATE TABLE orders (product int REFERENCES prices); INSERT INTO orders VALUES (2)")
    services.catalog.execute("DELETE FROM products WHERE id = 2")
    services.until(lambda: services.summary().dead_letters == 2)
    services.store.execute("DROP TABLE orders")
    by_command(services)
    assert services.until_compared("retry").differences.kept == 0
    assert not services.differing()
