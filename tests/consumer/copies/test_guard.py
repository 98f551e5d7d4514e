"""A worker warns if a handler of a recorded table's events has no suitable order."""

import pytest

from consumer import Consumer, Order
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
    warned = [record.args[:2] for record in caplog.records if "no suitable order" in record.msg]
    both = "'product.saved' and 'product.deleted'"
    assert warned == [
        ("plain", both),
        ("half", "'product.deleted'"),
        ("sequence", "'product.saved'"),
        ("everything", both),
    ]
