"""What a relay answers to requests for snapshots, and what those can cost it."""

import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from outbox.doctor.table_checks import check_recorded_tables
from outbox.errors import AlreadySealed, NodeUnavailable
from outbox.scheduler import Scheduler
from outbox.store import Store
from outbox.store.snapshots import _TAKE, Snapshots
from outbox.transport import Router
from outbox.transport.redis.outboxes import OutboxRegistry
from outbox.transport.redis.snapshots import SnapshotRequest
from tests.support import loop_clock
from tests.support.copies import Services
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

SLEEPING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'relation' AND datname = current_database()"


@pytest.fixture
def services(migrated_databases, redis_url, prefix):
    with Services(migrated_databases("outbox"), migrated_databases("consumer"), redis_url, prefix) as services:
        services.create(columns=["cents"])
        services.relay()
        yield services


@pytest.fixture
def transport(redis_url, prefix):
    router = Router.from_url(redis_url, prefix=prefix)
    yield router.streams
    router.close()


@pytest.fixture
def ask(services, transport):
    def ask(floor=0, position=0, consumer="store"):
        request = SnapshotRequest(uuid.uuid4(), floor, position)
        transport.snapshots.send(consumer, "products", request)
        return services.until(lambda: transport.snapshots.take_reply(consumer, "products", request))

    return ask


def _page(services, ask, floor=0):
    floor = floor or ask().floor
    return services.until(lambda: ask(floor).page)


def _floors(services):
    return [floor for (floor,) in services.catalog.execute("SELECT DISTINCT floor FROM outbox_snapshots ORDER BY 1")]


def _described(transport):
    return transport.outboxes.listings(["products"])["products"].recordings


def test_snapshot_has_only_the_listed_columns_and_the_latest_deletions(services, ask):
    services.catalog.execute("DELETE FROM products WHERE id = 2")
    version = services.catalog.value("SELECT version FROM outbox")
    parts = _page(services, ask).data.decode().split("\0")[:-1]
    assert sorted(zip(parts[::3], parts[1::3], parts[2::3], strict=True)) == [
        ("1", "", '{"cents":100}'),
        ("2", str(version), ""),
        ("3", "", '{"cents":300}'),
    ]


def test_every_page_names_its_outbox_and_the_first_has_the_pending_version(services, transport, ask, monkeypatch):
    monkeypatch.setattr("outbox.store.snapshots._PAGE_BYTES", 1)
    transport.open("store", ["products"])
    services.catalog.execute("DELETE FROM products WHERE id = 2")
    first = _page(services, ask)
    second = ask(first.floor, position=1).page
    assert first.identity == second.identity == Store().epochs.identity(services.catalog)
    assert first.pending_from == services.catalog.value("SELECT version FROM outbox")
    assert second.pending_from == 0


def test_snapshot_inspects_only_its_own_table(services):
    catalog = services.catalog
    catalog.execute("""
        CREATE TABLE others (id int PRIMARY KEY);
        SELECT outbox_record_changes('others', 'others', 'other', ARRAY['id']);
        SET track_functions = 'pl'
    """)
    with catalog.transaction():
        assert Snapshots("public").source(catalog, "products").name == "public.products"
        assert catalog.value("SELECT pg_stat_get_xact_function_calls('_outbox_fault'::regproc)") == 1


def test_new_request_gets_no_earlier_snapshot(services, ask):
    first = _page(services, ask)
    services.write_unrecorded("DELETE FROM products")
    assert (first.total, _page(services, ask).total) == (3, 0)


def test_only_the_newest_snapshots_are_kept_and_a_lost_one_is_served_from_the_start_of_the_next(services, ask):
    floors = [_page(services, ask).floor for _ in range(4)]
    assert _floors(services) == floors[1:]
    page = ask(floors[0], position=2).page
    assert (page.floor, page.position) == (floors[1], 0)


