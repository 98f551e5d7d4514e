"""The search for a bare correlation ID, and the context values of the events that a search finds."""

import json
import re
import uuid
from datetime import timedelta

import pytest

from outbox import context
from tests.consumer.dashboard.searching import outcomes
from tests.outbox.diagnostics.test_trace_history import browse, consume, event, write
from tests.outbox.diagnostics.test_trace_history import team as team
from tests.support.forms import link

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("lasting_caches")]


def search(browser, text):
    return browser.get("/event", query_string={"id": text})


def traced(service, text):
    """Return the IDs of the events that the command finds by key, and by correlation ID."""
    found = json.loads(service.run("trace", text, "--json").stdout)
    return [[each["id"] for each in found[name]] for name in ("key_events", "correlated_events")]


def test_bare_correlation_id_finds_its_events(team):
    orders = team("outbox")
    browser = browse(orders)
    for request in ("req-7", str(uuid.uuid4()), uuid.uuid4().hex, "Root=1-67891233", "web:7"):
        placed = event()
        with context.bind(correlationid=request):
            write(orders, placed)
        pasted = f" {request}\t"
        assert list(outcomes(search(browser, pasted).text)) == [str(placed.id)], request
        assert traced(orders, pasted) == [[], [str(placed.id)]]
        result = orders.run("trace", pasted)
        assert (result.exit_code, str(placed.id) in result.stdout, "not found" in result.stdout) == (0, True, False)
    for text in ("req", "x" * 5000, "a\x1bb"):
        assert "No event, job or task was found" in search(browser, text).text
        assert orders.run("trace", text).exit_code == 3


def test_key_does_not_hide_a_correlation_id(team):
    orders = team("outbox")
    keyed, correlated = event(key="7"), event(key="8")
    write(orders, keyed)
    with context.bind(correlationid="7"):
        write(orders, correlated)
    browser = browse(orders)
    page = search(browser, "7")
    assert list(outcomes(page.text)) == [str(keyed.id)]
    assert list(outcomes(browser.get(link(page, "Show the events")).text)) == [str(correlated.id)]
    assert "Show the events" not in search(browser, "8").text
    assert traced(orders, "7") == [[str(keyed.id)], [str(correlated.id)]]
    assert all(str(each.id) in orders.run("trace", "7").stdout for each in (keyed, correlated))


def test_search_by_correlation_id_stops_at_its_limit_and_says_so(team, monkeypatch):
    orders = team("outbox")
    old = {text: event(key="old") for text in ("req-7", "7", str(uuid.uuid4()))}
    for text, placed in old.items():
        with context.bind(correlationid=text):
            write(orders, placed)
    write(orders, event(), event(key="7"))
    monkeypatch.setattr("outbox.diagnostics.read.search._PAGE", 2)
    monkeypatch.setattr("consumer.dashboard.events._QUICK_SECONDS", -1)
    browser = browse(orders)
    for text, placed in old.items():
        page = search(browser, text)
        assert str(placed.id) not in page.text
        older = browser.get(link(page, "Search older events by correlation ID"))
        assert list(outcomes(older.text)) == [str(placed.id)]
        assert "by correlation ID timed out" in orders.run("trace", text, "--seconds", "0").stderr


def test_each_event_of_a_key_shows_its_context(team):
    orders = team("outbox", "consumer")
    headers = {"authorization": "secret"}
    events = {
        "acme": event(headers=headers),
        "<b>globex": event(headers=headers, run_at=timedelta(hours=1)),
        "initech": event("refused", "payments", headers=headers),  # another outbox's, so only its dead letter is here
    }
    for number, (tenant, each) in enumerate(events.items()):
        with context.bind(tenant=tenant, correlationid=f"req-{number}"):
            (team("outbox") if each.topic == "payments" else orders).publish(each)
    consume(orders, "billing", "payments")
    browser = browse(orders, dashboard_hide_payloads=True)
    key = events["acme"].key
    history = search(browser, key)
    text = orders.run("trace", key).stdout
    listed = {each["id"]: each["context"] for each in json.loads(orders.run("trace", "--key", key, "--json").stdout)}
    for number, (tenant, each) in enumerate(events.items()):
        [card] = [part for part in history.text.split('class="key-event"') if str(each.id) in part]
        for page in (card, search(browser, str(each.id)).text):
            shown = dict(re.findall(r">(\w+)=<bdi>(.*?)</bdi>", page))
            assert shown == {"tenant": tenant.replace("<b>", "&lt;b&gt;"), "correlationid": f"req-{number}"}
            assert "secret" not in page
        assert list(outcomes(browser.get(link(history, f"correlationid=req-{number}")).text)) == [str(each.id)]
        assert listed[str(each.id)] == {"tenant": tenant, "correlationid": f"req-{number}"}
        assert f"tenant={tenant}" in text
        assert f"tenant={tenant}" in orders.run("trace", str(each.id)).stdout
