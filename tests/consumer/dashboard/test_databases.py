"""Consumers in databases and schemas other than the outbox's."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from consumer import Consumer, Reject
from consumer.dashboard.cache import CachedQuery
from consumer.dashboard.database import with_connect_timeout
from consumer.ledger import Operations
from consumer.ledger.pauses import list_pauses
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Job, jobs, record
from outbox.errors import SettingsError
from outbox.postgres import schema as schemas
from outbox.settings import DashboardSettings
from outbox.settings.credentials import source_of
from tests.support.dashboard import client, csrf_field, log_in
from tests.support.forms import confirm, form
from tests.support.probing import refusing_port
from tests.support.waiting import eventually

SETTING = "OUTBOX_DASHBOARD_CONSUMER_DATABASES"
PASSWORD = "Pass-word-1234"


def with_schema(url: str) -> str:
    return f"{url}{'&' if '?' in url else '?'}schema=mail"


@pytest.fixture
def mailer_url(empty_database_url: str, redis_url: str, prefix: str) -> str:
    """A separate database, in whose schema `mail` the consumer `mailer` has one dead letter."""
    schemas.upgrade(empty_database_url, "consumer", schema="mail")
    mailer = Consumer("mailer", queues=["mail"])

    @mailer.job("send")
    def reject(job: Any, session: Any) -> None:
        raise Reject("unknown recipient")

    jobs.enqueue(redis_url, Job(queue="mail", type="send", payload=1), prefix=prefix)
    worker = Worker(
        mailer,
        ConsumerSettings(database_url=empty_database_url, redis_url=redis_url, key_prefix=prefix, schema_name="mail"),
    )
    try:
        eventually(worker.run_once)
    finally:
        worker.close()
    return empty_database_url


@pytest.mark.long
def test_actions_reach_the_consumers_database(database_url: str, mailer_url: str, redis_url: str, prefix: str) -> None:
    jobs.enqueue(redis_url, ready := Job(queue="mail", type="send", payload=2), prefix=prefix)
    further = f"{with_schema(mailer_url)} {database_url}"  # repeating the outbox's database is harmless
    browser = log_in(client(database_url, redis_url, key_prefix=prefix, dashboard_consumer_databases=further))
    page = browser.get("/dead/")
    assert ("/dead/mailer/" in page.text, "incomplete" in page.text) == (True, False)
    assert "unknown recipient" in browser.get("/dead/mailer/").text
    assert "unknown recipient" in browser.get("/jobs/mail/?status=failed").text
    confirm(browser, "/dead/mailer/requeue?id=1")
    form(browser.get("/consumers/"), "Pause mailer").send(browser)
    confirm(browser, f"/jobs/mail/{ready.id}/cancel")
    with psycopg.connect(mailer_url) as connection:
        operations = Operations("mailer", "mail")
        assert [row[0] for row in operations.totals(connection)] == ["waiting"]
        assert list(list_pauses(connection, "mail")) == ["mailer"]
        assert operations.actions.outcomes(connection, [ready.id], lock=False) == {ready.id: "cancelled"}


@pytest.mark.long
@pytest.mark.usefixtures("mailer_url")
def test_consumer_in_an_unknown_database_is_not_shown_as_empty(database_url: str, redis_url: str, prefix: str) -> None:
    jobs.enqueue(redis_url, ready := Job(queue="mail", type="send", payload=2), prefix=prefix)
    browser = log_in(client(database_url, redis_url, key_prefix=prefix, sources=None))
    for path in ("/dead/", "/dead/mailer/", "/jobs/mail/?status=failed"):
        page = browser.get(path).text
        assert (SETTING in page, "No dead letters" in page, "No dead jobs" in page) == (True, False, False), path
    response = browser.post(f"/jobs/mail/{ready.id}/cancel", data=csrf_field(browser.get("/")) | {"shown": 1})
    assert (response.status_code, SETTING in response.text) == (404, True)
    assert str(ready.id) in browser.get("/jobs/mail/?status=ready").text


@pytest.mark.long
@pytest.mark.usefixtures("dead_letters")
def test_unavailable_database_does_not_hide_the_others(database_url: str) -> None:
    down = f"postgresql://ops:{PASSWORD}@127.0.0.1:{refusing_port()}/billing"
    browser = log_in(client(database_url, dashboard_consumer_databases=down))
    index, wallet, unknown = (browser.get(path) for path in ("/dead/", "/dead/wallet/", "/dead/billing/"))
    assert [page.status_code for page in (index, wallet, unknown)] == [200, 200, 503]
    assert "/dead/wallet/" in index.text
    for page in (index, unknown):
        assert ("/billing (schema public)" in page.text, PASSWORD in page.text) == (True, False)
    assert "/billing (schema public)" in browser.get("/").text
    assert (browser.get("/outages?name=wallet").json, len(browser.get("/outages").json)) == ([], 1)


@pytest.mark.long
@pytest.mark.usefixtures("dead_letters")
def test_pages_do_not_wait_for_a_hung_database(database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CachedQuery.get, "__defaults__", (1.5,))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hung = f"postgresql://127.0.0.1:{silent.getsockname()[1]}/billing?connect_timeout=3600"
        browser = log_in(client(database_url, dashboard_consumer_databases=hung))
        eventually(lambda: "/dead/wallet/" in browser.get("/dead/").text)
        assert "no response" in browser.get("/dead/").text
        assert browser.get("/dead/wallet/1").status_code == 200


@pytest.mark.long
def test_consumer_in_two_databases_is_not_changed(mailer_url: str, database_url: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("INSERT INTO consumer_pauses (consumer) VALUES ('mailer')")
        browser = log_in(client(database_url, dashboard_consumer_databases=with_schema(mailer_url)))
        page = browser.get("/dead/")
        assert "mailer is in several databases" in page.text
        paused_at = list_pauses(connection, "public")["mailer"].paused_at.isoformat()
        fields = csrf_field(page) | {"name": "mailer", "paused_at": paused_at, "shown": 1}
        assert browser.post("/consumers/resume", data=fields).status_code == 409
        assert list(list_pauses(connection, "public")) == ["mailer"]


@pytest.mark.long
def test_listed_database_without_tables_is_reported(database_url: str, empty_databases: Callable[[], str]) -> None:
    page = log_in(client(database_url, dashboard_consumer_databases=empty_databases())).get("/dead/").text
    assert ("has no consumer tables" in page, "No dead letters" in page) == (True, False)
    assert "No dead letters" in log_in(client(database_url)).get("/dead/").text


def test_setting_is_a_secret_list(monkeypatch: pytest.MonkeyPatch) -> None:
    servers: dict[str, Any] = {"database_url": "postgresql://db/app", "redis_url": "redis://cache"}
    first = f"postgresql://ops:{PASSWORD}@a,b/one"
    monkeypatch.setenv(SETTING, f"{first}?schema=x&sslmode=require,\npostgres://c/two?schema=y postgresql://d/three")
    settings = DashboardSettings(**servers)
    assert [(url.get_secret_value(), schema) for url, schema in settings.dashboard_consumer_databases] == [
        (f"{first}?sslmode=require", "x"),
        ("postgresql://c/two", "y"),
        ("postgresql://d/three", None),
    ]
    assert PASSWORD not in repr(settings)
    for invalid in (f"mysql://ops:{PASSWORD}@a/one", f"{first}?schema=pg_x", "billing"):
        monkeypatch.setenv(SETTING, invalid)
        with pytest.raises(SettingsError, match=SETTING) as error:
            DashboardSettings(**servers)
        assert PASSWORD not in str(error.value)


def test_connect_timeout_keeps_the_password_callback() -> None:
    settings = DashboardSettings(
        database_url="postgresql://db/app", redis_url="redis://cache", database_password_callback=lambda: PASSWORD
    )
    source = source_of(with_connect_timeout(settings).database_url.get_secret_value())
    assert source is not None
    assert source.login("ops", None) == ("ops", PASSWORD)


@pytest.mark.long
def test_name_with_a_slash_has_pages(database_url: str, outbox_run: Callable[..., Any]) -> None:
    consumer = Consumer("billing/eu", topics=["payments"])

    @consumer.on("payment.received")
    def reject(event: Any, session: Any) -> None:
        raise Reject("unknown region")

    with psycopg.connect(database_url) as connection:
        record(connection, Event(topic="payments", type="payment.received", payload={}))
    outbox_run(consumer)
    browser = log_in(client(database_url))
    link = re.findall(r'href="(/dead/billing[^"]*)"', browser.get("/dead/").text)[0]
    assert "unknown region" in browser.get(link).text