def test_unread_snapshot_is_deleted(services, ask):
    unread, read = _page(services, ask), _page(services, ask)
    services.catalog.execute("UPDATE outbox_snapshots SET read_at = now() - interval '11 minutes'")
    assert ask(read.floor).page
    assert _floors(services) == [unread.floor, read.floor]
    loop_clock.advance(60)
    services.until(lambda: _floors(services) == [read.floor])


def test_snapshot_that_nobody_awaits_is_not_taken(services, ask):
    writer = services.connect(services.catalog.url)
    writer.execute("UPDATE products SET cents = 0")
    assert "waiting for transaction" in ask().delay
    writer.commit()
    services.run_for(30)
    assert _floors(services) == []


def test_locked_table_delays_the_snapshot_without_a_refusal(services, ask):
    migration = services.connect(services.catalog.url)
    migration.execute("LOCK products")
    floor = ask().floor
    scanner = services.loops[0]._snapshots.scanner
    scanner._background._thread.join()
    assert not ask(floor).is_refused
    migration.commit()
    assert _page(services, ask, floor).total == 3


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("ALTER TABLE products DISABLE TRIGGER ALL", "its trigger is disabled"),
        ("ALTER TABLE products SET UNLOGGED", "it is unlogged"),
        ("ALTER TABLE products RENAME TO old; CREATE TABLE products (id int PRIMARY KEY)", "has taken an earlier name"),
        ("ALTER TABLE products DROP CONSTRAINT products_pkey", "its primary key has changed"),
    ],
)
def test_table_that_may_not_be_the_recorded_one_is_refused(services, ask, change, reason):
    services.step()
    services.catalog.execute(change)
    reply = ask()
    assert reply.is_refused
    assert reason in reply.delay


def test_failed_scan_is_reported_and_tried_again(services, ask):
    services.catalog.execute("ALTER TABLE outbox_snapshots ADD CONSTRAINT refusing CHECK (false)")
    floor = ask().floor
    assert "refusing" in services.until(lambda: (reply := ask(floor)).is_refused and reply).delay
    services.catalog.execute("ALTER TABLE outbox_snapshots DROP CONSTRAINT refusing")
    assert _page(services, ask, floor).total == 3


def test_snapshot_that_would_expose_rows_is_refused_with_a_remedy_that_works(services, ask, caplog):
    services.catalog.execute("GRANT ALL ON outbox_snapshots TO PUBLIC")
    floor = ask().floor
    reason = services.until(lambda: (reply := ask(floor)).is_refused and reply).delay
    assert _floors(services) == []
    remedy = reason.partition("; run ")[2]
    assert remedy
    assert remedy in caplog.text
    services.catalog.execute(remedy)
    assert _page(services, ask, floor).total == 3


def test_reply_to_a_request_that_another_client_has_altered_is_ignored(services, transport, ask):
    own = SnapshotRequest(uuid.uuid4(), _page(services, ask).floor, 0)
    altered = SnapshotRequest(own.id, own.floor, 2)
    transport.snapshots.send("store", "products", altered)
    services.run_for(2)
    assert transport.snapshots.take_reply("store", "products", own) is None
    assert transport.snapshots.take_reply("store", "products", altered)


def test_description_follows_the_recording_and_survives_data_loss(services, transport):
    assert services.until(lambda: _described(transport))[""].fields == ["cents"]
    services.catalog.record(columns=["name"])
    services.until(lambda: _described(transport)[""].fields == ["name"])
    services.redis.delete(*services.redis.scan_iter(f"{services.prefix}*"))
    services.run_for(12)
    assert _described(transport)
    services.catalog.execute("SELECT outbox_stop_recording('products')")
    services.until(lambda: not _described(transport))


def test_description_waits_quietly_for_an_unavailable_node(services, transport, caplog):
    services.until(lambda: _described(transport))
    services.catalog.record(columns=["name"])
    with mock.patch.object(OutboxRegistry, "describe", side_effect=NodeUnavailable("frozen", "TimeoutError")) as failed:
        services.until(lambda: failed.called)
    services.run_for(65)
    assert _described(transport)[""].fields == ["name"]
    assert "kept copies are not filled" not in caplog.text


