"""Tracing another team's event on a consumer's database, with or without an outbox of its own."""

import json
import re
import uuid
from contextlib import ExitStack

import pytest
import redis

from consumer import Consumer, Order, Reject
from consumer.cli import app as consumer_cli
from outbox import Event
from outbox.errors import AccessDenied
from outbox.transport import Router
from tests.consumer.dashboard.searching import outcomes
from tests.support import cached_cli
from tests.support.dashboard import client, log_in
from tests.support.restores import check
from tests.support.teams import Team

pytestmark = pytest.mark.long


@pytest.fixture
def team(migrated_databases, redis_url, prefix, monkeypatch):
    monkeypatch.setattr("outbox.diagnostics.trace._REDIS_SECONDS", 30)
    with ExitStack() as stack:
        yield lambda *branches: Team(migrated_databases(*branches), redis_url, prefix, stack)


def prices(*topics):
    consumer = Consumer("store", topics=topics or ["products"])

    @consumer.on("saved", order=Order.LATEST)
    def save(event, session):
        if event.payload["cents"] < 0:
            raise Reject("negative price")

    return consumer


def saved(version, cents, topic="products"):
    return Event(topic=topic, type="saved", key="tea", version=version, payload={"cents": cents})


def consume(store, consumer):
    worker = store.start(consumer)
    while worker.run_once():
        pass
    return worker


@pytest.fixture
def incident(team, request):
    """The store has applied one price and rejected the next. Its own outbox has only newer events."""
    applied, dead = saved(1, 300), saved(2, -1)
    team("outbox").publish(applied, dead)
    store = team("consumer") if request.param == "no outbox" else team("outbox", "consumer")
    worker = consume(store, prices())
    if request.param in ("outbox", "named outbox"):
        name = "store" if "named" in request.param else None
        store.publish(Event(topic="invoices", type="issued", key="tea", payload={}), name=name)
    return store, worker, applied, dead


@pytest.mark.parametrize("incident", ["no outbox", "named outbox"], indirect=True)
def test_command_shows_outcomes_and_never_calls_the_event_expired(incident):
    store, _, applied, dead = incident
    results = [store.run("trace", str(event.id)) for event in (applied, dead)]
    assert [result.exit_code for result in results] == [0, 0]
    assert "applied by store" in results[0].stdout
    assert "saved of topic products, key tea, version 2" in results[1].stdout
    assert "dead-lettered by store as number 1 (rejected by the handler), 1 attempt: Reject: neg" in results[1].stdout
    for result in results:
        assert "outbox    recorded in " in result.stdout
        assert not any(words in result.stdout for words in ("no longer", "expired", "retain"))
    assert json.loads(store.run("trace", str(applied.id), "--json").stdout)["is_foreign"] is True

    unknown = store.run("trace", str(uuid.UUID(int=applied.id.int - 1)))
    assert (unknown.exit_code, "no longer" in unknown.stdout) == (3, False)

    assert store.run("trace", "--key", "tea", "--topic", "products").exit_code == 0
    by_key = store.run("trace", "--key", "tea").stdout
    assert f"store has applied version 1 of products saved, from event {applied.id}" in by_key
    assert "dead-lettered by store as number 1" in by_key
    assert "store" not in store.run("trace", "--key", "tea", "--topic", "other").stdout.replace("outbox store", "")


@pytest.mark.parametrize("incident", ["no outbox", "outbox"], indirect=True)
def test_history_explains_a_stale_copy(incident):
    store, worker, applied, dead = incident
    worker.close()
    servers = store.servers
    browser = log_in(client(store.url, servers["redis_url"], key_prefix=servers["key_prefix"], sources=None))
    page = browser.get("/event?key=tea").text
    assert outcomes(page)[str(dead.id)][-1][1].startswith("dead-lettered by store as number 1")
    assert (str(applied.id) in page, "version 2" in page, "store is absent" in page) == (True, True, True)
    assert "History of this key" in browser.get(f"/event?id={dead.id}").text
    assert "applied by store" in browser.get(f"/event?id={applied.id}").text


@pytest.mark.parametrize("incident", ["unused outbox"], indirect=True)
def test_overview_lists_the_consumer_once_after_a_flush(incident):
    store, worker, *_ = incident
    worker.close()
    servers = store.servers
    with redis.Redis.from_url(servers["redis_url"]) as server:
        server.delete(*server.keys(f"{servers['key_prefix']}*"))
    browser = log_in(client(store.url, servers["redis_url"], key_prefix=servers["key_prefix"], sources=None))
    cells = re.findall(r'data-label="Consumers">(.*?)</td>', browser.get("/").text, re.DOTALL)
    [cell] = [each for each in cells if "store" in each]
    assert (cell.count('<span class="group'), "1 dead" in cell) == (1, True)


def test_key_shows_a_foreign_version_without_any_failure(team):
    team("outbox").publish(saved(1, 300))
    store = team("outbox", "consumer")
    consume(store, prices())
    assert "store has applied version 1 of products" in store.run("trace", "--key", "tea").stdout


@pytest.mark.long
def test_key_shows_a_version_once_if_the_types_share_it(team):
    event = saved(1, 300)
    team("outbox").publish(event)
    store = team("outbox", "consumer")
    consumer = Consumer("store", topics=["products"])
    consumer.on("saved", order=Order.LATEST, across_types=True)(lambda event, session: None)
    consume(store, consumer)
    lines = store.run("trace", "--key", "tea").stdout.splitlines()
    assert lines == [f"store has applied version 1 of products saved, from event {event.id}"]


@pytest.mark.parametrize("incident", ["outbox"], indirect=True)
def test_command_shows_a_discarded_event_of_the_key(incident):
    store, *_ = incident
    discard = ["dead", "discard", "store", "--id", "1", "--yes"]
    assert cached_cli.invoke(consumer_cli, discard, env=store.environment).exit_code == 0
    assert "discarded for store" in store.run("trace", "--key", "tea", "--topic", "products").stdout


@pytest.mark.parametrize("may_read_products", [True, False])
def test_producer_sees_only_the_failures_in_its_own_topics(team, monkeypatch, may_read_products):
    shop, billing = team("outbox"), team("outbox")
    shop.publish(saved(1, -1))
    billing.publish(saved(1, 300, "invoices"))
    worker = consume(team("consumer"), prices("products", "invoices"))
    check(worker)
    assert "dead-letters" in shop.levels()
    assert "The `consumer` commands need its own database" in shop.run("status").stdout
    if not may_read_products:
        denied = AccessDenied("products", "NOPERM no permissions")
        monkeypatch.setattr(Router, "owners", lambda _, streams: dict.fromkeys(streams, denied))
    [store] = billing.status().consumers
    assert store.failures == []


def test_events_cannot_be_listed_without_an_outbox(team):
    result = team("consumer").run("trace", "--topic", "products")
    assert (result.exit_code, "this database has no outbox" in result.stderr) == (3, True)


def test_only_an_event_of_its_own_topic_is_no_longer_in_the_outbox(team):
    own, foreign = saved(1, 300), saved(1, 300, "imports")
    site = team("outbox", "consumer")
    site.publish(own, saved(2, 310))
    consume(site, prices()).close()
    site.sql("DELETE FROM outbox WHERE version = 1")
    assert "no longer in schema 'public'" in site.run("trace", str(own.id)).stdout

    team("outbox").publish(foreign)
    consume(site, prices("products", "imports"))
    for event in own, foreign:  # a ledger row has no topic
        assert "either another outbox recorded it, or it predates" in site.run("trace", str(event.id)).stdout
