"""The dashboard of a team that has only its consumer tables and Redis."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import make_url
from werkzeug import Client

from consumer import Consumer, Reject
from consumer.cli import app as consumer_cli
from consumer.dashboard import wsgi_app
from outbox import Event, Job
from outbox.postgres import schema
from outbox.settings import DashboardSettings
from tests.support import cached_cli
from tests.support.probing import refusing_port
from tests.support.teams import Team
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

PAGES = ("/", "/topics", "/consumers/", "/consumers/store/", "/workers", "/jobs/", "/doctor")


def consumer(name: str) -> Consumer:
    app = Consumer(name, topics=["orders"])

    @app.on("placed")
    def reject(event: Any, session: Any) -> None:
        raise Reject("unknown currency")

    return app


@pytest.fixture
def store(migrated_databases: Callable[..., str], redis_url: str, prefix: str, monkeypatch: Any) -> Iterator[Team]:
    """A team with one dead letter, two unread events, and a job from each of two outboxes."""
    monkeypatch.setattr("outbox.diagnostics.monitoring.REDIS_TIMEOUT_SECONDS", 30)
    with ExitStack() as stack:
        shop, eu, store, search = (
            Team(migrated_databases(branch), redis_url, prefix, stack)
            for branch in ("outbox", "outbox", "consumer", "consumer")
        )
        mailer = Consumer("mailer", queues=["mail"])
        mailer.job("send")(lambda job, session: None)
        store.start(mailer)
        search.start(consumer("indexer"))
        worker = store.start(consumer("store"))
        shop.publish(Event(topic="orders", type="placed", payload={}), Job(queue="mail", type="send", payload={}))
        eu.publish(Job(queue="mail", type="send", payload={}), name="eu")
        eventually(lambda: worker.run_once() is not None and "dead-letters" in store.levels())
        shop.publish(*(Event(topic="orders", type="placed", payload={}) for _ in range(2)))
        yield store


@pytest.fixture
def monitor_url(store: Team) -> Iterator[str]:
    name = f"r{secrets.token_hex(4)}"
    store.sql(cached_cli.invoke(consumer_cli, ["roles", "--prefix", name]).stdout)
    store.sql(f"CREATE ROLE {name}_login LOGIN PASSWORD '{name}' IN ROLE {name}_monitor")
    yield make_url(store.url).set(username=f"{name}_login", password=name).render_as_string(hide_password=False)
    roles = ", ".join(f"{name}_{kind}" for kind in ("login", "consumer", "relay", "operator", "monitor"))
    store.sql(f"REASSIGN OWNED BY {roles} TO CURRENT_USER; DROP OWNED BY {roles}; DROP ROLE {roles}")


def mounted(team: Team, **servers: str) -> Client:
    settings = DashboardSettings(**team.servers | servers)
    return Client(wsgi_app(secret_key="k" * 32, authorize=lambda _: "read", settings=settings))


def text_of(browser: Client, path: str) -> str:
    """Return a page's words, once it has loaded its data."""

    def read() -> str:
        page = browser.get(path)
        assert page.status_code == 200, path
        text = " ".join(re.sub(r"<[^>]*>", " ", page.text).split())
        return "" if "Loading…" in text else text

    return eventually(read)


def test_pages_show_the_teams_own_consumers_to_the_monitoring_role(store: Team, monitor_url: str) -> None:
    browser = mounted(store, database_url=monitor_url)
    text_of(browser, "/doctor")  # the overview shows its findings once they exist
    pages = {path: text_of(browser, path) for path in (*PAGES, "/dead/", "/dead/store/", "/jobs/mail/")}

    for path, text in pages.items():
        assert not re.search("unavailable|Cannot|incomplete|migrate|outbox relay|indexer", text), (path, text)
    assert "Unpublished ? unknown" in pages["/"]
    assert "consumer store has 1 dead letter" in pages["/"]
    assert re.search(r"[23] unacknowledged", pages["/"])
    assert re.search(r"mail mailer \w+( up)? 2 ", pages["/jobs/"])
    assert "consumer doctor" in pages["/doctor"]


def test_overview_does_not_ask_the_monitoring_role_for_a_relays_privileges(store: Team, monitor_url: str) -> None:
    schema.upgrade(store.url, "outbox")
    store.sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {make_url(monitor_url).username}")
    browser = mounted(store, database_url=monitor_url)

    assert "this role lacks" in text_of(browser, "/doctor")
    overview = text_of(browser, "/")
    assert ("1 dead letter" in overview, "this role lacks" in overview) == (True, False)


def test_backlog_is_unknown_while_redis_is_unavailable(store: Team) -> None:
    browser = mounted(store, redis_url=f"redis://127.0.0.1:{refusing_port()}")
    pages = {path: text_of(browser, path) for path in PAGES}

    assert "Redis is unavailable" in pages["/"]
    assert "Redis is unavailable. ? 0 1" in pages["/consumers/"]
    assert not any("recorded yet" in text for text in pages.values())
