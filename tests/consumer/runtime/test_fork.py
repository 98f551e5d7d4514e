"""Objects created before a fork either work in the child or raise an error."""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.embedded import PostgresServer, postgres_servers
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from pytest_outbox import missing
from tests.support import forkserver, loop_clock
from tests.support.cluster import Cluster
from tests.support.consumer_harness import ConsumerHarness
from tests.support.descriptors import descriptor_targets
from tests.support.paths import ROOT
from tests.support.process_tree import children, start_consumer, wait_for_processes
from tests.support.process_tree import site as site
from tests.support.tls import certificates as certificates
from tests.support.tls import tls_server as tls_server
from tests.support.waiting import eventually

#: The parent and four children each record 50 events. The children consume them through the parent's transport.
SCRIPT = """
import json, os, time, warnings
warnings.simplefilter("error")
from sqlalchemy.orm import Session
from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event
from outbox import record
from outbox.postgres import connections
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import Router

settings = ConsumerSettings(block_seconds=0.1)
url, redis_url = (a.get_secret_value() for a in (settings.database_url, settings.redis_url))

def write(engine):
    with Session(engine) as session, session.begin():
        record(session, *[Event(topic="jobs", type="job", payload={"pid": os.getpid()}) for _ in range(50)])

consumer = Consumer("ledger", topics=["jobs"])

@consumer.on("job", raw=True)
def work(event, connection):
    connection.execute("INSERT INTO done VALUES (%s, %s, pg_backend_pid())", (event.id, os.getpid()))

engine = connections.engine(url, "script")
write(engine)
transport = Router.from_url(redis_url, timeout_seconds=10, block_seconds=0.1)
streams = ["jobs", "jobs:@ledger", "others"]
transport.open("ledger", streams)
assert transport.read("ledger", "parent", streams, 1, 0.01) == []  # starts reader threads on a cluster
children = []
for _ in range(4):
    if pid := os.fork():
        children.append(pid)
        continue
    code = 1
    try:
        own = connections.engine(url, "script")
        write(own)
        worker = Worker(consumer, settings, transport=transport)
        with own.connect() as connection:
            while connection.exec_driver_sql("SELECT count(*) FROM done").scalar() < 250:
                connection.rollback()
                worker.run_once()
            pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        ids = [node.run([("", (b"CLIENT", b"ID"))])[0] for node in transport.streams.servers.nodes().values()]
        os.write(1, json.dumps([os.getpid(), pid, ids]).encode() + b"\\n")
        code = 0
    finally:
        os._exit(code)
relay = Relay(RelaySettings())
while children:
    if not relay.run_once().published:
        time.sleep(0.01)
    found, status = os.waitpid(-1, os.WNOHANG)
    if found:
        assert status == 0, status
        children.remove(found)
transport.markers(["jobs"])  # the parent's connections still work
write(engine)
"""


def script(database_url: str, redis_url: str) -> list[Any]:
    """Run SCRIPT. Return each child's process ID, PostgreSQL backend ID and Redis client IDs."""
    with psycopg.connect(database_url, autocommit=True) as connection, tempfile.TemporaryDirectory() as folder:
        Path(folder, "forking_app.py").write_text(SCRIPT)
        connection.execute("CREATE TABLE done (event_id uuid, pid integer, backend integer)")
        clean = {n: v for n, v in os.environ.items() if not n.startswith(("CONSUMER_", "OUTBOX_"))}
        ran = forkserver.run(
            [sys.executable, "-m", "forking_app"],
            capture_output=True,
            text=True,
            timeout=120,
            cwd=folder,
            env=clean | {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "PYTHONPATH": str(ROOT)},
        )
        assert ran.returncode == 0, ran.stderr
        done = connection.execute("SELECT event_id, pid, backend FROM done").fetchall()
        assert set(Counter(event_id for event_id, _, _ in done).values()) == {1}
        assert len(done) == 250
        backends: dict[int, set[int]] = {}
        for _, pid, backend in done:
            backends.setdefault(pid, set()).add(backend)
        assert sum(map(len, backends.values())) == len(set.union(*backends.values())), "no backend is shared"
    return [json.loads(line) for line in ran.stdout.splitlines()]


@pytest.mark.extended
def test_forked_children_open_their_own_connections(database_url: str, own_valkey: Any) -> None:
    reported = script(database_url, own_valkey().url)
    assert len({pid for pid, _, _ in reported}) == len({backend for _, backend, _ in reported}) == 4
    assert len({client for _, _, (client,) in reported}) == 4