def test_relay_publishes_without_the_table_of_snapshots(services, caplog):
    services.catalog.execute("ALTER TABLE outbox_snapshots RENAME TO hidden; UPDATE products SET cents = 1")
    loop_clock.advance(6)
    services.until(lambda: services.redis.xlen(f"{services.prefix}{{products}}") == 3)
    assert "kept copies are not filled" in caplog.text


def test_doctor_names_the_missing_privileges(services):
    def findings():
        found = check_recorded_tables(services.catalog, Store(), MemoryTransport())
        return [each.what for each in found if each.code == "snapshot-rights"]

    assert not findings()
    services.catalog.execute("SET ROLE pg_read_all_data")
    [what] = findings()
    assert "INSERT on outbox_snapshots" in what


def test_scan_that_fails_once_is_repeated_without_a_refusal(services, ask, caplog):
    services.catalog.execute("""
        CREATE SEQUENCE scans;
        ALTER TABLE outbox_snapshots ADD CHECK (nextval('scans') > 1)
    """)
    floor = ask().floor
    reply = services.until(lambda: ((each := ask(floor)).page or each.is_refused) and each)
    assert reply.page
    assert services.catalog.value("SELECT last_value FROM scans") == 3  # two scans, and the update by the read
    assert "cannot take a snapshot" not in caplog.text


def test_relay_that_stops_cancels_its_scan_and_the_next_one_serves_the_request(services, ask, caplog):
    services.catalog.execute("ALTER TABLE outbox_snapshots ADD CONSTRAINT slow CHECK (pg_sleep(600) IS NOT NULL)")
    floor = ask().floor
    services.until(lambda: services.catalog.value(SLEEPING))
    services.stop(services.loops[0])
    eventually(lambda: not services.catalog.value(SLEEPING))
    assert _floors(services) == []
    assert "cannot take a snapshot" not in caplog.text
    services.catalog.execute("ALTER TABLE outbox_snapshots DROP CONSTRAINT slow")
    services.relay()
    assert _page(services, ask, floor).total == 3


@pytest.fixture
def start_slow_scan(services, ask, monkeypatch):
    """Return a function that starts a scan of ten minutes, and returns its floor."""
    monkeypatch.setattr(
        "outbox.store.snapshots._TAKE",
        "SELECT pg_sleep(600), (SELECT count(*) FROM outbox), (SELECT min(id) FROM products)",
    )

    def start():
        floor = ask().floor
        services.until(lambda: ask(floor) and services.catalog.value(SLEEPING))
        return floor

    return start


def migrate(services, statement):
    with ThreadPoolExecutor(1) as pool:
        migration = services.connect(services.catalog.url)
        migration.execute("SET lock_timeout = '20s'")
        altered = pool.submit(migration.execute, statement)
        services.until(altered.done)
        altered.result()
        migration.commit()


@pytest.mark.parametrize(
    "statement", ["ALTER TABLE products ADD note text", "TRUNCATE products", "REINDEX TABLE products"]
)
def test_scan_gives_way_to_a_migration(services, ask, start_slow_scan, monkeypatch, caplog, statement):
    floor = start_slow_scan()
    migrate(services, statement)
    monkeypatch.setattr("outbox.store.snapshots._TAKE", _TAKE)
    services.loops[0]._snapshots.scanner._background._thread.join()
    loop_clock.advance(120)
    assert _page(services, ask, floor).total == 3
    assert "cannot take a snapshot" not in caplog.text


