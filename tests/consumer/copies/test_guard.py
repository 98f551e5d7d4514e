"""The orders that do not suit a recorded table's events."""

import pytest

from consumer import Consumer, Order
from consumer.operations.order_checks import check_stated_orders
from tests.support.copies import copying

pytestmark = pytest.mark.long

LATEST = {"order": Order.LATEST, "across_types": True}


def _handling(name, topic="products", **options_by_type):
    consumer = Consumer(name, topics=[topic])
    for type, options in options_by_type.items():
        consumer.on("*" if type == "any" else f"product.{type}", **options)(lambda event: None)
    return consumer


def test_warning_names_each_consumer_and_type_once_and_spares_the_others(services, caplog):
    services.create()
    services.relay()
    for consumer in (
        _handling("plain", saved={}, deleted={}),
        _handling("half", saved=LATEST, deleted={}),
        _handling("sequence", saved={"order": Order.NEXT}),
        _handling("everything", any={}),
        _handling("latest", saved=LATEST, deleted=LATEST),
        _handling("keyed", saved={"order": Order.KEY}),
        _handling("stated", saved={"order": Order.ANY}),
        _handling("unrecorded", topic="others", saved={}),
        _handling("unrelated", viewed={}),
        copying(),
    ):
        services.worker(consumer)
    services.run_for(6, step_seconds=2)
    warned = [record.args[:2] for record in caplog.records if "not consecutive" in record.msg]
    assert warned == [("sequence", "'product.saved'")]


def test_doctor_finds_a_handler_without_an_order_before_the_first_change(services):
    services.create()
    services.relay()
    services.run_for(2, step_seconds=2)
    worker = services.worker(_handling("half", saved=LATEST, deleted={}))
    [finding] = check_stated_orders(worker._transport, worker._consumer, streams=[], parked=[])
    assert (finding.level, finding.what.split()[2]) == ("error", "'product.deleted'")
