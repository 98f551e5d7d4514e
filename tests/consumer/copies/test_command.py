"""``consumer resync``, beside a relay that runs in a thread."""

import json
import sys
import threading
from types import ModuleType

import pytest

from consumer import Consumer
from consumer.cli import app
from consumer.copies.state import Copies, Fit
from outbox.retry import Stop
from tests.support import cached_cli, loop_clock
from tests.support.copies import copying
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def resync(services, monkeypatch):
    module = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", module)
    monkeypatch.setattr("consumer.cli.resync.signal_flag", Stop)
    environment = {
        "DATABASE_URL": services.store.url,
        "REDIS_URL": services.redis_url,
        "OUTBOX_KEY_PREFIX": services.prefix,
    }
    services.create()
    loop_clock.resume()

    def resync(*arguments, consumer=None):
        module.store = consumer or copying()
        return cached_cli.invoke(app, ["resync", "shop:store", *arguments], env=environment)

    return resync


@pytest.fixture
def relay(services, resync):
    """A running relay, as a function that stops it."""
    relay = services.relay(check_seconds=0.05, poll_max_seconds=0.05)
    thread = threading.Thread(target=relay.run)
    thread.start()

    def stop():
        relay.stop()
        thread.join()

    yield stop
    stop()


def test_exit_code_and_counts_need_no_worker(services, resync, relay):
    first = resync("--yes")
    assert first.stdout == "public.prices: 3 missing, 0 extra, 0 different; these rows were corrected\n"
    services.store.execute("INSERT INTO prices VALUES (8), (9); UPDATE prices SET cents = 0 WHERE id = 1")
    second = resync("prices", "--yes")
    assert second.stdout == "public.prices: 0 missing, 2 extra, 1 different; these rows were corrected\n"
    third = resync("public.prices", "--yes")
    assert third.stdout == "public.prices: 0 missing, 0 extra, 0 different\n"
    assert [each.exit_code for each in (first, second, third)] == [3, 3, 0]
    assert not services.differing()


def test_rejected_row_is_named(services, resync, relay):
    services.store.execute("ALTER TABLE prices ADD CONSTRAINT cheap CHECK (cents < 300)")
    result = resync("--yes")
    assert result.exit_code == 3
    assert "these rows were corrected; 1 row still wrong\n" in result.stdout
    assert not services.summary().is_filled
    assert "1 row could not be stored or deleted; the first has the key '3': CheckViolation" in result.stdout


def test_column_without_a_field_is_named(resync, relay):
    result = resync("--yes", consumer=copying(columns=["cents", "title AS name"]))
    assert "not compared, because the source publishes no field for them: title AS name" in result.stdout


def test_column_that_is_no_longer_published_fails_the_check_unlike_an_own_column(services, resync, relay):
    services.store.execute("ALTER TABLE prices ADD note text")
    resync("--yes")
    assert resync("--check").exit_code == 0
    services.catalog.record(columns=["cents"])
    [result] = eventually(lambda: [each for each in json.loads(resync("--check", "--json").stdout) if each["frozen"]])
    assert (result["frozen"], result["absent"]) == (["name"], ["name", "note"])
    assert [resync(option).exit_code for option in ("--check", "--yes", "--check")] == [3, 3, 3]


def test_nothing_is_changed_without_confirmation(services, resync, relay):
    result = resync()
    assert (result.exit_code, "add --yes" in result.stdout) == (1, True)
    assert services.store.value("SELECT count(*) FROM prices") == 0


@pytest.mark.parametrize("has_run", [False, True])
def test_silent_relay_gives_no_result(services, resync, relay, monkeypatch, has_run):
    if has_run:
        resync("--yes")
    relay()
    if not has_run:
        services.redis.delete(f"{services.prefix}{{products}}:outboxes")
    for module in ("consumer.operations.resync", "consumer.copies.resync"):
        monkeypatch.setattr(f"{module}.SILENT_SECONDS", 0.2)
    result = resync("--yes")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "has no result: no relay answers" in result.stderr


def test_refusal_of_the_relay_is_shown(services, resync, relay):
    services.catalog.execute("ALTER TABLE products DISABLE TRIGGER ALL")
    result = resync("--yes")
    assert result.exit_code == 1
    assert "public.products is not recorded reliably, because its trigger is disabled" in result.stderr


def _with_type(type):
    consumer = Consumer("store", topics=["products"])
    consumer.keep_copy("prices", topic="products", type=type)
    return consumer


@pytest.mark.parametrize(
    ("arguments", "consumer", "message"),
    [
        (["rices"], copying(), "'rices' is not a kept copy of this consumer; it has public.prices"),
        ([], Consumer("store", topics=["products"]), "consumer store keeps no copy"),
        ([], _with_type("price"), "keep_copy has type 'price', but topic products is recorded with type 'product'"),
    ],
)
def test_mistake_is_named(resync, relay, arguments, consumer, message):
    result = resync(*arguments, "--yes", consumer=consumer)
    assert result.exit_code not in (0, 3)
    assert message in f"{result.output} {result.exception}"


def test_check_shows_counts_and_keys(services, resync, relay):
    resync("--yes")
    assert resync("--check").exit_code == 0
    services.store.execute("INSERT INTO prices SELECT generate_series(4, 9); UPDATE prices SET cents = 0 WHERE id = 1")
    result = resync("--check", "--json")
    [table] = json.loads(result.stdout)
    assert (result.exit_code, table["table"], table["error"]) == (3, "public.prices", None)
    assert {kind: count for kind, count in table["counts"].items() if count} == {"extra": 6, "different": 1}
    assert table["keys"] == {"extra": ["4", "5", "6", "7", "8"], "different": ["1"]}
    assert services.store.value("SELECT count(*) FROM prices") == 9


def test_prompt_follows_what_would_be_deleted(services, resync, relay, monkeypatch):
    services.store.execute(
        "INSERT INTO prices VALUES (9); CREATE TABLE notes (id int REFERENCES prices ON DELETE CASCADE)"
    )
    Copies("archive", "public").store_fit(services.store, "notes", "", Fit("public.notes", "note"))

    services.catalog.execute("INSERT INTO products VALUES (8); DELETE FROM products WHERE id = 8")
    services.store.execute("INSERT INTO prices VALUES (8)")

    def confirmed(question):
        assert services.store.execute("SELECT id FROM prices").fetchall() == [(9,), (8,)]
        print(question)
        return True

    monkeypatch.setattr("outbox.cli.commands.confirmed", confirmed)
    before, after = resync().stdout.split("(2 now)?")
    assert "would delete 1 row: '9'" in before
    assert "also changes table notes" in before
    assert "3 missing, 1 extra" in after
    assert not services.differing()


@pytest.mark.parametrize("has_table", [False, True], ids=["no table", "no source"])
def test_failure_of_one_table_does_not_stop_the_others(services, resync, relay, monkeypatch, has_table):
    resync("--check")
    monkeypatch.setattr("consumer.operations.resync.SILENT_SECONDS", 0)
    if has_table:
        services.store.execute("CREATE TABLE offers (id int PRIMARY KEY)")
    consumer = Consumer("store", topics=["offers", "products"])
    consumer.keep_copy("offers", topic="offers", type="offer")
    consumer.keep_copy("prices", topic="products", type="product")
    result = resync("--yes", "--json", consumer=consumer)
    offers, prices = json.loads(result.stdout)
    assert (result.exit_code, offers["counts"], prices["counts"]["missing"]) == (1, None, 3)
    assert "offers" in offers["error"]
    assert not services.differing()
