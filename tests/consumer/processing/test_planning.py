"""Properties of the division of deliveries into transactions."""

import random

import pytest

from consumer import Consumer
from consumer.processing.decoding import decode
from consumer.processing.failures.policy import ProcessingLimits
from consumer.processing.planning import plan
from consumer.testing.events import stream_fields
from outbox import Event, context
from outbox.transport import Delivery

CONSUMER = Consumer("bank", topics=["bank"])
CONSUMER.on("single")(lambda event, session: None)
CONSUMER.on_batch("batch1")(lambda events, session: None)
CONSUMER.on_batch("batch2")(lambda events, session: None)


def item(kind, key, **values):
    with context.bind(**values):
        fields = stream_fields(Event(topic="bank", type=kind, key=key, payload={}))
    return decode(Delivery("bank", "1-0", fields), CONSUMER, ProcessingLimits())


@pytest.mark.long
def test_plan_runs_every_item_once_and_keeps_the_order_of_each_key():
    for seed in range(300):
        rng = random.Random(seed)
        kinds, keys = ["single", "batch1", "batch2", "unknown"], "abcdefgh"[: rng.randint(1, 8)]
        tenants = [None, "acme", "zenith"][: rng.randint(1, 3)]
        items = [
            item(rng.choice(kinds), rng.choice([None, *keys]), tenant=rng.choice(tenants))
            for _ in range(rng.randint(0, 30))
        ]
        units = list(plan(items))
        order = [each for unit in units for each in unit]
        assert sorted(order, key=items.index) == items, seed
        by_key = [[each for each in items if each.handler and each.event.key == key] for key in keys]
        for sequence in [[each for each in items if each.is_single], *by_key]:
            assert sorted(sequence, key=order.index) == sequence, seed
        for unit in units:
            assert len(unit) == 1 or {each.event.type for each in unit} in ({"batch1"}, {"batch2"}), seed
            assert len({each.event.headers.get("tenant") for each in unit}) == 1, seed
            assert unit == sorted(unit, key=lambda each: each.event.key or ""), seed


def test_every_value_but_the_correlation_id_splits_a_batch():
    contexts = [{}, {"tenant": "a"}, {"tenant": "a", "user": 1}, {"user": "a"}]
    first = [item("batch1", None, **values) for values in contexts]
    second = [item("batch1", None, correlationid=7, **values) for values in contexts]
    assert plan(first + second) == [list(pair) for pair in zip(first, second, strict=True)]


def test_events_of_other_keys_do_not_split_a_batch():
    first, other, second = item("batch1", "a"), item("single", "b"), item("batch1", "a")
    assert list(plan([first, other, second])) == [[other], [first, second]]
