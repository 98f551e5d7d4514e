"""HSTORE values are dictionaries on every connection of the consumer's engine."""

import psycopg
import pytest
from psycopg.adapt import AdaptersMap
from psycopg.types.json import JsonbDumper
from sqlalchemy import literal, select, text
from sqlalchemy.dialects.postgresql import HSTORE

from consumer import Consumer
from consumer.processing.processor import Processor
from tests.consumer.processing.application import run
from tests.support.bank import delivery

FLAGS = {"not_blocked": "1"}
ROUND_TRIP = select(literal(FLAGS, HSTORE).cast(HSTORE))


def test_handlers_get_dictionaries_on_further_and_replaced_connections(bank):
    bank.connection.execute("CREATE EXTENSION hstore")
    consumer, engine, seen = Consumer("bank", topics=["bank"]), bank.engine(), []

    @consumer.on("read")
    def read(event, session):
        seen.append((session.scalar(ROUND_TRIP), session.scalar(text("SELECT 'not_blocked=>1'::hstore"))))

    processor = Processor(consumer, engine)
    processor.process([delivery("read")])
    with engine.connect():
        processor.process([delivery("read")])
    engine.dispose()
    processor.process([delivery("read")])
    assert seen == [(FLAGS, FLAGS)] * 3


@pytest.mark.long
def test_async_handlers_get_dictionaries(bank):
    bank.connection.execute("CREATE EXTENSION hstore")
    seen = []

    async def read(event, session):
        seen.append((await session.scalar(ROUND_TRIP), await session.scalar(text("SELECT 'not_blocked=>1'::hstore"))))

    assert run(bank, Consumer("bank", topics=["bank"]), read) == ["applied"]
    assert seen == [(FLAGS, FLAGS)]


def test_extension_may_be_created_after_the_first_connection(bank):
    engine = bank.engine()
    engine.connect().close()
    bank.connection.execute("CREATE EXTENSION hstore")
    engine.dispose()
    with engine.connect() as connection:
        assert connection.scalar(ROUND_TRIP) == FLAGS


def test_applications_dumper_of_dictionaries_is_kept(bank, monkeypatch):
    bank.connection.execute("CREATE EXTENSION hstore")
    adapters = AdaptersMap(psycopg.adapters)
    adapters.register_dumper(dict, JsonbDumper)
    monkeypatch.setattr(psycopg, "adapters", adapters)
    with bank.engine().connect() as connection:
        assert connection.exec_driver_sql("SELECT pg_typeof(%s)::text", (FLAGS,)).scalar() == "jsonb"
