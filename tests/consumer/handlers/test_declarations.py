"""Handlers and ignored types that are registered with an `EventType`."""

from dataclasses import dataclass
from itertools import permutations
from typing import Annotated, Any

import pytest

from consumer import Consumer, Envelope, Order
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from consumer.testing.events import stream_fields
from outbox import Event, EventType, SettingsError
from outbox.transport import Delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually


@dataclass
class Change:
    number: int


@dataclass
class Sale(Change):
    pass


@dataclass
class Invoice:
    cents: int


ORDER_SAVED = EventType("orders", "saved", Sale)
ORDER_DELETED = EventType("orders", "deleted", Sale)
INVOICE_SAVED = EventType("invoices", "saved", Invoice)
INVOICE_DELETED = EventType("invoices", "deleted", Invoice)


@pytest.fixture
def shop():
    return Consumer("shop", topics=["orders", "invoices"])


def nothing(event):
    pass


def outcomes(consumer, *events):
    result = Rehearsal(consumer).deliver(*events, times=1, shuffled=False, strict=False)
    return [result.outcome(event) for event in events]


def annotated(annotation):
    def handler(event):
        pass

    handler.__annotations__["event"] = annotation
    return handler


def test_each_topic_has_its_own_handler_and_payload_class(shop):
    orders, invoices = [], []
    shop.on(ORDER_SAVED)(lambda event: orders.append(event.payload))
    shop.on_batch(INVOICE_SAVED)(lambda events: invoices.extend(event.payload for event in events))
    mismatch = Event(topic="orders", type="saved", payload=Invoice(3))
    assert outcomes(shop, ORDER_SAVED(Sale(1)), INVOICE_SAVED(Invoice(2)), mismatch) == ["applied", "applied", "dead"]
    assert (orders, invoices) == ([Sale(1)], [Invoice(2)])


@pytest.mark.parametrize(("has_catch_all", "other"), [(False, "parked"), (True, "applied")])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_same_type_of_another_topic_is_not_matched(shop, is_ignored, has_catch_all, other):
    caught = []
    if is_ignored:
        shop.ignore(ORDER_SAVED)
    else:
        shop.on(ORDER_SAVED)(nothing)
    if has_catch_all:
        shop.on("*")(lambda event: caught.append(event.topic))
    own = "ignored" if is_ignored else "applied"
    assert outcomes(shop, ORDER_SAVED(Sale(1)), INVOICE_SAVED(Invoice(2))) == [own, other]
    assert caught == (["invoices"] if has_catch_all else [])


def test_parked_event_names_the_declared_topic(shop, caplog):
    shop.on(ORDER_SAVED)(nothing)
    outcomes(shop, INVOICE_SAVED(Invoice(2)))
    assert "has the topic 'orders'" in caplog.text


def test_new_version_is_not_called_a_misspelling(shop):
    shop.on("order.placed")(nothing)
    assert "another version" in shop.handler_table.spelling_advice("order.placed.v2")
    assert "spelling" in shop.handler_table.spelling_advice("order.plaecd")


def test_ignored_step_counts_only_in_its_topic(shop):
    shop.on("deleted", order=Order.NEXT)(nothing)
    shop.ignore(ORDER_SAVED, order=Order.NEXT)
    shop.ignore(INVOICE_SAVED)
    orders = ORDER_SAVED(Sale(1), key=1, version=1), ORDER_DELETED(Sale(1), key=1, version=2)
    invoices = INVOICE_SAVED(Invoice(1), key=1, version=1), INVOICE_DELETED(Invoice(1), key=1, version=2)
    assert outcomes(shop, *orders, *invoices) == ["ignored", "applied", "ignored", "parked"]


@pytest.mark.parametrize("method", ["on", "on_batch"])
def test_type_shares_its_version_only_in_its_topic(shop, engine, method):
    getattr(shop, method)("deleted", order=Order.LATEST, across_types=True)(nothing)
    shop.on(ORDER_SAVED, order=Order.LATEST, across_types=True)(nothing)
    shop.on(INVOICE_SAVED, order=Order.LATEST, across_types=False)(nothing)
    earlier = Consumer("shop", topics=shop.topics)  # it stores a version per type
    earlier.on("saved", order=Order.LATEST)(nothing)

    def process(consumer, *events):
        deliveries = [Delivery(event.topic, "1-0", stream_fields(event)) for event in events]
        return Processor(consumer, engine).process(deliveries)

    late = INVOICE_DELETED(Invoice(1), key=1, version=5), ORDER_DELETED(Sale(1), key=2, version=5)
    process(earlier, INVOICE_SAVED(Invoice(1), key=1, version=9), ORDER_SAVED(Sale(1), key=2, version=9))
    assert process(shop, *late) == ["applied", "stale"]


