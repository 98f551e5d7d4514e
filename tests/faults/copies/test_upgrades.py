"""Copies and resyncs continue after an upgrade from 0.7.0 or 0.8.0, and beside the previous release."""

import os
import re
import subprocess
import sys

import pytest

from consumer.copies.phases import Phase
from outbox.errors import SchemaError
from outbox.postgres import schema as schemas
from outbox.transport.copies import Differences
from tests.faults.test_upgrade import PREVIOUS, release_case
from tests.faults.test_upgrade import release as release
from tests.outbox.recorded_tables.database import LOSSY_TYPE
from tests.support.forkserver import Child
from tests.support.paths import ROOT

pytestmark = pytest.mark.long

ROWS = 20
#: Rows that only the copy has: one at each end of the sweep.
EXTRA_KEYS = [0, 99]
AUDIT = """
    CREATE TABLE deleted (id int);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN INSERT INTO deleted VALUES (OLD.id); RETURN NULL; END $$;
    CREATE TRIGGER noted AFTER DELETE ON prices FOR EACH ROW EXECUTE FUNCTION note()
"""
OLD, NEW = "released", "current"
from_0_7_0 = pytest.mark.parametrize("commit", [release_case("79d3a988")], ids=["0.7.0"])
from_0_8_0 = pytest.mark.parametrize("commit", [release_case("22e96207")], ids=["0.8.0"])


class OldLoop:
    """A relay or a worker in the process of `stepped_release`."""

    def __init__(self, process, kind):
        self._process = process
        self._kind = kind
        self._call("start")

    def run_once(self):
        self._call("run_once")

    def close(self):
        self._call("close")

    def _call(self, method):
        print(method, self._kind, file=self._process.stdin, flush=True)
        assert self._process.stdout.readline(), f"the {self._kind} of the release has failed"


class Site:
    """Two services whose tables and recording the release has created."""

    def __init__(self, services, process):
        self._services = services
        self._process = process

    def deploy(self, *, relay, worker):
        """Replace both processes, after migrating the database of each new one."""
        services = self._services
        for loop in list(services.loops):
            services.stop(loop)
        services.expire_claims()
        if relay == NEW:
            schemas.upgrade(services.catalog.url, "outbox")
        if worker == NEW:
            schemas.upgrade(services.store.url, "consumer")
        for kind, version in {"relay": relay, "worker": worker}.items():
            if version == NEW:
                getattr(services, kind)()
            else:
                services.loops.append(OldLoop(self._process, kind))

    def fill(self, **versions):
        self.deploy(**versions)
        assert self._services.until_compared().differences == Differences(missing=ROWS)

    def follow(self):
        self._services.catalog.execute("UPDATE products SET cents = cents + 1 WHERE id = 1")
        self._services.until_equal()

    def request_deleting_resync(self, **versions):
        """Add the extra rows, and end as `outbox record-rows` does. New processes notice that at once."""
        self._services.store.execute("INSERT INTO prices SELECT unnest(%s::int[])", (EXTRA_KEYS,))
        self._services.catalog.execute("UPDATE outbox_recordings SET repaired = _outbox_next_version()")
        self.deploy(**versions)

    def until_resync(self, condition):
        def reached():
            resyncs = [state.resync for state in self._services.states()]
            return next((resync for resync in resyncs if resync and condition(resync)), None)

        return self._services.until(reached)

    def deleted_keys(self):
        return self._services.store.value("SELECT ARRAY(SELECT id FROM deleted ORDER BY id)")


@pytest.fixture
def services(empty_databases, new_services):
    return new_services(catalog_url=empty_databases(), store_url=empty_databases())


@pytest.fixture
def site(services, release, small_steps):
    arguments = [services.catalog.url, services.store.url, services.redis_url, services.prefix]
    command = [sys.executable, "-m", "tests.faults.copies.stepped_release", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}  # packages in the working directory take precedence
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with Child(command, packages=release, cwd=release, env=environment, **pipes) as process:
        try:
            assert process.stdout.readline().startswith(str(release))
            services.create(rows=ROWS)
            services.store.execute(AUDIT)
            yield Site(services, process)
        finally:
            process.kill()


@from_0_7_0
def test_filled_copy_needs_no_new_fill_and_learns_its_source(services, site):
    site.fill(relay=OLD, worker=OLD)
    site.follow()
    filled = services.summary()

    site.deploy(relay=NEW, worker=NEW)
    site.follow()
    services.run_for(30)
    assert services.summary() == filled
    assert services.resync(is_check=True) == Differences()

    site.request_deleting_resync(relay=NEW, worker=NEW)
    assert services.until_compared("record-rows").differences == Differences(extra=2)
    assert site.deleted_keys() == EXTRA_KEYS
    assert services.states()[0].outcome.identity


