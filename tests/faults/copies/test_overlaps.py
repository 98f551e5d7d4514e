"""A resync beside handlers, other relays, other consumers and changes to the source's definition."""

# ruff: noqa: S608 - the tests choose every interpolated value

import logging
import secrets

import pytest
from sqlalchemy import text

from consumer import Consumer, Order
from consumer.operations.resync import Unfinished
from outbox.transport.copies import Differences
from tests.support.copies import SHAPE, copying
from tests.support.restore import records

pytestmark = pytest.mark.long


def with_handlers():
    """Return the store as it was before it kept a copy."""
    consumer = Consumer("store", topics=["products"], start="earliest")

    @consumer.on("product.saved", order=Order.LATEST, across_types=True)
    def save(event, session):
        statement = """
            INSERT INTO prices VALUES (:id, :cents, :name)
            ON CONFLICT (id) DO UPDATE SET cents = excluded.cents, name = excluded.name
        """
        session.execute(text(statement), {"id": int(event.key), **event.payload})

    @consumer.on("product.deleted", order=Order.LATEST, across_types=True)
    def delete(event, session):
        session.execute(text("DELETE FROM prices WHERE id = :id"), {"id": int(event.key)})

    return consumer


def test_site_switches_from_handlers_while_both_kinds_of_worker_run(services, small_steps):
    def write(number):
        key = number % 20 + 1
        services.catalog.execute(f"DELETE FROM products WHERE id = {key}")
        if number % 3:
            services.catalog.execute(f"INSERT INTO products VALUES ({key}, {number})")

    def has_caught_up():
        processed = services.store.value("SELECT count(*) FROM processed_messages WHERE outcome <> 'waiting'")
        return processed == services.catalog.value("SELECT count(*) FROM outbox")

    services.create(rows=30)
    relay = services.relay()
    old = services.worker(with_handlers())
    services.catalog.record_rows()
    services.until_equal()

    new = services.worker()
    for number in range(40):
        write(number)
        relay.run_once()
        services.loops[:] = [relay, old, new] if number % 2 else [relay, new, old]  # the first worker gets the events
        services.run_for(0.25, 0.25)
    assert services.until_compared().differences.wrong == 0
    services.until(has_caught_up)
    assert not services.differing()

    # The handlers receive these events after a resync has written their rows, at the same or a higher version.
    services.stop(new)
    services.loops.remove(old)
    services.catalog.execute("UPDATE products SET cents = 1 WHERE id = 28")
    services.write_unrecorded("UPDATE products SET cents = 2 WHERE id = 28")
    writer = services.connect(services.catalog.url)
    writer.execute("UPDATE products SET cents = 1 WHERE id = 30")
    for step in services.resync_steps():
        if "transaction" in (step.delay or ""):
            writer.execute("UPDATE products SET cents = 2 WHERE id = 29")
            writer.commit()
    assert step.differences == Differences(behind=3)
    services.loops.append(old)
    services.until(has_caught_up)
    assert not services.differing()
    assert not services.store.value("SELECT count(*) FROM entity_versions WHERE reused_at IS NOT NULL")
    assert not services.store.value("SELECT count(*) FROM dead_letters")


def test_second_of_two_relays_serves_the_snapshot_that_the_first_has_taken(services, small_steps):
    services.create(rows=60)
    first = services.relay()
    second = services.relay()
    services.step()
    services.loops[:] = [first]
    floors = set()
    for step in services.resync_steps():
        if step.total:
            floors.add(step.floor)
            services.loops[:] = [second]
    assert step.differences == Differences(missing=60)
    assert len(floors) == 1
    assert not services.differing()


def test_consumers_that_wait_together_share_one_snapshot(services, caplog):
    caplog.set_level(logging.INFO, "outbox.relay")
    services.create()
    services.store.execute(f"CREATE TABLE labels {SHAPE}")
    writer = services.connect(services.catalog.url)
    writer.execute("INSERT INTO products VALUES (4)")
    services.relay()
    services.worker()
    services.worker(copying("labels", name="printer"))

    def is_waiting(name):
        return any(state.resync and state.resync.floor for state in services.states(name))

    services.until(lambda: is_waiting("store") and is_waiting("printer"))
    writer.commit()
    for name, table in [("store", "prices"), ("printer", "labels")]:
        assert services.until_compared(name=name).differences.missing == 3
        assert not services.differing(table=table)
    assert len(records(caplog, "snapshot_taken")) == 1


