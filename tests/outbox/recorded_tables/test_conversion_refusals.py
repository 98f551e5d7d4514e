"""The upgrade converts each recording that earlier ones have skipped, or fails with a remedy that works."""

# ruff: noqa: S608 - the statements are composed of constants

import re
import secrets

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from outbox.errors import SchemaError
from outbox.postgres import schema
from tests.outbox.recorded_tables.database import LOSSY_TYPE, PARTITIONED, PRODUCTS, connect, saved
from tests.outbox.recorded_tables.test_conversion import HEALTHY, Case, create, install_release, written_events
from tests.outbox.recorded_tables.test_conversion_locks import as_django_does, in_own_transaction, running, with_command
from tests.outbox.recorded_tables.test_renewal import is_write_slow

pytestmark = pytest.mark.long

V0_6, V0_7, V0_8 = "outbox_0016", "outbox_0018", "outbox_0021"
#: The revision that has recorded the tables, and the one at which the upgrade begins.
HISTORIES = [(V0_6, V0_6), (V0_6, V0_7), (V0_6, V0_8), (V0_7, V0_7), (V0_7, V0_8)]
SPOTS = Case("CREATE TABLE products (id int PRIMARY KEY, cents spot)")
BROKEN = {
    "disabled": Case(change="ALTER TABLE products DISABLE TRIGGER USER"),
    "cascade": Case(columns=("cents", "note"), change="ALTER TABLE products DROP note CASCADE"),
    "recreated": Case(change=f"DROP TABLE products CASCADE; {PRODUCTS}"),
}


class Site:
    """A database whose migrator cannot act as the role `owner`. `db` is a superuser's connection."""

    def __init__(self, db):
        self.db = db
        self.migrator, self.owner = (f"{name}_{secrets.token_hex(4)}" for name in ("migrator", "owner"))
        self.url = make_conninfo(db.url, user=self.migrator)
        self.revision = None
        db.execute(f"CREATE ROLE {self.migrator} LOGIN; CREATE ROLE {self.owner} LOGIN; {LOSSY_TYPE}")
        db.execute(f"GRANT ALL ON SCHEMA public TO {self.migrator}, {self.owner}")
        db.execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {self.migrator} GRANT ALL ON TABLES TO {self.owner}")

    def install(self, revision):
        if revision != self.revision:
            install_release(self.url, revision, since=self.revision)
        self.revision = revision

    def refusal(self, upgrade=with_command):
        """Return the message of a migration that fails."""
        with pytest.raises(psycopg.Error if upgrade is with_script else SchemaError) as raised:
            upgrade(self.url)
        assert self.db.value("TABLE outbox_schema_version") == self.revision
        return str(raised.value)

    def follow(self, message, upgrade=with_command):
        """Do what a message says, in its order."""
        remedies = [line.partition("migrate again") for line in message.splitlines() if line.startswith("Table")]
        for before, _, _ in remedies:
            self._run(before, before)
        upgrade(self.url)
        for before, _, after in remedies:
            self._run(after, before)

    def _run(self, text, subject):
        table = subject.split()[1]
        call = f"SELECT outbox_record_changes('{table}', '{table.partition('.')[0]}', 'product', '{{cents}}')"
        for statements in re.findall("`(.*?)`", text):
            self.db.execute(statements.replace("YOUR_CALL", call))

    def write(self, topic, value):
        self.db.execute(f"DELETE FROM {topic}.products; INSERT INTO {topic}.products VALUES (1, '{value}')")
        return self.db.take_events()[-1]

    def earlier_functions(self):
        return self.db.value("SELECT ARRAY(SELECT proname FROM pg_proc WHERE proname ~ '_changes_|__call|_dispatch')")


@pytest.fixture
def site(empty_database_url):
    with connect(empty_database_url, autocommit=True) as db:
        yield Site(db)


def with_script(url):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(schema.upgrade_sql("outbox").encode())


@pytest.mark.parametrize(
    ("recorded", "revision", "upgrade"),
    [
        *((*history, with_command) for history in HISTORIES),
        *((V0_7, start, way) for start in (V0_7, V0_8) for way in (as_django_does, in_own_transaction, with_script)),
    ],
)
def test_cast_is_refused_until_the_remedy(site, recorded, revision, upgrade):
    owners = {"own": site.migrator, "second": site.migrator, "other": site.owner}
    site.install(recorded)
    for topic, owner in owners.items():
        create(site.db, topic, SPOTS, owner)
    site.install(revision)

    message = site.refusal(upgrade)
    for topic in owners:
        assert f"Table {topic}.products records column cents through a cast" in message
        assert site.write(topic, "exact") == saved(1, "rounded")

    site.follow(message, upgrade)
    for topic in owners:
        assert site.write(topic, "exact") == saved(1, "exact")
    assert dict(site.db.execute("SELECT definition ->> 'topic', owner::text FROM _outbox_definitions()")) == owners
    if revision != V0_6:  # which has no kept copies
        assert site.db.value("SELECT changed FROM outbox_recordings WHERE topic = 'own'")  # they resync


def test_remedy_does_not_record_a_table_that_was_swapped_out(site):
    site.install(V0_7)
    create(site.db, "own", SPOTS, site.migrator)
    site.install(V0_8)
    site.db.execute("ALTER TABLE own.products RENAME TO retired")
    site.db.execute("CREATE TABLE own.products (LIKE own.retired INCLUDING ALL)")
    site.db.execute(f"ALTER TABLE own.products OWNER TO {site.migrator}")

    message = site.refusal()
    assert "may be own.products" in message
    site.follow(
        message.replace("YOUR_CALL;", "SELECT outbox_record_changes('own.products', 'own', 'product', '{cents}');")
    )
    assert site.write("own", "exact") == saved(1, "exact")