def test_advice_on_shared_versions_concerns_one_topic(shop):
    shop.on(ORDER_SAVED, order=Order.LATEST)(nothing)
    shop.on(INVOICE_DELETED, order=Order.LATEST)(nothing)
    assert shop.handler_table.types_with_unstated_scope() == []
    assert shop.handler_table.has_versions()
    shop.on(ORDER_DELETED, order=Order.LATEST, across_types=True)(nothing)
    assert shop.handler_table.types_with_unstated_scope() == ["saved"]


def test_report_does_not_call_a_handled_type_ignored(shop):
    shop.on(ORDER_SAVED)(nothing)
    shop.ignore(INVOICE_SAVED, INVOICE_DELETED)
    assert shop.handler_table.ignored_types() == {"deleted"}
    shop.on("*")(nothing)
    assert shop.handler_table.ignored_types() == set()


@pytest.mark.long
@pytest.mark.parametrize("outcome", ["applied", "ignored"])
def test_parked_event_is_woken_by_a_declaration(shop, start, outcome):
    transport = MemoryTransport()
    transport.add("orders", stream_fields(ORDER_SAVED(Sale(1))))
    assert start(Consumer("shop", topics=shop.topics), transport).run_once() == {"parked": 1}
    if outcome == "applied":
        shop.on(ORDER_SAVED)(nothing)
    else:
        shop.ignore(ORDER_SAVED)
    worker = start(shop, transport)
    assert eventually(worker.run_once) == {outcome: 1}


@pytest.mark.parametrize("kind", [Sale, Change, Sale | Invoice, Annotated[Sale, "note"], Any, object])
def test_annotation_may_be_wider_than_the_declaration(shop, kind):
    shop.on(ORDER_SAVED)(annotated(Envelope[kind]))
    assert shop.handler("saved").payload.kind is Sale


@pytest.mark.parametrize(("declared", "kind"), [
    (Sale, Invoice), (Change, Sale), (Sale | None, Sale), (list[Sale], list[Invoice]), (Sale, dict),
])  # fmt: skip
def test_annotation_of_another_class_is_refused(shop, declared, kind):
    declaration = EventType("orders", "saved", declared)
    with pytest.raises(SettingsError, match="EventType declares"):
        shop.on(declaration)(annotated(Envelope[kind]))
    with pytest.raises(SettingsError, match="EventType declares"):
        shop.on_batch(declaration)(annotated(list[Envelope[kind]]))
    assert (shop.types, shop.handler_table.declarations) == ([], {})


@pytest.mark.parametrize("method", ["on", "on_batch", "ignore"])
def test_mistaken_argument_names_the_remedy(method):
    with pytest.raises(SettingsError, match=r"does not read 'orders'.*topics="):
        getattr(Consumer("shop", topics=["invoices"]), method)(ORDER_SAVED)
    with pytest.raises(SettingsError, match="reads queues"):
        getattr(Consumer("shop", queues=["orders"]), method)(ORDER_SAVED)
    with pytest.raises(SettingsError, match=r"EventType\(.*Invoice\)"):
        getattr(Consumer("shop", topics=["invoices"]), method)(Invoice)
    with pytest.raises(SettingsError, match=r"one outbox\.EventType, not list"):
        getattr(Consumer("shop", topics=["invoices"]), method)([INVOICE_SAVED, INVOICE_DELETED])


ROW_SAVED = EventType("orders", "order.saved", dict)
REGISTRATIONS = {
    "declared": lambda shop: shop.on(ROW_SAVED)(nothing),
    "declared again": lambda shop: shop.on(EventType("orders", "order.saved", dict))(nothing),
    "declared ignored": lambda shop: shop.ignore(ROW_SAVED),
    "string": lambda shop: shop.on("order.saved")(nothing),
    "string ignored": lambda shop: shop.ignore("order.saved"),
    "copy": lambda shop: shop.keep_copy("orders", topic="orders", type="order"),
}


def test_no_registration_takes_the_events_of_a_declaration():
    for first, second in permutations(REGISTRATIONS, 2):
        if "declared" in first + second:
            shop = Consumer("shop", topics=["orders", "invoices"])
            REGISTRATIONS[first](shop)
            with pytest.raises(SettingsError, match=r"'order\.saved'"):
                REGISTRATIONS[second](shop)


def test_second_handler_names_the_first_and_the_remedy(shop):
    shop.on("saved")(nothing)
    with pytest.raises(SettingsError, match=r"a handler, nothing; .*second Consumer"):
        shop.on("saved")(print)
