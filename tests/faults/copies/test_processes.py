"""Kept copies with real processes, including those of release 0.6.0."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from outbox.postgres import schema as schemas
from outbox.transport.copies import Differences
from tests.faults.copies.sites import fill_follow_and_repair, log_in, new_database
from tests.faults.copies.store import auditor
from tests.faults.recorded.services import Service
from tests.faults.test_upgrade import HARMLESS_WARNINGS
from tests.faults.test_upgrade import release as release
from tests.outbox.recorded_tables.database import connect
from tests.support.paths import ROOT
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

STORE = "tests.faults.copies.store:store"
AUDITOR = "tests.faults.copies.store:auditor"


@pytest.fixture
def commit():
    """Release 0.6.0."""
    return "99e12181"


def start_release(stack, release, services, database, log, *command):
    service = stack.enter_context(Service(database.url, services.redis_url))
    process = service.start(*command, log=log, root=release, PYTHONPATH=str(ROOT), OUTBOX_KEY_PREFIX=services.prefix)
    eventually(lambda: re.search(r"action=\w+_started", log.read_text()))
    return process


def problems(log):
    lines = re.findall(r"(?: ERROR | WARNING |Traceback).*", log.read_text())
    return [line for line in lines if not re.search(HARMLESS_WARNINGS, line)]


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


def test_consumer_of_0_6_0_sees_only_the_changes(stack, services, release, tmp_path):
    log = tmp_path / "auditor.log"
    services.create()
    services.store.execute("CREATE TABLE seen (key int)")
    services.relay()
    old = start_release(stack, release, services, services.store, log, "consumer", "run", AUDITOR)
    services.worker()
    services.until_compared()
    assert services.resync() == Differences()

    services.catalog.execute("INSERT INTO products VALUES (4)")
    services.until(lambda: services.store.value("SELECT count(*) FROM seen"), poll_seconds=0.02)
    assert services.store.execute("TABLE seen").fetchall() == [(4,)]
    assert services.store.value("SELECT count(*) FROM processed_messages WHERE consumer = 'auditor'") == 1
    assert services.redis.xlen(f"{services.prefix}{{products}}") == 1
    assert services.summary().is_filled
    assert old.poll() is None
    assert problems(log) == []


def test_relay_of_0_6_0_ignores_requests_and_keeps_publishing(stack, services, release, tmp_path):
    log = tmp_path / "relay.log"
    services.create()
    services.start()
    services.stop(services.loops[0])
    old = start_release(stack, release, services, services.catalog, log, "outbox", "relay")
    steps = services.resync_steps()
    next(steps)
    requests = f"{services.prefix}{{products}}:backfill"
    services.catalog.execute("UPDATE products SET cents = 0")
    services.until_equal()
    # This consumer's backfill shows that the relay has read the hash that holds both requests.
    services.store.execute("CREATE TABLE seen (key int)")
    services.worker(auditor)
    services.until(lambda: services.store.value("SELECT count(*) FROM seen") == 3, poll_seconds=0.02)
    assert services.redis.hexists(requests, "store snapshot")
    assert old.poll() is None
    assert problems(log) == []

    steps.close()
    services.relay()
    assert services.until_compared("command").differences == Differences()


def test_recording_of_0_6_0_is_copied_with_the_roles_of_0_6_0(new_services, own_postgres, release):
    def run_release(database, *command):
        environment = {"DATABASE_URL": database.url}
        done = subprocess.run([sys.executable, "-m", *command], cwd=release, env=environment, capture_output=True)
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
