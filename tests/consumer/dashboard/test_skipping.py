"""Skipping a missing version while later versions are dead letters."""

import json
import re

import psycopg
import pytest

from consumer import Consumer, Order
from consumer.cli import app
from outbox import Event, record
from tests.support.cached_cli import invoke
from tests.support.dashboard import client, log_in
from tests.support.forms import confirm, form, forms, link, messages

pytestmark = pytest.mark.long


class Wallet:
    """A consumer of the versions of one key."""

    def __init__(self, database_url, outbox_run):
        self.url = database_url
        self.applied = []
        consumer = Consumer("wallet", topics=["limits"])
        consumer.on("raised", order=Order.NEXT)(lambda event: self.applied.append(event.version))
        self.work = lambda: outbox_run(consumer, follow=True)
        self.browser = log_in(client(database_url))

    def receive(self, *versions):
        with psycopg.connect(self.url) as connection:
            for version in versions:
                record(connection, Event(topic="limits", type="raised", key="<a>", version=version, payload={}))
        self.work()

    def time_out(self, version):
        with psycopg.connect(self.url) as connection:
            statement = "UPDATE message_failures SET give_up_at = now(), next_attempt_at = now() WHERE version = %s"
            connection.execute(statement, (version,))
        self.work()

    def press_skip(self):
        return self.browser.get(link(self.browser.get("/consumers/wallet/"), "Skip: key"))

    def requeue(self, *options):
        return invoke(app, ["dead", "requeue", "wallet", "--yes", *options], env={"DATABASE_URL": self.url})


@pytest.fixture
def wallet(database_url, outbox_run):
    return Wallet(database_url, outbox_run)


def heading(page):
    return re.sub("<.*?>", "", re.search("<h1>(.*?)</h1>", page.text)[1])


def linked_dead_letters(page):
    return re.findall(r'href="/dead/wallet/(\d+)"', page.text)


def test_skip_names_the_dead_letters_that_block_it_and_leads_to_the_release(wallet):
    wallet.receive(1, 3, 4)
    wallet.time_out(3)
    wallet.time_out(4)
    wallet.receive(5)
    page = wallet.press_skip()
    assert (linked_dead_letters(page), forms(page)) == (["1", "2"], [])

    confirm(wallet.browser, link(page, "Requeue"))
    page = wallet.press_skip()  # no worker has parked them yet
    assert (linked_dead_letters(page), forms(page), "is still waiting" in page.text) == ([], [], True)

    wallet.work()
    page = wallet.press_skip()
    assert heading(page) == "Skip version 2 of key &lt;a&gt;?"
    form(page).send(wallet.browser)
    wallet.work()
    assert wallet.applied == [1, 3, 4, 5]


def test_dead_letter_that_appears_after_the_confirmation_is_named(wallet):
    wallet.receive(5)
    page = wallet.press_skip()
    assert heading(page) == "Skip versions 1 to 4 of key &lt;a&gt;?"
    wallet.receive(3)
    wallet.time_out(3)
    refusal = form(page).send(wallet.browser)
    assert (messages(refusal)[0].startswith("1 skipped"), linked_dead_letters(refusal)) == (True, ["1"])


def test_command_names_the_dead_letters_that_block_it(wallet):
    wallet.receive(1, 3, 4, 5, 6)
    for version in (3, 4, 5, 6):
        wallet.time_out(version)
    last_two = ("--past-gap", "--id", "3", "--id", "4")
    for options in (last_two, (*last_two, "--dry-run")):
        result = wallet.requeue(*options)
        assert result.exit_code == 3
        assert re.findall(r"dead letter (\d) has version (\d) of key <a>", result.stdout) == [("1", "3"), ("2", "4")]
    assert json.loads(wallet.requeue(*last_two, "--json").stdout)["kept"]["blocked"]["dead_letters"] == [1, 2]
    assert wallet.requeue(*last_two, "--id", "1", "--id", "2").exit_code == 0
    wallet.work()
    assert wallet.applied == [1, 3, 4, 5, 6]


def test_dead_letters_beyond_the_listed_ones_are_requeued_too(wallet, monkeypatch):
    monkeypatch.setattr("consumer.operations.dead_letters._EXAMPLES", 1)
    wallet.receive(2, 3, 4)
    wallet.time_out(2)
    wallet.time_out(3)
    page = wallet.press_skip()
    assert (linked_dead_letters(page), "There are more" in page.text) == (["1"], True)
    assert messages(confirm(wallet.browser, link(page, "Requeue")))[0] == "2 dead letters requeued."