@pytest.mark.parametrize("is_migration", [True, False])
def test_repeated_cancellation_is_a_failure_unless_migrations_caused_it(
    services, ask, start_slow_scan, caplog, is_migration
):
    caplog.set_level("INFO")
    for column in ("note", "remark"):
        floor = start_slow_scan()
        if is_migration:
            migrate(services, f"ALTER TABLE products ADD {column} text")
        else:
            services.catalog.execute(SLEEPING.replace("count(*)", "pg_cancel_backend(pid)"))
        services.loops[0]._snapshots.scanner._background._thread.join()
        loop_clock.advance(120)
    assert ask(floor).is_refused != is_migration
    assert caplog.text.count("canceled the snapshot") == 2 * is_migration


def test_cancellation_for_a_migration_does_not_excuse_the_next_failure(services, start_slow_scan, caplog):
    caplog.set_level("INFO")
    scanner = services.loops[0]._snapshots.scanner
    start_slow_scan()
    migrate(services, "ALTER TABLE products ADD note text")
    scanner._background._thread.join()
    loop_clock.advance(120)
    start_slow_scan()
    services.catalog.execute(SLEEPING.replace("count(*)", "pg_cancel_backend(pid)"))
    scanner._background._thread.join()
    assert caplog.text.count("canceled the snapshot") == 1
    assert scanner._failed_topics == {"products"}


def test_scan_gives_way_after_its_relay_has_become_a_standby(services, start_slow_scan):
    [relay] = services.loops
    start_slow_scan()
    with mock.patch.object(relay, "_drain", side_effect=AlreadySealed("another relay is active")):
        migrate(services, "ALTER TABLE products ADD note text")
        assert relay.run_once().standing_by
    assert not services.catalog.value(SLEEPING)


def test_relay_wakes_to_look_for_migrations_only_during_a_scan(services, start_slow_scan):
    [relay] = services.loops
    scanner = relay._snapshots.scanner
    assert scanner.due_at == math.inf
    start_slow_scan()
    assert scanner.due_at <= loop_clock.now() + 0.25
    with mock.patch.object(relay, "_after_publishing", Scheduler()):  # its tasks may be due sooner
        assert relay._due_at <= scanner.due_at
    migrate(services, "ALTER TABLE products ADD note text")
    scanner._background._thread.join()
    assert scanner.due_at == math.inf


def test_scan_does_not_give_way_to_the_maintenance_of_the_outbox(services, start_slow_scan):
    start_slow_scan()
    snapshots = Snapshots("public")
    table = snapshots.source(services.catalog, "products")
    maintenance = services.connect(services.catalog.url)
    with ThreadPoolExecutor(1) as pool:
        locked = pool.submit(maintenance.execute, "LOCK outbox")
        eventually(lambda: services.catalog.value(WAITING))
        is_blocking = snapshots.is_blocking(services.catalog, table)
        services.stop(services.loops[0])
        locked.result()
    assert not is_blocking


def test_scan_continues_while_it_blocks_nobody(services, start_slow_scan):
    start_slow_scan()
    services.catalog.execute("UPDATE products SET cents = 0; CREATE INDEX ON products (cents); CREATE TABLE other ()")
    holder = services.connect(services.catalog.url)
    holder.execute("TABLE other; TABLE products")
    with ThreadPoolExecutor(1) as pool:
        dropped = pool.submit(services.connect(services.catalog.url).execute, "DROP TABLE other")
        eventually(lambda: services.catalog.value(WAITING))
        services.run_for(5)
        is_scanning = services.catalog.value(SLEEPING)
        holder.commit()
        dropped.result()
    assert is_scanning


def test_snapshot_that_cannot_be_deleted_is_reported(services, ask, caplog):
    _page(services, ask)
    services.catalog.execute("""
        UPDATE outbox_snapshots SET read_at = now() - interval '11 minutes';
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END';
        CREATE TRIGGER refuse BEFORE DELETE ON outbox_snapshots FOR EACH ROW EXECUTE FUNCTION refuse()
    """)
    scanner = services.loops[0]._snapshots.scanner
    scanner._background._thread.join()
    services.run_for(60, step_seconds=60)
    scanner._background._thread.join()
    assert [each for each in caplog.records if each.levelname == "WARNING" and "unread snapshots" in each.message]
