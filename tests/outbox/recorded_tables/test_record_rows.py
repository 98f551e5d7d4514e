"""`outbox record-rows`, and the reports of the status and the doctor."""

# ruff: noqa: S608 - the statements are composed of constants

import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from outbox import doctor
from outbox.cli import app
from outbox.operations import record_rows
from outbox.operations.record_rows import RowRecorder, Stopped, open_table
from outbox.retry import Stop
from outbox.settings import RelaySettings
from outbox.store import Store
from tests.outbox.recorded_tables.database import PARTITIONED, PRODUCTS, connect
from tests.support import cached_cli
from tests.support.outbox_findings import single, with_code
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(record_rows, "_PAGE_ROWS", 3)
    monkeypatch.setattr(record_rows, "_QUIET_SECONDS", 0)
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda _: None)


@pytest.fixture
def products(own_db):
    own_db.execute(f"{PRODUCTS}; INSERT INTO products SELECT n, n FROM generate_series(1, 7) n")
    own_db.record()
    return own_db


@pytest.fixture
def stopping():
    return Stop()


@pytest.fixture
def pool(stopping):
    with ThreadPoolExecutor() as executor:
        yield executor
        stopping.set()


def command(db, *arguments):
    return cached_cli.invoke(app, ["record-rows", *arguments], env={"DATABASE_URL": db.url})


def run(db, stopping, after=None):
    with connect(db.url, autocommit=True) as connection:
        rows = open_table(connection, "public", "products")
        return list(RowRecorder(Store(), connection, rows, 0, stopping).run(after))


def source(db):
    return dict(db.execute("SELECT id::text, cents FROM products").fetchall())


def waits_for(caplog, reason):
    return eventually(lambda: any(reason in record.getMessage() for record in caplog.records), message=reason)


@pytest.mark.parametrize(
    ("table", "rows"),
    [
        (PARTITIONED, "SELECT n, n FROM generate_series(7, 14) n"),
        (
            'CREATE TABLE products ("A%s" timestamptz, same text, cents numeric, PRIMARY KEY (same, "A%s"))',
            "SELECT now() + n * interval '1 day', '{''x\\' || n / 4, n / 3.0 FROM generate_series(1, 8) n",
        ),
        (
            "CREATE TABLE products (id uuid PRIMARY KEY, cents text)",
            "SELECT gen_random_uuid(), repeat('x', n * 5000) FROM generate_series(1, 8) n",
        ),
    ],
    ids=["partitioned", "composite key", "large rows"],
)
def test_rows_get_the_triggers_events_with_higher_versions(own_db, table, rows):
    own_db.execute(f"{table}; ALTER DATABASE {own_db.info.dbname} SET TimeZone = 'Asia/Tokyo'")
    own_db.record(type="é")
    own_db.execute(f"INSERT INTO products {rows}")
    highest = own_db.value("SELECT max(version) FROM outbox")
    written = own_db.take_events()
    done = command(own_db, "products", "--yes")
    assert done.exit_code == 0, done.output
    selected, bound, recorded = done.stdout.splitlines()
    assert selected.startswith("8 rows of public.products")
    assert recorded.startswith("8 rows")
    assert highest < int(bound.split()[-1]) < own_db.value("SELECT min(version) FROM outbox")
    now = own_db.value("SELECT extract(epoch FROM now()) * 1000")
    for topic, type, event_id in own_db.execute("SELECT topic, type, event_id FROM outbox"):
        assert (topic, type, event_id.version, event_id.variant) == ("products", "é.saved", 7, uuid.RFC_4122)
        assert 0 <= now - (event_id.int >> 80) < 600_000
    assert sorted(own_db.take_events(), key=str) == sorted(written, key=str)


def test_key_whose_operators_are_outside_the_search_path(own_db):
    if not own_db.value("SELECT EXISTS (SELECT FROM pg_available_extensions WHERE name = 'citext')"):
        pytest.skip("needs citext")
    own_db.execute("""
        CREATE SCHEMA extensions;
        CREATE EXTENSION citext SCHEMA extensions;
        CREATE TABLE products (id extensions.citext PRIMARY KEY, cents int);
        INSERT INTO products SELECT unnest('{a,B,c,D,e,F,g}'::text[]), 1
    """)
    own_db.record()
    run(own_db, Stop())
    own_db.execute("UPDATE products SET id = 'A' WHERE id = 'a'")
    assert own_db.copy_of() == source(own_db)


