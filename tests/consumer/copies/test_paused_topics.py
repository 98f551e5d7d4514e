"""A copy that reaches a failure limit pauses only its own topic."""

import json

import pytest

from consumer import Order, Retry
from consumer.cli import app
from consumer.operations.doctor import examine
from tests.consumer.copies.test_shared_types import SAVED, copy_parts, copy_products, create, store
from tests.support import cached_cli
from tests.support.copies import copying

pytestmark = pytest.mark.long

LIMITS = {"dead_letter_limit": 3, "max_waiting": 3}
RETRIES = {"dead_letters": Retry(attempts=1), "waiting": Retry(attempts=2, first_seconds=600)}
FAILURES = "SELECT (SELECT count(*) FROM message_failures) + (SELECT count(*) FROM dead_letters)"
MAKE_DUE = "UPDATE message_failures SET next_attempt_at = now()"


def command(services, *arguments):
    env = {"DATABASE_URL": services.store.url, "REDIS_URL": services.redis_url}
    env |= {"OUTBOX_KEY_PREFIX": services.prefix, "CONSUMER_DEAD_LETTER_LIMIT": "3"}
    result = cached_cli.invoke(app, [*arguments, "--json"], env=env)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def report(worker):
    return worker._transport.reports.read()["store"]


def fail_products(services):
    services.store.execute("ALTER TABLE prices ADD CONSTRAINT positive CHECK (cents > 0)")
    services.catalog.execute("UPDATE products SET cents = -1")
    services.until(lambda: services.store.value(FAILURES) >= 3)
    services.run_for(6)


def handle_parts(consumer):
    @consumer.on(SAVED, order=Order.KEY, raw=True)
    def insert(event, connection):
        connection.execute("INSERT INTO parts VALUES (%s)", (int(event.key),))


@pytest.mark.parametrize("reason", RETRIES)
@pytest.mark.parametrize(("other", "concurrency"), [(copy_parts, 1), (handle_parts, 4)])
def test_unfit_copy_waits_alone_and_recovers(services, reason, other, concurrency):
    create(services)
    consumer = store(copy_products, other, retry=RETRIES[reason])
    worker = services.start(consumer, concurrency=concurrency, **LIMITS)
    fail_products(services)
    services.catalog.execute("UPDATE products SET cents = -2; INSERT INTO parts VALUES (1)")
    services.until(lambda: services.store.value("SELECT count(*) FROM parts"))
    services.run_for(6)
    assert services.store.value(FAILURES) == 3
    assert report(worker).paused is None
    assert report(worker).paused_topics == {"products": reason}
    status = command(services, "status", "store")
    assert (status["paused"], status["state"]) == (None, "failing")
    assert "products" in status["detail"]
    [finding] = [each for each in examine(consumer, services.settings(**LIMITS)) if each.code == "paused"]
    assert ("products" in finding.what) == (reason == "dead_letters")

    services.store.execute(f"ALTER TABLE prices DROP CONSTRAINT positive; {MAKE_DUE}")
    if reason == "dead_letters":
        command(services, "dead", "requeue", "store", "--all", "--yes")
    services.until_equal()
    assert services.store.value(FAILURES) == 0
    assert report(worker).paused_topics == {}


def test_dead_letter_limit_pauses_only_the_retries_of_its_topic(services):
    create(services)
    services.start(store(copy_products, copy_parts, retry=RETRIES["waiting"]), dead_letter_limit=1)
    fail_products(services)
    services.store.execute(f"{MAKE_DUE} WHERE key = '1'; ALTER TABLE parts ADD CONSTRAINT never CHECK (false)")
    services.catalog.execute("INSERT INTO parts VALUES (1)")
    services.until(lambda: services.store.value(FAILURES) == 4)
    services.run_for(6)
    services.store.execute(f"ALTER TABLE parts DROP CONSTRAINT never; {MAKE_DUE}")
    services.until(lambda: services.store.value("SELECT count(*) FROM parts"))
    services.run_for(3)
    assert services.store.value("SELECT count(*) FROM dead_letters") == 1


def test_widened_column_is_filled_while_the_only_topic_is_paused(services):
    services.create(copy_shape="(id int PRIMARY KEY, cents int, name varchar(2))")
    worker = services.start(copying(retry=RETRIES["dead_letters"]), **LIMITS)
    services.catalog.execute("UPDATE products SET name = 'longer'")
    services.until(lambda: report(worker).paused == "dead_letters")
    assert command(services, "status", "store")["paused"]
    services.store.execute("ALTER TABLE prices ALTER name TYPE varchar(9)")
    services.until_equal()
