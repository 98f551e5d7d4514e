"""A resync writes only what it must, a check writes nothing, and both say what really happened."""

# ruff: noqa: S608 - the tests choose every interpolated name

import pytest
from sqlalchemy import NullPool, create_engine, make_url

from consumer import Consumer, Retry
from consumer.cli import app
from outbox.migrate import migrate
from outbox.transport.copies import Differences
from tests.support import cached_cli
from tests.support.copies import SHAPE, Services, copying

pytestmark = pytest.mark.long

CHANGES = "INSERT INTO {0} VALUES (4); UPDATE {0} SET cents = 0 WHERE id = 1; DELETE FROM {0} WHERE id = 2"
ONE_OF_EACH = Differences(missing=1, extra=1, different=1)


def _row_versions(services, *tables):
    """Return what any write or row lock would change."""
    return [set(services.store.execute(f"SELECT ctid::text, xmin::text, xmax::text FROM {table}")) for table in tables]


def _until_acknowledged(services):
    stream = f"{services.prefix}{{products}}"
    recorded = services.catalog.value("SELECT count(*) FROM outbox")

    def is_acknowledged():
        [group] = services.redis.xinfo_groups(stream)
        return (group["entries-read"] or 0) >= recorded and not (group["pending"] or group["lag"])

    services.until(is_acknowledged)


def _ignoring():
    consumer = Consumer("store", topics=["products"])
    consumer.ignore("product.saved", "product.deleted")
    consumer.on("product.reviewed")(lambda event, session: None)
    return consumer


def _with_trigger(services, moment, body):
    services.store.execute(f"""
        CREATE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; END $$;
        CREATE TRIGGER meddle {moment} ON prices FOR EACH ROW EXECUTE FUNCTION meddle()
    """)


def test_resync_of_a_correct_copy_writes_no_row_and_no_version(services):
    services.create()
    services.start()
    services.catalog.execute(CHANGES.format("products"))
    _until_acknowledged(services)
    before = _row_versions(services, "prices", "entity_versions")
    assert services.resync() == Differences()
    assert _row_versions(services, "prices", "entity_versions") == before


@pytest.mark.parametrize(("table", "found"), [("prices", ONE_OF_EACH), ("products", Differences(behind=3))])
def test_check_counts_as_a_resync_does_and_writes_nothing(services, table, found):
    services.create()
    services.loops.remove(services.start())
    database = services.store if table == "prices" else services.catalog
    database.execute(CHANGES.format(table))
    before = _row_versions(services, "prices", "entity_versions", "consumer_copies")
    assert services.resync(is_check=True) == found
    assert _row_versions(services, "prices", "entity_versions", "consumer_copies") == before
    assert services.resync() == found


def test_check_does_not_count_changes_since_its_snapshot(services):
    services.create()
    services.start()
    steps = services.resync_steps(is_check=True)
    next(step for step in steps if step.total)
    services.catalog.execute(CHANGES.format("products"))
    services.until_equal()
    *_, outcome = steps
    assert outcome.differences == Differences()


def test_check_finds_a_deleted_row_each_time_it_returns(services):
    services.create()
    services.start()
    services.catalog.execute("DELETE FROM products WHERE id = 1")
    _until_acknowledged(services)
    for _ in range(2):
        services.store.execute("INSERT INTO prices VALUES (1)")
        assert services.resync(is_check=True) == services.resync() == Differences(extra=1)


def test_worker_that_does_not_read_the_topic_leaves_the_state_while_others_do(services):
    services.create()
    services.stop(services.start())
    old = Consumer("store", topics=["orders"])
    old.on("order.placed")(lambda event, session: None)
    services.worker(old).run_once()
    assert services.summary().is_filled
    services.store.execute("UPDATE consumer_retention SET seen_at = seen_at - interval '6 minutes'")
    services.until(lambda: not services.states())


def test_check_does_not_take_a_rejected_row_for_an_extra_one(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int, name varchar(2))")
    services.start()
    services.write_unrecorded("UPDATE products SET name = 'too long' WHERE id = 2")
    assert services.resync(is_check=True) == Differences(rejected=1, rejected_key="2")


def test_changes_that_were_acknowledged_but_not_applied_are_wrong_and_not_behind(services):
    services.create()
    services.stop(services.start())
    services.worker(_ignoring())
    services.catalog.execute(CHANGES.format("products"))
    _until_acknowledged(services)
    assert services.resync(is_check=True) == ONE_OF_EACH
    assert services.resync() == ONE_OF_EACH


