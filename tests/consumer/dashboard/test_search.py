"""The search for dead letters as people type it, and the confirmation that repeats it."""

import html
import re

import psycopg
import pytest

from consumer import Consumer, Reject
from outbox import Event, context, record
from tests.support.dashboard import client, log_in
from tests.support.forms import link

pytestmark = pytest.mark.long

TENANTS = ["acme", "acme", "globex", "acme ", '"acme"', "a=b:c"]


@pytest.fixture
def tenants(database_url, outbox_run):
    """Dead letter n has the key ``kn`` and the nth tenant."""
    wallet = Consumer("wallet", topics=["payments"])

    @wallet.on("paid")
    def reject(event):
        raise Reject("no")

    with psycopg.connect(database_url) as connection:
        for number, tenant in enumerate(TENANTS, 1):
            with context.bind(tenant=tenant):
                record(connection, Event(topic="payments", type="paid", key=f"k{number}", payload={}))
    outbox_run(wallet)


@pytest.fixture
def browser(database_url, tenants):
    return log_in(client(database_url))


def search(browser, **filters):
    return browser.get("/dead/wallet/", query_string=filters)


def numbers(page):
    return [int(number) for number in re.findall(r'type="checkbox" name="id" value="(\d+)"', page.text)]


def hints(page):
    return {name: html.unescape(text) for name, text in re.findall(r'<small id="(\w+)-hint"[^>]*>(.*?)<', page.text)}


def properties(page):
    found = re.findall("<dt>(.*?)</dt><dd.*?>(.*?)</dd>", page.text)
    return {name: html.unescape(re.sub("<.*?>", "", value)) for name, value in found}


def test_context_is_found_as_people_type_it(browser):
    typed = ["tenant=acme", "tenant = acme", "Tenant=acme", "tenant:acme", "tenant: acme", " tenant=acme "]
    quoted = ['tenant="acme"', "tenant='acme'", "tenant=“acme”"]
    for text in typed + quoted:
        assert numbers(search(browser, context=text)) == [1, 2], text


def test_link_of_a_context_value_selects_exactly_that_value(browser):
    for number in range(3, len(TENANTS) + 1):
        assert numbers(browser.get(link(browser.get(f"/dead/wallet/{number}"), "tenant="))) == [number]


def test_invalid_filters_get_hints_in_the_form(browser):
    page = search(browser, context="acme", since="yesterday", until="2027-01-05", key="k1")
    found = hints(page)
    assert (page.status_code, list(found), numbers(page)) == (400, ["context", "since", "until"], [])
    assert ("tenant=acme" in found["context"], "2h" in found["since"], "time zone" in found["until"]) == (True,) * 3
    assert re.findall(r'<input name="\w+" value="([^"]+)"', page.text) == ["k1", "acme", "yesterday", "2027-01-05"]
    assert "Discard" not in page.text


def test_context_without_a_match_gets_a_hint(browser):
    assert "same case" in hints(search(browser, context="tenant=ACME"))["context"]
    assert hints(search(browser, context="tenant=acme")) == {}


def test_time_can_be_copied_from_the_list(browser):
    printed = re.search("<time .*?>(.*?)</time>", browser.get("/dead/wallet/1").text)[1]
    assert len(numbers(search(browser, since=printed))) == len(TENANTS)
    assert numbers(search(browser, until=printed)) == []


def test_confirmation_names_every_filter(browser):
    [place] = re.findall(r">Reject at (.*?)</a>", search(browser).text)
    filters = {"reason": "rejected", "error": "Reject", "place": place, "type": "paid", "topic": "payments"}
    times = {"since": "2020-01-01T03:00+03:00", "until": "2999-01-01 00:00:00 UTC"}
    page = search(browser, context="Tenant: acme", **filters, **times)
    assert properties(browser.get(link(page, "Discard all"))) == {
        "Reason": "rejected by the handler",
        "Error": "Reject",
        "Place": place,
        "Type": "paid",
        "Topic": "payments",
        "Context": "tenant=acme",
        "Since": "2020-01-01 00:00:00 UTC",
        "Until": "2999-01-01 00:00:00 UTC",
    }
    assert properties(browser.get("/dead/wallet/discard")) == {"Filter": "none"}
    assert properties(browser.get("/dead/wallet/discard?id=1&id=3")) == {"Selected rows": "1, 3"}


def test_confirmation_identifies_a_single_dead_letter(browser):
    for query in ("id=3", "key=k3"):
        found = properties(browser.get(f"/dead/wallet/discard?{query}"))
        assert (found["Dead letter"], found["Key"]) == ("3", "k3")