@pytest.fixture
def tls_postgres(own_postgres: Callable[..., PostgresServer], certificates: Path) -> Iterator[str]:
    """A migrated database on a system PostgreSQL with TLS, which the bundled build lacks."""
    capable = {name: path for name, path in postgres_servers().items() if path.is_relative_to("/usr/lib/postgresql")}
    if not capable:
        missing("no PostgreSQL with TLS here (apt-get install postgresql)")
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        key = Path(folder, "server.key")
        for name in ("server.key", "server.crt"):
            shutil.copy(certificates / name, folder)
        key.chmod(0o600)
        if os.getuid() == 0:
            shutil.chown(key, "nobody")  # the server's user when tests run as root
        settings = {"ssl": "on", "ssl_key_file": str(key), "ssl_cert_file": f"{folder}/server.crt"}
        url = f"{own_postgres(binaries=capable.popitem()[1], settings=settings).url}?sslmode=require"
        for package in ("outbox", "consumer"):
            schema.upgrade(url, package)
        with psycopg.connect(url) as connection:
            assert connection.pgconn.ssl_in_use
        yield url


@pytest.mark.long
def test_forked_children_open_their_own_tls_connections(
    tls_postgres: str, tls_server: Callable[[], str], certificates: Path
) -> None:
    at = f"{certificates}/"
    keys = f"ssl_ca_certs={at}ca.crt&ssl_certfile={at}client.crt&ssl_keyfile={at}client.key"
    reported = script(tls_postgres, f"{tls_server()}?{keys}")
    assert len({pid for pid, _, _ in reported}) == len({backend for _, backend, _ in reported}) == 4
    assert len({client for _, _, (client,) in reported}) == 4


@pytest.mark.long
def test_forked_children_open_their_own_cluster_connections(database_url: str) -> None:
    with Cluster(3, replicas=False) as cluster:
        reported = script(database_url, cluster.url)
        for clients in zip(*(ids for _, _, ids in reported), strict=True):
            assert len(set(clients)) == 4, "each child has its own connection to each node"


def in_a_child(work: Callable[[], object]) -> str:
    """Call `work` in a forked child, and return its exception as text, or "nothing"."""
    read, write = os.pipe()
    if (child := os.fork()) == 0:
        try:
            work()
            os.write(write, b"nothing")
        except BaseException as error:
            os.write(write, f"{type(error).__name__}: {error}".encode())
        finally:
            os._exit(0)
    os.close(write)
    with open(read, "rb") as found:
        reported = found.read().decode()
    os.waitpid(child, 0)
    return reported


@pytest.mark.long
def test_inherited_worker_is_refused_and_the_parent_continues(database_url: str, redis_url: str, prefix: str) -> None:
    settings = ConsumerSettings(
        database_url=database_url,
        redis_url=redis_url,
        key_prefix=prefix,
        block_seconds=0.01,  # type: ignore[arg-type]
    )

    def sessions() -> set[Any]:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name LIKE %s"
        with psycopg.connect(database_url) as connection:
            return set(connection.execute(query, ["%consumer ledger"]))

    with closing(Worker(Consumer("ledger", topics=["jobs"]), settings)) as worker:
        worker.run_once()
        for work in (worker.run_once, worker.run):
            assert in_a_child(work).startswith("SettingsError: ")
        before = sessions()
        assert in_a_child(worker.close) == "nothing"
        loop_clock.advance(10)  # the next iteration queries PostgreSQL
        worker.run_once()
        assert set() < sessions() <= before, "the parent did not have to reconnect"


@pytest.mark.long
def test_inherited_relay_is_refused_and_the_parent_continues(database_url: str, redis_url: str, prefix: str) -> None:
    settings = RelaySettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)  # type: ignore[arg-type]
    with closing(Relay(settings)) as relay:
        relay.run_once()
        for work in (relay.run_once, relay.run):
            assert in_a_child(work).startswith("SettingsError: ")
        relay.run_once()
    fresh = Relay(settings)
    assert in_a_child(fresh.run_once) == "nothing"
    fresh.close()


def sockets_of(pid: int) -> set[str]:
    return {target for target in descriptor_targets(pid) if target.startswith("socket:")}


@pytest.mark.long
def test_supervised_processes_share_nothing(site: ConsumerHarness) -> None:
    parent = start_consumer(site, "--processes", "3", "--concurrency", "2", CONSUMER_BLOCK_SECONDS="5")
    wait_for_processes(site, 3)
    with site.connect() as connection:
        query = """
            SELECT pid FROM pg_stat_activity
            WHERE application_name LIKE 'consumer ledger%' AND datname = current_database()
        """
        eventually(lambda: len(connection.execute(query).fetchall()) >= 3)
    eventually(lambda: sum(client["cmd"].startswith("xreadgroup") for client in site.redis.client_list()) >= 3)
    assert not sockets_of(parent.pid)
    assert len(list(Path(f"/proc/{parent.pid}/task").iterdir())) == 1, "the parent has no thread"
    eventually(lambda: len(children(parent)) == 3)  # the preflight process has exited
    sockets = [sockets_of(pid) for pid in children(parent)]
    assert all(sockets)
    assert sum(map(len, sockets)) == len(set.union(*sockets))
