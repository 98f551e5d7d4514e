"""Run the examples of docs/operations/scaling-out.md."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from copy import deepcopy
from pathlib import Path

import psycopg
import pytest

from benchmarks.reporting import capacity
from docs.site.reference import BENCHMARKS
from outbox import Event, record
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from pytest_outbox import new_database
from tests.support.cluster import Cluster
from tests.support.forked_programs import forking
from tests.support.snippets import shown
from tests.support.waiting import eventually

PAGE = "docs/operations/scaling-out.md"
PRODUCER = """
import os
import zlib

import psycopg
from outbox import Event, record

SHARDS = [os.environ["EU_URL"], os.environ["US_URL"]]

for wallet in ("w1", "w4"):
    with psycopg.connect(SHARDS[zlib.crc32(wallet.encode()) % len(SHARDS)]) as connection:
        paid = Event(topic="payments", type="payment.received", key=wallet, payload={"amount": 50})
        record(connection, paid)
"""
CONSUMER = """
from consumer import Consumer
from sqlalchemy import text

statements = Consumer("statements", topics=["payments"])


@statements.on("payment.received")
def add_line(event, session):
    line = text("INSERT INTO lines VALUES (:shard, :wallet, :amount)")
    session.execute(line, {"shard": event.outbox, "wallet": event.key, **event.payload})
"""


@pytest.mark.long
def test_consumer_applies_the_events_of_two_shards_on_a_cluster(
    empty_databases: Callable[[], str], tmp_path: Path
) -> None:
    (tmp_path / "pay.py").write_text(PRODUCER)
    (tmp_path / "statements.py").write_text(CONSUMER)
    urls = {name: empty_databases() for name in ("EU_URL", "US_URL", "DATABASE_URL")}
    commands = re.sub(r"^\$ ", "", shown(PAGE, "run"), flags=re.MULTILINE)
    commands = commands.replace("consumer run", "python pay.py\nconsumer run")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    with (
        Cluster(replicas=False) as cluster,
        psycopg.connect(urls["DATABASE_URL"], autocommit=True) as db,
        forking(os.environ | urls | {"PATH": path, "REDIS_URL": cluster.url}) as environment,
    ):
        db.execute("CREATE TABLE lines (shard text, wallet text, amount int)")
        shell = subprocess.Popen(["bash", "-ec", commands], cwd=tmp_path, env=environment, start_new_session=True)
        try:
            eventually(lambda: db.execute("SELECT FROM lines").rowcount >= 2, poll_seconds=0.1)
        finally:
            os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
        assert db.execute("SELECT * FROM lines ORDER BY shard").fetchall() == [("eu", "w1", 50), ("us", "w4", 50)]


@pytest.mark.long
def test_copy_with_new_outbox_tables_publishes_under_its_own_name(
    postgres_url: str, database_url: str, redis_url: str, prefix: str
) -> None:
    def publish_one(url: str, name: str) -> int:
        with psycopg.connect(url) as connection:
            record(connection, Event(topic="payments", type="payment.received", payload={}))
        settings = RelaySettings(database_url=url, redis_url=redis_url, key_prefix=prefix, name=name)
        with closing(Relay(settings)) as relay:
            return eventually(lambda: relay.run_once().published)

    assert publish_one(database_url, "eu") == 1
    with new_database(postgres_url, template=database_url.rpartition("/")[2]) as copy:
        with psycopg.connect(copy) as connection:
            connection.execute("CREATE TABLE products (id int PRIMARY KEY)")
            connection.execute("SELECT outbox_record_changes('products', 'products', 'product', '{}')")
            connection.execute(shown(PAGE, "reset").encode())
        schema.upgrade(copy, "outbox")
        assert publish_one(copy, "us") == 1
        with psycopg.connect(copy) as connection:
            connection.execute("INSERT INTO products VALUES (1)")
            assert connection.execute("SELECT key FROM outbox WHERE topic = 'products'").fetchall() == [("1",)]
    assert publish_one(database_url, "eu") == 1


def test_capacity_is_the_measured_cost_times_the_rate() -> None:
    results = deepcopy(BENCHMARKS)
    for variant in results["suites"]["relay"]["sides"]:
        variant |= {"process_cpu_us": 3, "stream_bytes": 250}
    rows = list(capacity.markdown(results))
    assert "| Relays (cores) | 3 µs | 0.3 |" in rows
    assert "| Redis: retained entries (GB per minute) | 250 B | 1.5 |" in rows