@pytest.mark.parametrize(("recorded", "revision"), HISTORIES)
def test_table_of_another_role_is_refused_until_the_remedy(site, recorded, revision):
    site.install(recorded)
    create(site.db, "own", Case(), site.migrator)
    create(site.db, "other", Case(), site.owner)
    site.install(revision)

    message = site.refusal()
    assert re.findall(r"Table (\S+)", message) == ["other.products"]
    assert [site.write(topic, 5) for topic in ("own", "other")] == [saved(1, 5)] * 2

    site.follow(message)
    assert site.write("other", 6) == saved(1, 6)
    assert site.db.faults() == {"other.products": None, "own.products": None}
    assert site.earlier_functions() == []


@pytest.mark.parametrize("revision", [V0_6, V0_7, V0_8])
def test_broken_triggers_are_refused_until_the_remedy(site, revision):
    site.install(V0_6)
    for topic, case in BROKEN.items():
        create(site.db, topic, case, site.migrator)
    site.install(revision)

    site.follow(site.refusal())
    assert [site.write(topic, 5) for topic in BROKEN] == [saved(1, 5)] * len(BROKEN)
    assert site.earlier_functions() == []


def test_remedy_keeps_the_fields_of_any_table(site):
    site.install(V0_7)
    for topic, case in HEALTHY.items():
        create(site.db, topic, case, site.owner)
    site.install(V0_8)
    before = {topic: written_events(site.db, topic, case) for topic, case in HEALTHY.items()}

    site.follow(site.refusal())
    assert {topic: written_events(site.db, topic, case) for topic, case in HEALTHY.items()} == before


@pytest.mark.parametrize("recorded", [V0_6, V0_7])
def test_skipped_table_is_converted_under_writes_once_the_migrator_may(site, recorded):
    db = site.db
    site.install(recorded)
    create(db, "other", Case(), site.owner)
    site.install(V0_8)
    db.execute(f"GRANT {site.owner} TO {site.migrator}; INSERT INTO other.products VALUES (1, 0)")

    with running(db.url, [["UPDATE other.products SET cents = cents + 1"]]):
        with_command(site.url)
    assert db.take_events() == [saved(1, cents) for cents in range(db.value("SELECT cents FROM other.products") + 1)]
    assert db.execute("SELECT owner::text, definition -> 'casts' FROM _outbox_definitions()").fetchall() == [
        (site.owner, [])  # the status of 0.8.0 reports a definition without casts
    ]
    assert (db.problems(["other"]), site.earlier_functions()) == ([], [])
    db.execute("ALTER TABLE other.products ALTER cents TYPE bigint")
    db.maintain()
    assert not is_write_slow(db, "INSERT INTO other.products VALUES (2, 1)")


def test_restart_under_writes_misses_none(site):
    db = site.db
    site.install(V0_7)
    create(db, "own", SPOTS, site.migrator)
    site.install(V0_8)

    insert = "INSERT INTO own.products SELECT count(*), 'exact' FROM own.products"
    with running(db.url, [[insert]]):
        site.follow(site.refusal())
    keys = [int(key) for _, key, _ in db.take_events()]
    assert keys == list(range(db.value("SELECT count(*) FROM own.products")))


@pytest.mark.parametrize(("recorded", "revision"), [(V0_6, V0_6), (V0_7, V0_7), (V0_7, V0_8)])
def test_cast_that_no_event_uses_is_accepted(site, recorded, revision):
    cases = {
        "unlisted": Case("CREATE TABLE products (id int PRIMARY KEY, cents text, place spot)"),
        "stopped": SPOTS._replace(change="SELECT outbox_stop_recording('products')"),
        "dropped": SPOTS._replace(change="DROP TABLE products CASCADE"),
    }
    site.install(recorded)
    for topic, case in cases.items():
        create(site.db, topic, case, site.migrator)
    site.install(revision)
    if revision == V0_8:
        create(site.db, "exact", SPOTS, site.owner)

    with_command(site.url)
    assert site.write("unlisted", "a") == saved(1, "a")
    assert site.earlier_functions() == []


@pytest.mark.parametrize("role", ["migrator", "owner"])
def test_partition_of_a_dropped_table_can_still_be_truncated(site, role):
    change = "ALTER TABLE products DETACH PARTITION low; DROP TABLE products CASCADE"
    site.install(V0_6)
    create(site.db, "dropped", Case(PARTITIONED, change=change), getattr(site, role))
    with_command(site.url)
    site.db.execute("INSERT INTO dropped.low VALUES (1); TRUNCATE dropped.low")
    assert site.db.take_events() == []


def test_converted_tables_are_neither_locked_nor_changed(site):
    db = site.db
    site.install(V0_8)
    create(db, "other", Case(), site.owner)
    site.install("outbox_0026")
    recorder = "SELECT p.xmin::text FROM _outbox_definitions() JOIN pg_proc p ON p.oid = recorder"
    before = db.value(recorder)
    with connect(db.url) as application:
        application.execute("LOCK TABLE other.products")
        with_command(site.url, wait_seconds=0)
    assert db.value(recorder) == before
