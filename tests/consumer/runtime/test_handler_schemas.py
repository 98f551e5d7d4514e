"""A worker's handlers record in the schemas that the worker was given."""

import sys

import psycopg
import pytest

from outbox import Event, Writer
from outbox.migrate import migrate
from tests.support.forkserver import Child
from tests.support.terminal import environment
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

APPLICATION = """
from consumer import Consumer, first_time
from outbox import Event, record

shop = Consumer("shop", topics=["orders"], start="earliest")

@shop.on("placed")
def placed(event, session):
    if first_time(session, "receipts", event.id):
        record(session, Event(topic="receipts", type="issued", payload={}))
"""


def test_handler_follows_the_env_file_and_the_schema_option(tmp_path, database_url, redis_url, prefix):
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "staging.env").write_text("OUTBOX_SCHEMA=staging\n")
    variables = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    with psycopg.connect(database_url) as connection:
        migrate(connection, schema="staging")
        Writer(schema="staging").record(connection, Event(topic="orders", type="placed", payload={}))
    relay = ["outbox", "--env-file=staging.env", "relay"]
    worker = ["consumer", "--env-file=staging.env", "run", "shop:shop", "--schema=staging"]
    processes = [
        Child([sys.executable, "-m", *command], cwd=tmp_path, env=environment() | variables)
        for command in (relay, worker)
    ]
    try:
        with psycopg.connect(database_url, autocommit=True) as db:
            eventually(lambda: db.execute("SELECT FROM staging.outbox WHERE type = 'issued'").rowcount)
            assert db.execute("SELECT FROM staging.processed_messages WHERE consumer = 'once:receipts'").rowcount == 1
    finally:
        for process in processes:
            process.terminate()
            process.wait()
