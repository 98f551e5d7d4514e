"""Statements that carry payloads are small, and no driver keeps them."""

import pytest

from consumer import Consumer, Order, Reject
from consumer.ledger import Ledger, ScheduledRetry
from consumer.ledger.entries import flatten_fields
from consumer.ledger.retries import PARKED_BYTES
from consumer.ledger.statements import ApplicationConnection
from consumer.processing.lending.drivers import DRIVERS
from consumer.processing.outcomes import DEAD, PARKED, RETRY
from outbox.transport.types import bytes_of
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application, processor
from tests.support.bank import delivery

BODY = "it's \\ 100% é " * 4000


def test_parking_is_divided_by_size():
    sent = []
    sizes = [10, 2 * PARKED_BYTES, *[PARKED_BYTES // 3] * 4, 10]
    events = [delivery("e", "x" * size) for size in sizes]
    Ledger("bank").retries.park(ApplicationConnection(lambda text: sent.append(text) or []), events)
    pages = [[n for n, each in enumerate(events) if str(each.event().id) in text] for text in sent]
    assert pages == [[0], [1], [2, 3], [4, 5, 6]]


@pytest.mark.long
@pytest.mark.parametrize("driver", [None, *SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_payloads_are_stored_intact_and_bypass_the_statement_cache(bank, monkeypatch, driver):
    queried = []
    for kind in {each for each in DRIVERS.values() for each in each.__mro__ if "query" in vars(each)}:

        def query(self, text, original=kind.query):
            queried.append(len(text))
            return original(self, text)

        monkeypatch.setattr(kind, "query", query)

    def handle(event):
        raise Reject("bad") if event.key == "rejected" else ConnectionError

    if driver:
        app = Application(bank, driver)
        consumer = app.consumer()
        consumer.on("e", order=Order.KEY)(app.adapted(handle))
    else:
        consumer = Consumer("bank", topics=["bank"])
        consumer.on("e", order=Order.KEY)(lambda event, session: handle(event))
    events = [delivery("e", [n, BODY]) for n in range(8)]
    rejected = delivery("e", BODY, key="rejected")
    assert processor(bank, consumer).process([*events, rejected]) == [RETRY, *[PARKED] * 7, DEAD]
    assert bank.column("SELECT fields FROM message_failures ORDER BY id") == list(map(flatten_fields, events))
    assert bank.column("SELECT fields FROM dead_letters") == [flatten_fields(rejected)]
    assert max(queried, default=0) < len(BODY)


def test_read_ahead_stops_at_a_size(bank, monkeypatch):
    events = [delivery("e", BODY) for _ in range(8)]
    monkeypatch.setattr("consumer.ledger.key_backlog.READ_AHEAD_BYTES", bytes_of(events[:2]) - 1000)
    ledger = Ledger("bank")
    ledger.retries.schedule(bank.connection, [ScheduledRetry(events[0], events[0].event(), "failed", 0)])
    ledger.retries.park(bank.connection, events[1:])
    ledger.key_backlog.append(bank.connection, ("bank", "k"), [each.event().id for each in events], is_retry=False)
    leased, _ = ledger.retries.lease(bank.connection, 60, 100)
    assert len(ledger.key_backlog.read_ahead(bank.connection, leased, 100)) == 2