def test_nothing_is_recorded_without_confirmation(products):
    assert "--yes" in command(products, "products").stdout
    assert products.take_events() == []


def test_empty_table_succeeds(own_db):
    own_db.execute(PRODUCTS)
    own_db.record()
    done = command(own_db, "products", "--yes")
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (0, "0 rows recorded")


@pytest.mark.parametrize(
    ("change", "arguments", "message"),
    [
        ("", ["product"], "does not exist (recorded tables: public.products)"),
        ("", ['a"b c'], "does not exist"),
        ("", ["outbox_epoch"], "call outbox_record_changes"),
        ("", ["products", "--after", "1", "--after", "2"], "one value for each of id"),
        ("", ["products", "--after", "x"], '--after: invalid input syntax for type integer: "x"'),
        ("ALTER TABLE products DISABLE TRIGGER USER", ["products"], "its trigger is disabled"),
    ],
)
def test_wrong_argument_is_named(products, change, arguments, message):
    products.execute(change)
    assert message in str(command(products, *arguments, "--yes").exception)
    assert products.take_events() == []


@pytest.mark.parametrize(
    ("grant", "security", "message"),
    [("SELECT", "DISABLE", "SELECT and UPDATE"), ("ALL", "ENABLE", "row-level"), ("ALL", "DISABLE", "outbox_monitor")],
)
def test_missing_privilege_is_named_before_the_run(db, roles, grant, security, message):
    db.execute(f"{PRODUCTS}; GRANT {grant} ON products TO {roles[1]}")
    db.execute(f"ALTER TABLE products {security} ROW LEVEL SECURITY")
    db.record()
    db.execute(f"SET ROLE {roles[1]}")
    with pytest.raises(record_rows.SettingsError, match=message):
        open_table(db, "public", "products")


def test_row_that_the_outbox_refuses_is_named_and_the_others_are_recorded(products, caplog):
    products.execute("UPDATE products SET note = repeat('x', 1 << 20) WHERE id = 2")
    products.record(columns=["cents", "note"])
    assert command(products, "products", "--yes").exit_code == 1
    assert products.copy_of().keys() == source(products).keys() - {"2"}
    waits_for(caplog, "cannot record row '2'")


def test_failed_run_prints_the_command_that_finishes_it(products):
    products.execute("ALTER TABLE outbox ADD CONSTRAINT outage CHECK (key <> '5')")
    failed = command(products, "products", "--yes", "--rate", "0")
    assert failed.exit_code == 1
    products.execute("ALTER TABLE outbox DROP CONSTRAINT outage")
    _, _, *arguments = shlex.split(failed.stderr.partition("resume with: ")[2])
    resumed = command(products, *arguments)
    assert resumed.exit_code == 0
    assert "version" not in resumed.stdout
    assert [key for _, key, _ in products.take_events()] == list("1234567")


@pytest.mark.core
def test_locked_row_is_recorded_after_its_change_without_a_deadlock(products, pool, stopping):
    with products.transaction():
        products.execute("UPDATE products SET cents = 200 WHERE id = 2")
        running = pool.submit(run, products, stopping, after=["0"])  # a new run would first wait for this writer
        eventually(products.is_blocking)
        products.execute("SET LOCAL lock_timeout = '1ms'; UPDATE products SET cents = 100 WHERE id = 1")
        products.execute("SET LOCAL lock_timeout = 0; ALTER TABLE products ADD other int")
    assert running.result()[-1].recorded == 7
    assert products.copy_of() == source(products)


@pytest.mark.parametrize("step", ["begin_repair", "abandon_repair", "end_repair"])
def test_truncate_never_waits_for_a_run_that_waits_for_its_table(products, pool, monkeypatch, step):
    monkeypatch.setattr("outbox.store.existing_rows._GIVE_WAY", "")  # a low deadlock_timeout would come first
    with connect(products.url, autocommit=True) as connection:
        rows = open_table(connection, "public", "products")
        with products.transaction():
            products.execute("LOCK TABLE products")
            noting = pool.submit(getattr(rows, step))
            eventually(products.is_blocking)
            products.execute("SET LOCAL lock_timeout = '1ms'; TRUNCATE products")
        noting.result()
    assert products.copy_of() == source(products)


