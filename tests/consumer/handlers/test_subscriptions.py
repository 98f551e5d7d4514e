"""A consumer that lists no topics reads those of its declarations."""

import pytest

from consumer import Consumer
from consumer.background import BackgroundServices
from consumer.cli.loading import load
from consumer.extension import describe_consumer
from consumer.processing.outcomes import APPLIED
from consumer.settings import ConsumerSettings
from consumer.testing import Rehearsal
from consumer.worker import Worker
from outbox import EventType
from outbox.errors import SettingsError
from tests.support.bank import delivery
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

PLACED = EventType("orders", "placed", dict)
PAID = EventType("payments", "paid", dict)
UNUSED = ConsumerSettings(database_url="postgresql://unused.invalid/db", redis_url="redis://unused.invalid")
EMPTY = Consumer("empty")


def handle(event, session):
    pass


@pytest.mark.parametrize(
    "register",
    [
        lambda app: app.on(PLACED)(handle),
        lambda app: app.on_batch(PLACED)(handle),
        lambda app: app.ignore(PLACED),
        lambda app: app.keep_copy("copies", topic="orders", type="order"),
    ],
    ids=["on", "on_batch", "ignore", "keep_copy"],
)
def test_each_registration_subscribes_to_its_topic(register):
    app = Consumer("shop")
    app.on(PAID)(handle)
    register(app)
    assert app.topics == ("orders", "payments")
    assert describe_consumer(app).topics == ["orders", "payments"]


def test_two_topics_can_have_the_same_type():
    app = Consumer("shop")
    seen = []
    declarations = [EventType(topic, "created", dict) for topic in ("orders", "users")]
    app.on(declarations[0])(lambda event, session: seen.append("order"))
    app.on(declarations[1])(lambda event, session: seen.append("user"))
    Rehearsal(app).deliver(declarations[1]({}), PAID({}))
    assert seen == ["user"]


def test_refused_handler_subscribes_to_nothing():
    app = Consumer("shop")
    with pytest.raises(SettingsError):
        app.on(PLACED)(lambda: None)
    assert app.topics == ()


def test_listed_topics_are_not_extended():
    app = Consumer("shop", topics=["payments", "clicks"])
    app.on(PAID)(handle)
    for register in (app.on, app.ignore):
        with pytest.raises(SettingsError, match="add it to topics"):
            register(PLACED)
    assert app.topics == ("payments", "clicks")


@pytest.mark.parametrize("type", ["shipped", "*"])
def test_handler_of_a_string_needs_listed_topics(type):
    app = Consumer("shop")
    app.on(PLACED)(handle)
    for register in (app.on, app.on_batch):
        with pytest.raises(SettingsError, match="names no topic"):
            register(type)


def test_strings_can_be_ignored_before_any_topic_is_known():
    app = Consumer("shop")
    app.ignore("rated", "order.saved")
    app.keep_copy("copies", topic="archive", type="order")
    app.on(PLACED)(handle)
    assert app.topics == ("archive", "orders")
    assert app.handler_table.ignores("orders", "order.saved")
    assert not app.handler_table.ignores("archive", "order.saved")


@pytest.mark.parametrize("topic", ["", "a b", "queue/mail", None])
def test_topic_of_a_copy_is_validated(topic):
    with pytest.raises(SettingsError, match="keep_copy: topics"):
        Consumer("shop").keep_copy("copies", topic=topic, type="order")


def test_task_needs_queues():
    with pytest.raises(SettingsError, match="pass queues="):
        Consumer("mailer").task(handle)


@pytest.mark.parametrize(
    "use",
    [
        lambda: Rehearsal(EMPTY),
        lambda: Worker(EMPTY, UNUSED),
        lambda: BackgroundServices(EMPTY, relay=False, settings=UNUSED).__enter__(),
        lambda: load(f"{__name__}:EMPTY"),
    ],
    ids=["rehearsal", "worker", "background", "commands"],
)
def test_consumer_that_reads_nothing_is_refused(use):
    with pytest.raises(SettingsError, match="reads nothing"):
        use()


@pytest.mark.long
def test_started_worker_fixes_the_topics(start):
    app = Consumer("bank")
    app.on(EventType("bank", "a", dict))(handle)
    transport = MemoryTransport()
    worker = start(app, transport)
    with pytest.raises(SettingsError, match="already started"):
        app.on(PLACED)
    app.on(EventType("bank", "b", dict))(handle)
    transport.add("bank", delivery("b", {}).fields)
    assert eventually(worker.run_once) == {APPLIED: 1}
