"""After a migration of its source, a kept copy resyncs by itself, and the producer's report follows it."""

import secrets

import pytest
from psycopg.conninfo import make_conninfo

from consumer import Consumer, Order
from outbox.diagnostics.judge.tables import table_problems
from outbox.doctor.table_checks import check_recorded_tables
from outbox.postgres import roles
from outbox.store import Store
from outbox.store.recorded_tables import recorded_tables
from outbox.store.recording_maintenance import RecordingMaintenance
from outbox.transport.copies import Differences
from outbox.transport.readers import readers_by_topic
from tests.support import loop_clock

pytestmark = pytest.mark.long

CONVERT = "ALTER TABLE products ALTER cents TYPE bigint USING cents * 100"


def until(services, condition):
    """Let the clock run, because the relay polls the catalog."""

    def holds():
        loop_clock.advance(1)
        return condition()

    return services.until(holds)


def problems(services):
    reports = services.loops[0]._context.transport.reports.read().values()
    groups = [(group.stream, group.name) for group in Store().groups.all(services.catalog)]
    tables = recorded_tables(services.catalog, "public")
    return list(table_problems(tables, {"products"}, readers_by_topic(groups, reports)))


def levels(services):
    return [problem.level for problem in problems(services)]


def relay_without(services, tables):
    """Start a relay whose role has no privilege on these tables."""
    prefix = f"r{secrets.token_hex(4)}"
    services.catalog.execute(roles.script("outbox", roles.ROLES, prefix=prefix))
    services.catalog.execute(f"""
        CREATE ROLE {prefix} LOGIN PASSWORD '{prefix}' IN ROLE {prefix}_relay;
        REVOKE ALL ON {tables} FROM {prefix}_relay
    """)
    return services.relay(database_url=make_conninfo(services.catalog.url, user=prefix, password=prefix))


def is_reported(services):
    return services.catalog.value("SELECT stale IS NOT NULL FROM outbox_recordings")


def with_handlers():
    consumer = Consumer("search", topics=["products"])
    consumer.on("product.saved", order=Order.ANY)(lambda event, session: None)
    return consumer


def until_resynced(services):
    until(services, lambda: services.summary().last.cause == "restore")
    return services.summary().last


def test_conversion_is_repaired_without_an_event_and_the_report_ends(services):
    services.create()
    services.start()
    services.run_for(10)
    services.catalog.execute(CONVERT)
    assert levels(services) == ["warning"]
    assert until_resynced(services).differences == Differences(different=3)
    assert not services.differing()
    assert services.catalog.value("SELECT count(*) FROM outbox") == 0

    until(services, lambda: not is_reported(services))
    assert problems(services) == []
    assert services.catalog.problems() == []  # as Django's migrate sees it, without Redis

    finished = services.summary().last
    services.run_for(120, step_seconds=10)
    assert services.summary().last == finished


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TYPE state RENAME VALUE 'open' TO 'active'",
        "ALTER TABLE products DISABLE TRIGGER ALL; UPDATE products SET name = 'closed'; "
        "ALTER TABLE products ENABLE TRIGGER ALL",
    ],
    ids=["renamed enum value", "disabled triggers"],
)
def test_change_without_a_new_type_is_repaired_and_never_fails_the_check(services, change):
    services.catalog.execute("""
        CREATE TYPE state AS ENUM ('open', 'closed');
        CREATE TABLE products (id int PRIMARY KEY, cents int, name state);
        INSERT INTO products VALUES (1, 1, 'open')
    """)
    services.store.execute("CREATE TABLE prices (id int PRIMARY KEY, cents int, name text)")
    services.catalog.record(columns=["cents", "name"])
    services.start()
    services.run_for(10)
    services.catalog.execute(change)
    seen = set()

    def is_repaired():
        seen.update(found := levels(services))
        return not found

    until(services, is_repaired)
    assert seen == {"warning"}
    assert services.store.value("SELECT name FROM prices") == services.catalog.value("SELECT name FROM products")


def test_change_fails_the_check_while_no_relay_can_note_it(services):
    services.create()
    services.start()
    services.run_for(10)
    services.stop(services.loops[0])
    relay = relay_without(services, "outbox_recordings")
    services.loops.insert(0, services.loops.pop(services.loops.index(relay)))
    services.catalog.execute(CONVERT)
    services.run_for(10)
    until(services, lambda: levels(services) == ["error"])