def test_run_can_be_stopped_while_a_row_is_locked(products, pool, stopping, caplog):
    with products.transaction():
        products.execute("SELECT FROM products WHERE id = 2 FOR UPDATE")
        running = pool.submit(run, products, stopping)
        waits_for(caplog, "row '2'")
        stopping.set()
        with pytest.raises(Stopped):
            running.result()


def test_command_outwaits_a_migration(products, pool):
    waited = "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'products'::regclass AND "
    waited += "waitstart < clock_timestamp() - interval '0.6 s')"
    with products.transaction():
        products.execute("LOCK products")
        running = pool.submit(command, products, "products", "--yes")
        eventually(lambda: running.done() or products.value(waited))
    assert running.result().exit_code == 0


def test_no_living_row_keeps_a_version_below_the_printed_one(products, pool, caplog):
    with products.transaction():
        products.execute("INSERT INTO products VALUES (0, 0)")
        running = pool.submit(command, products, "products", "--yes")
        waits_for(caplog, "has written to the table")
    bound = int(running.result().stdout.splitlines()[1].split()[-1])
    assert products.value("SELECT count(DISTINCT key) FROM outbox WHERE version > %s", (bound,)) == 8


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [
        ("INSERT INTO outbox_pause VALUES ('products', 'memory')", "paused"),
        ("SELECT outbox_record('other', 'e', '{}') FROM generate_series(1, 5000)", "the relay to publish"),
    ],
)
def test_waits_until_there_is_room(products, pool, stopping, caplog, obstacle, reason):
    products.execute(f"INSERT INTO outbox_pause VALUES ('other', 'length'); {obstacle}")
    running = pool.submit(run, products, stopping)
    waits_for(caplog, reason)
    stopping.set()
    with pytest.raises(Stopped):
        running.result()
    assert products.value("SELECT count(*) FROM outbox WHERE topic = 'products'") == 0
    products.execute("DELETE FROM outbox; DELETE FROM outbox_pause WHERE stream = 'products'")
    assert run(products, Stop())[-1].recorded == 7


def test_status_and_doctor_report_only_a_broken_recording(own_db, redis_url, prefix):
    own_db.execute(PARTITIONED)
    own_db.record()
    environment = {"DATABASE_URL": own_db.url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    settings = RelaySettings(database_url=own_db.url, redis_url=redis_url, key_prefix=prefix)
    assert not with_code(doctor.examine(settings), "partition-truncate")
    own_db.execute("CREATE TABLE later PARTITION OF products DEFAULT")
    findings = doctor.examine(settings)
    assert single(findings, "table-unrecorded").level == "ok"
    assert "later" in single(findings, "partition-truncate").what
    assert "table-unrecorded" not in cached_cli.invoke(app, ["status", "--check"], env=environment).output
    own_db.execute("ALTER TABLE products DROP cents CASCADE")
    finding = single(doctor.examine(settings), "table-unrecorded")
    assert (finding.level, doctor.dangerous(finding)) == ("error", False)
    status = cached_cli.invoke(app, ["status", "--check"], env=environment)
    assert status.exit_code != 0
    assert "table-unrecorded: events of table public.products" in status.output


def test_repair_of_stale_copies_points_to_the_missed_deletions(products):
    assert "has lost" not in command(products, "products", "--yes").stdout
    products.execute("ALTER TABLE products ALTER id TYPE int USING id + 100")
    assert "handlers get no event for the rows that the table has lost" in command(products, "products", "--yes").stdout


def test_role_that_cannot_note_the_repair_is_told(products):
    assert "cannot write" not in command(products, "products", "--yes").output
    products.execute("CREATE OR REPLACE FUNCTION _outbox_can_note() RETURNS boolean LANGUAGE sql RETURN false")
    assert "cannot write to outbox_recordings" in command(products, "products", "--yes").stderr
