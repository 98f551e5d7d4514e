"""The messages for a command on the wrong database, a misspelt topic or type, and swapped parameters."""

import logging
import re
from contextlib import ExitStack

import pytest

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.testing import Rehearsal
from outbox import Event
from outbox.cli import app as outbox_app
from outbox.postgres import schema as schemas
from tests.support import loop_clock
from tests.support.cached_cli import invoke
from tests.support.shared_topics import SharedTopics

store = Consumer("store", topics=["orders", "invoces", "wallets"], start="earliest")
store.on("order.plcaed")(lambda event: None)
store.on("shipped")(lambda session, event: session.execute(event))


@pytest.fixture
def site(migrated_databases, redis_url, prefix):
    with ExitStack() as stack:
        yield SharedTopics(migrated_databases, redis_url, stack, prefix)


def logged(caplog, action):
    return [each.getMessage() for each in caplog.records if getattr(each, "action", "") == action]


@pytest.mark.long
@pytest.mark.parametrize(
    ("migrated", "app", "commands", "message"),
    [
        (
            "outbox",
            consumer_app,
            ["status", "dead list store", "waiting store", "gaps list", "pause store", f"doctor {__name__}:store"],
            "looks like the producer's database.*DATABASE_URL to the consumer's.*run: consumer migrate",
        ),
        (
            "consumer",
            outbox_app,
            ["replay --topic orders --yes", "new-epoch --yes", "drop-group store --yes"],
            "looks like a consumer's database.*DATABASE_URL to the producer's.*run: outbox migrate",
        ),
    ],
)
def test_the_other_sides_database_is_named(empty_database_url, redis_url, prefix, migrated, app, commands, message):
    environment = {"DATABASE_URL": empty_database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    assert "looks like" not in str(invoke(app, commands[0].split(), env=environment).exception)
    schemas.upgrade(empty_database_url, migrated)
    for command in commands:
        result = invoke(app, command.split(), env=environment)
        assert re.search(message, f"{result.output} {result.exception}", re.DOTALL), (command, result.exception)


@pytest.mark.long
def test_worker_names_each_mistake(site, caplog):
    caplog.set_level(logging.INFO)
    site.start_relays(None)
    site.start_worker(store)
    events = [("invoices", "issued"), ("orders", "order.placed"), ("orders", "shipped"), ("orders", "unrelated")]
    site.record(None, *(Event(topic=topic, type=type, payload={}) for topic, type in events))
    site.run(lambda: len(site.sql(None, "SELECT FROM message_failures")) == 3)
    loop_clock.advance(30)
    site.run(lambda: logged(caplog, "topic_unpublished"))
    misspelt, unknown = logged(caplog, "topic_unpublished")
    assert ("Did you mean invoices?" in misspelt, "Did you mean" in unknown) == (True, False)
    assert sorted("'order.plcaed'" in each for each in logged(caplog, "no_handler")) == [False, True]
    for action in ("handler_advice", "handler_failed"):
        assert "takes (session, event)" in logged(caplog, action)[0]
    waiting = site.command("waiting", "store").stdout
    assert ("'order.plcaed'" in waiting, "takes (session, event)" in waiting) == (True, True)
    site.sql(
        None, "UPDATE message_failures SET next_attempt_at = now(), give_up_at = now() WHERE type = 'order.placed'"
    )
    site.run(lambda: site.sql(None, "SELECT FROM dead_letters WHERE error LIKE '%%order.plcaed%%'"))


def test_rehearsal_suggests_a_registered_type():
    with pytest.raises(AssertionError, match=r"no_handler.*'order\.plcaed'"):
        Rehearsal(store).deliver(Event(topic="orders", type="order.placed", payload={}))
