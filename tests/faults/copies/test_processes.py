"""Kept copies with real processes, and with the recording and roles that 0.6.0 has left."""

import sys
from contextlib import ExitStack

import pytest

from outbox.postgres import schema as schemas
from outbox.transport.copies import Differences
from tests.faults.copies.sites import fill_follow_and_repair, log_in, new_database
from tests.faults.recorded.services import Service
from tests.faults.test_upgrade import release as release
from tests.faults.test_upgrade import release_case
from tests.outbox.recorded_tables.database import connect
from tests.support import forkserver
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

STORE = "tests.faults.copies.store:store"


def test_fill_survives_sigkill_of_both_processes_and_a_flush(new_services, own_valkey, tmp_path):
    rows = 30_000
    services = new_services(redis_url=own_valkey().url, prefix="")
    services.create(rows=rows)
    blocker = services.connect(services.store.url)
    blocker.execute("INSERT INTO prices VALUES (%s)", (rows // 2,))  # holds the fill at a known point

    def is_held():
        return any(state.resync and state.resync.position and state.resync.delay for state in services.states())

    with ExitStack() as stack:
        catalog = stack.enter_context(Service(services.catalog.url, services.redis_url, tmp_path / "relay.log"))
        store = stack.enter_context(Service(services.store.url, services.redis_url, tmp_path / "worker.log"))
        catalog.deploy("outbox", "relay")
        store.deploy("consumer", "run", STORE)
        eventually(is_held, poll_seconds=0.1)
        store.process.kill()
        store.process.wait()
        services.redis.flushall()
        catalog.deploy("outbox", "relay")
        services.catalog.execute("UPDATE products SET cents = 0 WHERE id < 9; DELETE FROM products WHERE id = 9")
        blocker.rollback()
        assert not services.summary().is_filled

        services.expire_claims()
        store.deploy("consumer", "run", STORE)
        filled = eventually(lambda: services.summary().last, poll_seconds=0.1)
        assert filled.differences == Differences(missing=rows)
        eventually(lambda: not services.differing(), poll_seconds=0.5)
        assert "0 missing, 0 extra, 0 different" in store.run("consumer", "resync", STORE, "--yes")


@pytest.mark.parametrize("commit", [release_case("99e12181")], ids=["0.6.0"])
def test_recording_of_0_6_0_is_copied_with_the_roles_of_0_6_0(new_services, own_postgres, release):
    def run_release(database, *command):
        options = {"packages": release, "cwd": release, "env": {"DATABASE_URL": database.url}}
        done = forkserver.run([sys.executable, "-m", *command], capture_output=True, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with connect(own_postgres().url, autocommit=True) as admin:
        services = new_services(catalog_url=new_database(admin, "catalog"), store_url=new_database(admin, "store"))
    sides = {"outbox": services.catalog, "consumer": services.store}
    for branch, database in sides.items():
        run_release(database, branch, "migrate")
        database.execute(run_release(database, branch, "roles"))
    assert services.catalog.value("TABLE outbox_schema_version") == "outbox_0016"
    services.catalog.execute("CREATE ROLE shop IN ROLE outbox_writer; GRANT CREATE ON SCHEMA public TO shop")
    services.catalog.execute("SET ROLE shop")
    services.create()
    services.store.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON prices TO outbox_consumer")

    for branch, database in sides.items():
        schemas.upgrade(database.url, branch)
    services.catalog.execute("RESET ROLE")
    services.relay(database_url=log_in(services.catalog, "outbox_relay"))
    fill_follow_and_repair(services, database_url=log_in(services.store, "outbox_consumer"))