def test_dead_letter_is_shown_and_cannot_delete_a_row_that_a_resync_found_equal(services):
    services.create()
    services.start(copying(retry=Retry(attempts=1)))
    services.store.execute("CREATE TABLE orders (product int REFERENCES prices); INSERT INTO orders VALUES (1)")
    services.catalog.execute("DELETE FROM products WHERE id = 1")
    services.until(lambda: services.summary().dead_letters == 1)
    _until_acknowledged(services)
    services.write_unrecorded("INSERT INTO products VALUES (1, 100, 'p1'); DELETE FROM outbox")
    services.store.execute("DROP TABLE orders")
    assert services.resync() == Differences()
    cached_cli.invoke(app, ["dead", "requeue", "store", "--all", "--yes"], env={"DATABASE_URL": services.store.url})
    services.until(lambda: not services.store.value("SELECT count(*) FROM message_failures"))
    assert services.summary().dead_letters == 0
    assert not services.differing()


@pytest.mark.parametrize(
    ("moment", "body", "corrected"),
    [
        ("BEFORE UPDATE", "NEW.cents = 7; RETURN NEW", {"missing": 1, "extra": 1}),
        ("BEFORE INSERT", "RETURN NULL", {"different": 1, "extra": 1}),
        ("AFTER INSERT", "UPDATE prices SET cents = 7 WHERE id = NEW.id; RETURN NULL", {"different": 1, "extra": 1}),
        ("BEFORE DELETE", "RETURN NULL", {"missing": 1, "different": 1}),
        ("AFTER INSERT OR UPDATE OR DELETE", "RETURN NULL", {"missing": 1, "different": 1, "extra": 1}),
    ],
)
def test_row_is_corrected_only_if_it_is_equal_afterwards(services, moment, body, corrected):
    services.create()
    services.start()
    services.store.execute(CHANGES.format("prices"))
    _with_trigger(services, moment, body)
    assert services.resync() == Differences(**corrected, undone=3 - len(corrected))


def test_copy_is_filled_again_when_the_last_worker_without_it_has_stopped(services):
    services.create()
    old = services.worker(_ignoring())
    old._parts.listing.start()
    services.until(old._transport.workers.read)
    new = services.start()
    new._parts.listing.start()
    services.loops.remove(new)
    services.catalog.execute(CHANGES.format("products"))
    _until_acknowledged(services)
    assert services.summary().awaits_deployment
    assert services.differing()
    services.loops.append(new)
    services.stop(old)
    services.until(lambda: services.summary().is_filled)
    assert not services.differing()
    last = services.summary().last
    services.run_for(60, 10)
    assert (services.summary().last, services.summary().progress) == (last, None)


def test_command_deletes_nothing_beside_a_worker_that_does_not_keep_the_copy(services):
    services.create()
    services.relay()
    old = services.worker(_ignoring())
    old._parts.listing.start()
    services.until(old._transport.workers.read)
    services.store.execute("INSERT INTO prices VALUES (9)")
    assert services.resync() == Differences(missing=3, kept=1)


@pytest.fixture
def server(own_postgres):
    """A server for the store that the test may crash."""
    server = own_postgres()
    with create_engine(_with_driver(server.url, "psycopg"), poolclass=NullPool).begin() as connection:
        migrate(connection)
    return server


def _with_driver(url, driver):
    return make_url(url).set(drivername=f"postgresql+{driver}")


def test_unlogged_copy_is_filled_again_after_a_crash(database_url, server, redis_url, prefix):
    with Services(database_url, server.url, redis_url, prefix) as services:
        services.create()
        services.store.execute("ALTER TABLE prices SET UNLOGGED")
        services.start()
        assert services.summary().is_filled
    server.kill()
    server.start()
    with Services(database_url, server.url, redis_url, prefix) as services:
        assert services.differing()
        assert (services.summary().is_filled, services.summary().may_be_emptied) == (False, True)
        services.store.execute("ALTER TABLE prices SET LOGGED")  # as the status advises
        services.start()
        services.until(lambda: services.summary().is_filled)
        assert not services.differing()


def test_rejected_row_puts_no_other_row_in_the_servers_log(database_url, server, redis_url, prefix):
    shape = SHAPE.replace("id int", "id text")
    insert = "INSERT INTO products SELECT 'secret' || n, 1, 'secret' FROM generate_series({0}, {0} + 3) n"
    with Services(database_url, server.url, redis_url, prefix) as services:
        services.create(rows=0, shape=shape, copy_shape=shape.replace("cents int", "cents int CHECK (cents > 0)"))
        services.write_unrecorded(f"{insert.format(0)}; INSERT INTO products VALUES ('bad', 0)")
        services.relay()
        for number, driver in enumerate([None, "psycopg", "psycopg2", "psycopg_async", "asyncpg"], 1):
            engine = driver and services.engine(driver)
            services.store.execute("TRUNCATE prices, consumer_copies")
            worker = services.worker(copying(database=engine, retry=Retry(attempts=1)))
            assert services.until_compared().differences.rejected == 1
            services.catalog.execute(
                f"{insert.format(10 * number)}; UPDATE products SET cents = -{number} WHERE cents < 1"
            )
            services.until(lambda number=number: services.summary().dead_letters == number)
            services.stop(worker)
    log = (server.data_dir / "server.log").read_text()
    assert "prices_cents_check" in log
    assert "secret" not in log
