"""Databases whose encoding is not UTF8 lose no event, and leave none pending."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta

import psycopg
import pytest
import sqlalchemy
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.ledger import Ledger
from consumer.ledger.schedules import Schedules
from consumer.processing.processor import Processor
from consumer.schedules import Interval, Schedule
from outbox import Event, record
from outbox.postgres import connections, schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import StreamTransport
from tests.support.encodings import encoded_database
from tests.support.relay_harness import drain
from tests.support.wallet import APPLIED, DEAD, PARKED, RETRY, TOPIC, Database, again, deliveries, entry

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("encodings")]

TEXT = "é日"
#: How each encoding stores `TEXT` in a failure's description.
STORED = {"SQL_ASCII": TEXT, "LATIN1": "é\\u65e5"}


@pytest.fixture(scope="module", params=STORED)
def encoding(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def url(postgres_url: str, encoding: str) -> Iterator[str]:
    with encoded_database(postgres_url, encoding) as created:
        schema.upgrade(created, "outbox")
        schema.upgrade(created, "consumer")
        yield created


@pytest.fixture
def tables(url: str) -> Iterator[Database]:
    """The rows of a consumer with a new name."""
    found = Database(make_conninfo(url, client_encoding="UTF8"), consumer=f"c{secrets.token_hex(4)}")
    with closing(found.connection):
        yield found


@pytest.fixture(params=["own", "psycopg", "psycopg2"])
def consumer(request: pytest.FixtureRequest, tables: Database) -> Iterator[Consumer]:
    """With the worker's own connections, or the application's, on which the server reports a missing character."""
    retry = Retry(attempts=2)
    if request.param == "own":
        yield Consumer(tables.consumer, topics=[TOPIC], retry=retry)
        return
    engine = sqlalchemy.create_engine(f"postgresql+{request.param}://", connect_args=conninfo_to_dict(tables.url))
    yield Consumer(tables.consumer, topics=[TOPIC], retry=retry, database=sessionmaker(engine))
    engine.dispose()


@pytest.fixture
def processor(url: str, consumer: Consumer) -> Iterator[Processor]:
    consumer.on("unused")(lambda event: None)  # the first handler decides which connections are used
    engine = connections.engine(url, "test")
    with closing(Processor(consumer, engine)) as made:
        yield made
    engine.dispose()


def test_relay_publishes_any_payload_and_any_stored_key(url: str, encoding: str, redis_url: str, prefix: str) -> None:
    with psycopg.connect(url) as connection:  # in the database's own encoding
        record(connection, Event(topic="t", type="e", key="é", payload=TEXT))
        connection.execute(b"SELECT outbox_record('t', 'e', p_key => '\xe9', p_payload => '1')")
    with closing(Relay(RelaySettings(database_url=url, redis_url=redis_url, key_prefix=prefix))) as relay:
        drain(relay)
    with closing(StreamTransport.from_url(redis_url, prefix=prefix)) as transport:
        transport.open("reader", ["t"])
        events = [each.event() for each in transport.read("reader", "test", ["t"], 10, 0)]
    latin_key = "é" if encoding == "LATIN1" else "\\xe9"
    assert [(event.key, event.payload) for event in events] == [("é", TEXT), (latin_key, 1)]


def test_text_is_decoded_after_a_reset(url: str) -> None:
    with connections.connect(url, "test", autocommit=True) as connection:
        connection.execute("RESET ALL")
        assert connection.execute("SELECT 'é'::text").fetchone() == ("é",)


def test_failure_is_recorded_whatever_its_characters(
    consumer: Consumer, processor: Processor, tables: Database, encoding: str
) -> None:
    received = []

    @consumer.on("e")
    def handle(event: Envelope) -> None:
        received.append((event.key, event.payload))
        if event.payload == "reject":
            raise Reject(TEXT)
        if event.payload == "fail":
            raise ValueError(TEXT)

    entries = [entry("e", payload, subject=TEXT) for payload in (TEXT, "reject", "fail")]
    assert processor.process(deliveries(*entries, entry(TEXT))) == [APPLIED, DEAD, RETRY, PARKED]
    assert DEAD in again(processor, tables)
    assert received == [(TEXT, payload) for payload in (TEXT, "reject", "fail", "fail")]
    letters = tables.all("SELECT key, error FROM dead_letters WHERE consumer = %s", tables.consumer)
    assert [(key, STORED[encoding] in error) for key, error in letters] == [(STORED[encoding], True)] * 2


@pytest.mark.parametrize("order", [Order.KEY, Order.LATEST, Order.NEXT])
def test_ordered_event_is_applied_or_stored(
    consumer: Consumer, processor: Processor, tables: Database, encoding: str, order: Order
) -> None:
    applied = []
    consumer.on("e", order=order)(lambda event: applied.append((event.key, event.version)))
    events = [(TEXT, 1), (TEXT, 2), (TEXT, 3), ("é", 1)]
    outcomes = processor.process(deliveries(*(entry("e", subject=key, version=n) for key, n in events)))
    assert set(outcomes) <= {APPLIED, RETRY, PARKED}
    assert applied == (events if encoding == "SQL_ASCII" else [("é", 1)])
    assert tables.waiting.total() == len(events) - len(applied)
    for _ in events:
        assert set(again(processor, tables)) <= {DEAD, RETRY}
    assert len(tables.dead) == len(events) - len(applied)


def test_schedule_can_have_a_name_that_is_not_ascii(tables: Database) -> None:
    schedule = Schedule("café", "queue/bills", Interval(timedelta(days=1)), catch_up=False)
    Ledger(tables.consumer).retention.register(tables.connection, 60, {schedule.topic: (None, 0)}, schedules=[schedule])
    known, _ = Schedules(tables.consumer).names(tables.connection, [schedule.topic])
    assert known == {"café"}