@pytest.mark.parametrize(
    "rewrite",
    [
        "ALTER TABLE products ALTER cents TYPE bigint",
        "TRUNCATE products; INSERT INTO products SELECT n, n * 100, 'p' || n FROM generate_series(1, 3) n",
    ],
    ids=["alter", "reload"],
)
def test_table_that_is_rewritten_while_the_scan_waits_does_not_appear_empty(services, rewrite):
    services.create()
    services.start()
    migration = services.connect(services.catalog.url)
    migration.execute("LOCK products")
    is_scan_waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'products'::regclass"
    rewrites = 0
    for step in services.resync_steps():  # noqa: B007 - the last step is the outcome
        if not rewrites and services.catalog.value(is_scan_waiting):
            migration.execute(rewrite)
            migration.commit()
            rewrites += 1
    assert (rewrites, step.total, step.differences.wrong) == (1, 3, 0)
    assert not services.differing()


def test_writer_of_a_partition_that_is_being_attached_is_awaited(services):
    """Other sessions do not see the new partition yet, and its writer has no lock for writing on the table."""
    services.create(rows=0, shape=f"{SHAPE} PARTITION BY RANGE (id)", copy_shape=SHAPE)
    services.start()
    writer = services.connect(services.catalog.url)
    writer.execute("""
        CREATE TABLE low (LIKE products);
        ALTER TABLE products ATTACH PARTITION low FOR VALUES FROM (0) TO (10);
        INSERT INTO low VALUES (1)
    """)
    for step in services.resync_steps():
        if step.total is not None or "transaction" in (step.delay or ""):
            writer.commit()
    services.until(lambda: services.store.value("SELECT count(*) FROM processed_messages"))
    assert not services.differing()


@pytest.fixture
def own_role(services):
    role = f"owner_{secrets.token_hex(4)}"
    services.catalog.execute(f"CREATE ROLE {role}")
    yield role
    services.catalog.execute(f"RESET ROLE; DROP OWNED BY {role} CASCADE; DROP ROLE {role}")


def test_rows_that_a_policy_hides_from_the_reader_are_not_deleted(services, own_role):
    services.catalog.execute(f"GRANT ALL ON SCHEMA public TO {own_role}")
    services.catalog.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {own_role}")
    services.catalog.execute(f"GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO {own_role}")
    services.catalog.execute(f"SET ROLE {own_role}")
    services.create()
    services.start()
    services.catalog.execute("ALTER TABLE products ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; RESET ROLE")
    with pytest.raises(Unfinished, match="cannot take a snapshot"):
        services.resync()
    assert not services.differing()


def test_snapshot_with_keys_that_the_copy_cannot_store_deletes_nothing(services):
    services.create()
    services.start()
    services.catalog.execute("ALTER TABLE products ALTER id DROP DEFAULT, ALTER id TYPE text USING 'p' || id")
    differences = services.resync()
    assert (differences.rejected, differences.kept) == (3, 3)
    assert not services.differing("cents, name")


def test_command_stops_if_the_source_gets_another_key(services):
    services.create()
    services.start()
    steps = services.resync_steps()
    next(steps)
    services.catalog.execute("""
        SELECT outbox_stop_recording('products');
        ALTER TABLE products DROP CONSTRAINT products_pkey, ADD PRIMARY KEY (name)
    """)
    services.catalog.record(columns=["id", "cents"])
    services.until(lambda: services.summary().mismatch)
    with pytest.raises(Unfinished, match=r"its primary key is \(id\), but the source's is \(name\)"):
        list(steps)
    assert not services.differing()


def test_automatic_resync_deletes_nothing_from_a_table_that_replaces_the_copy(services):
    services.create()
    services.start()
    services.catalog.record_rows()
    assert services.until(lambda: services.states()[0].resync).may_delete
    services.store.execute(f"DROP TABLE prices; CREATE TABLE prices {SHAPE}; INSERT INTO prices VALUES (99)")
    assert services.until_compared("record-rows").differences.kept == 1
    assert services.differing() == {("(99,,)",)}


@pytest.mark.timeout(60)  # a worker that waits for the lock never returns
def test_locked_state_does_not_hold_up_the_worker(services):
    """A process has frozen before committing a step of the resync that it has lost."""
    services.create()
    services.relay()
    services.worker()
    services.until(lambda: any(state.resync for state in services.states()))
    frozen = services.connect(services.store.url)
    frozen.execute("SELECT FROM consumer_copies FOR UPDATE")
    services.catalog.execute("INSERT INTO products VALUES (4)")
    services.run_for(3)
    assert services.until(lambda: services.store.execute("SELECT id FROM prices").fetchall()) == [(4,)]
    frozen.rollback()
    services.until_compared()
    assert not services.differing()
