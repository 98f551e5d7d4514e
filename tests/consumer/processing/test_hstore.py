"""HSTORE values are dictionaries on every connection of the consumer's engine."""

from sqlalchemy import literal, select, text
from sqlalchemy.dialects.postgresql import HSTORE

from consumer import Consumer
from consumer.processing.processor import Processor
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


def test_extension_may_be_created_after_the_first_connection(bank):
    engine = bank.engine()
    engine.connect().close()
    bank.connection.execute("CREATE EXTENSION hstore")
    engine.dispose()
    with engine.connect() as connection:
        assert connection.scalar(ROUND_TRIP) == FLAGS
