"""One version per key across event types."""

import contextvars
import itertools
from functools import partial

import pytest

from consumer import Consumer, Order
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, EventType
from outbox.errors import SettingsError
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application
from tests.consumer.processing.versions.catalog import PER_TYPE, SHARED, change
from tests.support.bank import delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.wallet import TOPIC

forms = pytest.mark.parametrize("form", [{}, {"batch": True}, {"types": ["*"]}], ids=["on", "on_batch", "catch_all"])


@pytest.mark.core
@forms
def test_retried_update_does_not_undo_a_deletion(catalog, form):
    catalog.deploy(SHARED, **form)
    catalog.deliver(change(1))
    catalog.fail_once(change(2))
    catalog.deliver(change(3, "deleted"))
    assert catalog.run_due() == ["stale"]
    assert catalog.applied == [1, 3]
    assert catalog.reported_keys == []


@pytest.mark.parametrize("options", [PER_TYPE, {"order": Order.LATEST}])
def test_types_keep_their_own_versions_without_the_option(catalog, options):
    catalog.deploy(options)
    assert catalog.deliver(change(3, "deleted"), change(2)) == ["applied", "applied"]


@forms
def test_type_without_the_option_is_independent_of_the_shared_version(catalog, form):
    catalog.deploy(SHARED, **form)
    catalog.consumer.on("rated", **PER_TYPE)(catalog.handle)
    catalog.deliver(change(50, "rated"), change(1), change(90), change(51, "rated"))
    assert catalog.applied == [50, 1, 90, 51]


@forms
def test_workers_with_and_without_the_option_respect_each_others_versions(catalog, form):
    updates = {version: change(version) for version in (1, 2, 3, 4)}
    catalog.deploy(SHARED, **form)
    catalog.deliver(updates[2])
    catalog.deploy(PER_TYPE, **form)
    assert catalog.deliver(updates[1], change(5, "deleted")) == ["stale", "applied"]
    catalog.deploy(SHARED, **form)
    assert catalog.deliver(updates[4], change(6), updates[3]) == ["stale", "applied", "stale"]
    assert catalog.reported_keys == []


@forms
def test_handlers_of_different_types_exclude_each_other(catalog, engine, form):
    catalog.deploy(SHARED, **form)
    other_worker = Processor(catalog.consumer, engine, lock_wait_seconds=0.01)
    update = change(1)
    outcomes = []
    deleting = Consumer("ledger", topics=[TOPIC])
    meanwhile = partial(contextvars.Context().run, other_worker.process, [update])  # outside the handler's context
    deleting.on("deleted", **SHARED)(lambda event: outcomes.extend(meanwhile()))
    Processor(deleting, engine).process([change(2, "deleted")])
    assert outcomes + other_worker.process([update]) == ["held", "stale"]


@pytest.mark.long
@pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_version_rules_hold_on_the_applications_driver(bank, driver):
    app = Application(bank, driver)
    consumer = app.consumer()
    handler = app.adapted(lambda event: app.add_note(event.payload))
    awkward = 'it\'s "100%", \\ {NULL} $1'
    consumer.on(awkward, **SHARED)(handler)
    consumer.on("deleted", **SHARED)(handler)
    consumer.on("opened", order=Order.NEXT)(handler)
    consumer.ignore("renamed", order=Order.NEXT)
    processor = Processor(consumer, bank.engine())
    bank.callback(processor.close)
    notes = itertools.count()
    for key in (awkward, "NULL"):  # the second fetch prepares its statements
        late = delivery(awkward, next(notes), key, 7)
        reused = delivery("opened", next(notes), key, 1)
        history = [(awkward, version) for version in range(1, 7)] + [("deleted", 8), ("opened", 1), ("renamed", 2)]
        fetch = [delivery(type, next(notes), key, version) for type, version in history]
        assert processor.process([*fetch, late, reused]) == ["applied"] * 8 + ["ignored", "stale", "dead"]


@pytest.mark.parametrize("seed", range(5))
def test_rehearsal_ends_with_the_deletion_in_any_order(seed):
    consumer = Consumer("catalog", topics=["products"])
    applied = []
    events = []
    for version, type in enumerate(["created", "updated", "deleted"], 1):
        consumer.on(type, **SHARED)(applied.append)
        events.append(Event(topic="products", type=type, key="lamp", version=version, payload={}))
    Rehearsal(consumer).deliver(*events, seed=seed)
    assert applied[-1].type == "deleted"


def stating(across_types_by_type):
    consumer = Consumer("ledger", topics=[TOPIC])
    for type, across_types in across_types_by_type.items():
        consumer.on(type, order=Order.LATEST, across_types=across_types)(lambda event: None)
    return consumer


@pytest.mark.parametrize("stated", [{"a": None, "b": None}, {"a": True, "b": None}, {"*": None}])
def test_several_types_must_state_the_option(start, stated):
    consumer = stating(stated)
    remedy = "across_types=True to share"
    with pytest.raises(SettingsError, match=remedy):
        start(consumer, MemoryTransport())
    with pytest.raises(SettingsError, match=remedy):
        Rehearsal(consumer)


@pytest.mark.parametrize("stated", [{"a": None}, {"a": True, "b": False}, {"a": False, "*": False}])
def test_one_type_need_not_state_the_option(stated):
    consumer = stating(stated)
    consumer.on("other", order=Order.ANY)(lambda event: None)
    event = Event(topic=TOPIC, type="a", key="lamp", version=1, payload={})
    assert Rehearsal(consumer).deliver(event).outcomes == {"applied": 1}


def test_declarations_of_different_topics_need_not_state_the_option():
    consumer = Consumer("ledger", topics=["a", "b"])
    for name in "ab":
        consumer.on(EventType(name, name, dict), order=Order.LATEST)(lambda event: None)
    events = [Event(topic=name, type=name, key="lamp", version=1, payload={}) for name in "ab"]
    assert Rehearsal(consumer).deliver(*events).outcomes == {"applied": 2}


@pytest.mark.parametrize(("order", "across_types"), [(Order.ANY, True), (Order.NEXT, False), (Order.LATEST, "yes")])
def test_invalid_use_of_the_option_is_refused(order, across_types):
    with pytest.raises(SettingsError, match="across_types"):
        Consumer("ledger", topics=[TOPIC]).on("updated", order=order, across_types=across_types)