@pytest.mark.parametrize("tables", ["outbox_snapshots", "outbox_snapshots, outbox_recordings"])
def test_relay_that_may_not_take_snapshots_renews_the_trigger_function(services, tables):
    services.create()
    relay = relay_without(services, tables)
    services.run_for(10)
    relay._describer._maintainer._background._thread.join()
    services.catalog.execute("ALTER TABLE products RENAME cents TO price")
    services.run_for(20, step_seconds=5)
    relay._describer._maintainer._background._thread.join()
    assert "price" in services.catalog.value("SELECT prosrc FROM pg_proc JOIN _outbox_definitions() ON oid = recorder")


def test_consumer_with_handlers_is_named_until_the_rows_are_recorded(services):
    services.create()
    services.catalog.record_rows()
    services.start()
    services.worker(with_handlers())
    services.run_for(10)
    services.catalog.execute(CONVERT)
    until_resynced(services)
    services.run_for(60, step_seconds=5)
    [problem] = problems(services)
    assert problem.level == "error"
    assert problem.what.startswith("consumer search can")
    assert problem in list(check_recorded_tables(services.catalog, Store(), services.loops[0]._context.transport))
    services.catalog.record_rows()
    assert problems(services) == []


def test_consumer_with_handlers_that_joins_later_is_told_to_record_the_rows(services):
    services.create()
    services.catalog.record_rows()
    services.start()
    services.catalog.execute(CONVERT)
    until_resynced(services)
    until(services, lambda: not is_reported(services))
    services.worker(with_handlers())
    [problem] = until(services, lambda: problems(services))
    assert problem.what.endswith("consumer search")
    assert "outbox record-rows" in problem.do


def test_change_survives_a_restart_of_the_relay_and_a_loss_of_redis_while_the_worker_is_stopped(services):
    services.create()
    worker = services.start()
    services.run_for(10)
    services.stop(worker)
    services.catalog.execute(CONVERT)
    until(services, lambda: is_reported(services))
    services.run_for(30, step_seconds=5)
    services.catalog.execute("UPDATE outbox_recordings SET changed = changed - 180e6")  # three minutes earlier
    assert levels(services) == ["error"]

    services.stop(services.loops[0])
    services.redis.delete(*services.redis.scan_iter(f"{services.prefix}*"))
    services.relay()
    services.run_for(30, step_seconds=5)
    assert is_reported(services)
    services.worker()
    until(services, lambda: not services.differing())
    until(services, lambda: not is_reported(services))


def test_second_conversion_is_not_covered_by_the_resync_of_the_first(services):
    services.create()
    services.start()
    services.catalog.execute(CONVERT)
    services.catalog.maintain()
    first = services.catalog.value("SELECT changed FROM outbox_recordings")
    services.catalog.execute(CONVERT)
    services.catalog.maintain()
    RecordingMaintenance("public").clear_report(services.catalog, "products", first)
    assert is_reported(services)
    until(services, lambda: not is_reported(services))
    assert not services.differing()


def test_idle_relay_maintains_nothing_and_repeats_a_refused_renewal_once_a_minute(services, monkeypatch):
    services.create()
    relay = services.relay()
    calls = []
    maintain = RecordingMaintenance.maintain
    monkeypatch.setattr(RecordingMaintenance, "maintain", lambda *given: calls.append(1) or maintain(*given))

    def calls_in(seconds):
        calls.clear()
        for _ in range(seconds // 5):
            services.run_for(5, step_seconds=5)
            relay._describer._maintainer._background._thread.join()
        return len(calls)

    assert calls_in(60) >= 1
    assert calls_in(300) == 0
    services.catalog.execute("""
        ALTER TABLE products RENAME cents TO price;
        CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''frozen''; END';
        CREATE EVENT TRIGGER refuse ON ddl_command_start WHEN TAG IN ('CREATE FUNCTION') EXECUTE FUNCTION refuse()
    """)
    calls_in(60)
    assert 4 <= calls_in(300) <= 5
    services.catalog.execute("DROP EVENT TRIGGER refuse")
    calls_in(90)
    assert services.catalog.problems() == []


def test_maintenance_that_fails_is_logged_and_repeated_while_events_flow(services, caplog):
    services.create()
    services.start()
    services.catalog.execute(f"{CONVERT}; ALTER TABLE outbox_recordings ADD CONSTRAINT broken CHECK (changed = 0)")
    until(services, lambda: "cannot check the recorded tables" in caplog.text)
    until(services, lambda: levels(services) == ["error"])
    services.catalog.execute("UPDATE products SET cents = 0 WHERE id = 1")
    services.until(lambda: services.store.value("SELECT cents = 0 FROM prices WHERE id = 1"))
    services.catalog.execute("ALTER TABLE outbox_recordings DROP CONSTRAINT broken")
    until(services, lambda: not services.differing())