@from_0_7_0
def test_fill_continues_from_the_middle_of_its_comparison(services, site):
    site.deploy(relay=OLD, worker=OLD)
    assert site.until_resync(lambda resync: resync.position > 5).phase is Phase.COMPARING

    site.fill(relay=NEW, worker=NEW)
    site.follow()
    assert services.summary().is_filled
    assert site.deleted_keys() == []


@from_0_7_0
def test_deleting_resync_continues_from_the_middle_of_its_sweep(services, site):
    site.fill(relay=OLD, worker=OLD)
    site.request_deleting_resync(relay=OLD, worker=OLD)
    begun = site.until_resync(lambda resync: resync.swept)
    assert site.deleted_keys() == EXTRA_KEYS[:1]

    site.deploy(relay=NEW, worker=NEW)
    assert services.until_compared("record-rows").differences == Differences(extra=2)
    assert services.states()[0].outcome.floor == begun.floor
    assert site.deleted_keys() == EXTRA_KEYS
    site.follow()


@pytest.mark.parametrize("commit", [release_case(PREVIOUS)])
@pytest.mark.parametrize(("relay", "worker"), [(OLD, NEW), (NEW, OLD)])
def test_either_side_can_be_upgraded_first(services, site, relay, worker):
    site.fill(relay=relay, worker=worker)
    site.follow()
    services.store.execute("UPDATE prices SET cents = 0 WHERE id = 2")
    site.request_deleting_resync(relay=relay, worker=worker)
    assert services.until_compared("record-rows").differences == Differences(extra=2, different=1)
    assert site.deleted_keys() == EXTRA_KEYS
    assert not services.differing()


@from_0_8_0
def test_resync_repairs_a_json_null_that_was_stored_as_null(services, site):
    for database, table in (services.catalog, "products"), (services.store, "prices"):
        database.execute(f"ALTER TABLE {table} ADD data jsonb, ADD numbers int[], ADD documents jsonb[]")
    services.catalog.record(columns=["cents", "name", "data", "numbers", "documents"])
    site.fill(relay=OLD, worker=OLD)
    filled = services.states()[0].outcome.floor

    def write(key):
        """Return the text of the JSON null in the copy."""
        services.catalog.execute("UPDATE products SET cents = 0, data = 'null', documents = '{1}' WHERE id = %s", [key])
        services.until_equal("id, cents, numbers, documents")
        return services.store.value("SELECT data::text FROM prices WHERE id = %s", [key])

    assert write(2) is None
    site.deploy(relay=NEW, worker=NEW)
    services.catalog.maintain()
    assert write(3) == "null"
    services.run_for(60, step_seconds=10)
    assert services.states()[0].outcome.floor == filled
    assert services.resync().different == 1
    assert not services.differing("id, cents, data, numbers, documents")


@from_0_8_0
def test_migration_of_the_source_deletes_rows_of_a_copy_that_the_release_filled(services, site):
    site.fill(relay=OLD, worker=OLD)
    schemas.upgrade(services.catalog.url, "outbox")
    services.write_unrecorded("DELETE FROM products WHERE id = 2")
    services.catalog.execute("ALTER TABLE products ALTER cents TYPE bigint")
    services.catalog.maintain()
    site.deploy(relay=NEW, worker=NEW)
    assert services.until_compared("restore").differences == Differences(extra=1)


@from_0_8_0
def test_restarted_recording_repairs_a_rounded_copy(services, site):
    services.catalog.execute(f"{LOSSY_TYPE}; ALTER TABLE products ADD place spot DEFAULT 'exact'")
    services.store.execute("ALTER TABLE prices ADD place text")
    services.catalog.record(columns=["cents", "name", "place"])
    # This is the definition that outbox_0021 leaves of an earlier recording.
    services.catalog.execute("""
        SET search_path = pg_catalog;
        SELECT public._outbox_replace_recorder(
            'products', public._outbox_body(relation, definition || '{"casts": ["place"]}'))
        FROM public._outbox_definitions();
        RESET search_path
    """)
    site.fill(relay=OLD, worker=OLD)
    places = "SELECT array_agg(DISTINCT place) FROM prices"
    assert services.store.value(places) == ["rounded"]

    with pytest.raises(SchemaError) as refused:
        schemas.upgrade(services.catalog.url, "outbox")
    site.follow()
    services.catalog.execute(re.search("`(BEGIN.*?)`", str(refused.value))[1])
    site.deploy(relay=NEW, worker=NEW)
    assert services.until_compared("restore").differences.different == ROWS
    assert services.store.value(places) == ["exact"]

    services.catalog.record(columns=["cents", "name", "place"])
    site.follow()
