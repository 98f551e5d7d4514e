"""A user who is denied payloads finds none, on any page or by any search."""

from __future__ import annotations

import base64
import html
import re
from urllib.parse import urlsplit

import psycopg
import pytest
from typer.testing import CliRunner
from werkzeug import Client

from consumer import Consumer, Reject, Retry
from consumer.dashboard import wsgi_app
from consumer.dashboard.app import create_app
from outbox import Event, record
from outbox.cli import app as outbox_app
from outbox.settings import DashboardSettings
from tests.consumer.dashboard.test_job_lists import form
from tests.consumer.dashboard.test_overview import sources
from tests.consumer.dashboard.test_topics import orders, reported
from tests.outbox.diagnostics.sites import kept_copy
from tests.support.dashboard import TOKEN, client, failure_counts, log_in

KEY = "a-secret-key-that-only-the-tests-use"
#: Each place that can hold a payload has its own marker, which starts with this.
SECRET = "classified"
MARKER = re.compile(rf"{SECRET}-\w+|{base64.b64encode(SECRET.encode()[:9]).decode()}")
PLACES = "applied dead waiting past error cause retry requeued raw name ready failed result returned declined"


@pytest.fixture
def settings(database_url, redis_url, prefix):
    return DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)


@pytest.fixture
def site(outbox_database_url, outbox_redis_url, outbox_key_prefix, outbox_run):
    """Settings for servers that hold a marker in each of `PLACES`."""
    retry = Retry(first_seconds=3600, longest_seconds=3600)
    wallet = Consumer("wallet", topics=["payments"], retry=retry)
    mailer = Consumer("mailer", queues=["mail"], retry=retry)

    @wallet.on("paid")
    def pay(event, session):
        if event.key == "dead":
            raise Reject(f"{SECRET}-error is invalid") from KeyError(f"{SECRET}-cause")
        if event.key == "waiting":
            raise ValueError(f"{SECRET}-retry")

    @mailer.task
    def send(text: str) -> str:
        if text.endswith("failed"):
            raise Reject(f"{SECRET}-declined")
        return f"{SECRET}-returned"

    with psycopg.connect(outbox_database_url, autocommit=True) as connection:
        with connection.transaction():
            for key in ("applied", "dead", "waiting", "past"):
                record(connection, Event(topic="payments", type="paid", key=key, payload=f"{SECRET}-{key}"))
            record(connection, send.job(f"{SECRET}-failed"), send.job(f"{SECRET}-result"))
        outbox_run(wallet, mailer)
        with connection.transaction():
            record(connection, send.job(f"{SECRET}-ready"))
        outbox_run(wallet)
        connection.execute(
            "INSERT INTO dead_letters (consumer, stream, stream_id, reason, error, fields) "
            "VALUES ('wallet', 'payments', '1-1', 'undecodable', %s, %s)",
            (
                f"{SECRET}-name is not UTF-8",
                [b"data", f"{SECRET}-raw".encode(), f"{SECRET}-name".encode(), b"\xff", b"outboxcontext", b"data"],
            ),
        )
        connection.execute(
            "INSERT INTO failure_history (consumer, event_id, topic, key, reason, attempts, error, failed_at, action) "
            "SELECT 'wallet', event_id, topic, key, 'rejected', 1, %s, now(), 'requeued' "
            "FROM outbox_events WHERE key = 'past'",
            (f"{SECRET}-requeued",),
        )
    return DashboardSettings(database_url=outbox_database_url, redis_url=outbox_redis_url, key_prefix=outbox_key_prefix)


def crawl(browser, paths, **options):
    """Return the text of every page that can be reached from `paths`, by path."""
    pages = {}
    queue = list(paths)
    while queue:
        path = queue.pop()
        if path in pages:
            continue
        with browser.get(path, **options) as response:
            assert response.status_code in (200, 403), path
            pages[path] = f"{response.status_code} {response.headers} {response.text}"
        queue += map(html.unescape, re.findall(r'(?:href|src|formaction|data-url)="(/.*?)["#]', pages[path]))
    return pages


def markers(pages):
    return {marker for page in pages.values() for marker in MARKER.findall(page)}


@pytest.mark.long
@pytest.mark.usefixtures("lasting_caches")
def test_no_page_reveals_a_payload(site):
    # One application, so that both users share its caches.
    browser = Client(wsgi_app(secret_key=KEY, authorize=lambda environ: environ["HTTP_ACCESS"], settings=site))
    start = ["/", "/event?id=send", "/event?key=applied", "/event?key=past", "/consumers/wallet/"]
    shown = crawl(browser, start, headers={"Access": "write:payloads"})
    assert markers(shown) >= {f"{SECRET}-{place}" for place in PLACES.split()}

    routes = create_app(site, TOKEN).url_map
    visited = {routes.bind("").match(urlsplit(path).path)[0] for path in shown}
    assert visited == {rule.endpoint for rule in routes.iter_rules() if "GET" in rule.methods} - {"login"}

    hidden = crawl(browser, shown, headers={"Access": "write"})
    assert markers(hidden) == set()
    refused = {path for path, page in hidden.items() if page.startswith("403")}
    assert refused == {path for path in shown if "payload=" in path}
    assert not any("payload=" in page for page in hidden.values()), "no link may lead to a refusal"
    assert "Reject at test_hidden_payloads.py:" in hidden["/dead/wallet/"]

    flagged = site.model_copy(update={"dashboard_hide_payloads": True})
    assert markers(crawl(log_in(create_app(flagged, TOKEN).test_client()), shown)) == set()


@pytest.mark.long
@pytest.mark.parametrize("path", ["/dead/wallet/", "/dead/wallet/requeue", "/dead/wallet/retry"])
def test_search_cannot_test_a_guess(settings, dead_letters, path):
    dead_letters.execute("UPDATE dead_letters SET error = 'Reject: card 4711 expired'")
    browser = log_in(client(settings.database_url.get_secret_value(), dashboard_hide_payloads=True))
    assert browser.get(path, query_string={"error": "Reject"}).status_code == 200
    token = form(browser.get("/dead/wallet/requeue"))
    for guess in ("Reject: card 4711", "Reject: card 47…", "Reject: card 4712"):
        page = browser.get(path, query_string={"error": guess})
        assert (page.status_code, "does not include error messages" in page.text) == (400, True)
        assert "3 of 3" not in page.text
        assert browser.post("/dead/wallet/discard", data=token | {"error": guess}).status_code == 400
    assert failure_counts(dead_letters) == {"dead": 3}


@pytest.mark.long
@pytest.mark.parametrize(
    ("access", "flag", "can_write"),
    [("read", False, False), ("write", False, True), ("write:payloads", True, True), ("read:payloads", True, False)],
)
def test_hiding_payloads_is_independent_of_write_access(settings, dead_letters, access, flag, can_write):
    settings = settings.model_copy(update={"dashboard_hide_payloads": flag})
    browser = Client(wsgi_app(secret_key=KEY, authorize=lambda _: access, settings=settings))
    assert browser.get("/dead/wallet/1?payload=1").status_code == 403
    assert (browser.get("/dead/wallet/requeue").status_code == 200) == can_write


@pytest.mark.long
def test_failed_action_does_not_quote_the_row(database_url, dead_letters):
    dead_letters.execute("ALTER TABLE message_failures ADD CONSTRAINT refuses CHECK (false)")
    browser = log_in(client(database_url, dashboard_hide_payloads=True))
    response = browser.post("/dead/wallet/requeue", data=form(browser.get("/dead/wallet/requeue")))
    assert (response.status_code, "refuses" in response.text, "Failing row" in response.text) == (503, True, False)


@pytest.mark.long
@pytest.mark.parametrize("path", ["/", "/consumers/store/"])
@pytest.mark.parametrize("hide", [False, True])
def test_error_of_a_kept_copy_is_hidden(path, hide):
    copy = kept_copy(found={"rejected": 1, "rejected_key": "k1"}, error=f"{SECRET}-row")
    status = orders(reported("store", copies=[copy], is_local=True))
    page = log_in(client(sources=sources(status), dashboard_hide_payloads=hide)).get(path).text
    assert "could not store" in page
    assert (SECRET in page) != hide


@pytest.mark.long
@pytest.mark.parametrize(("options", "status"), [([], 200), (["--hide-payloads"], 403)])
def test_command_hides_payloads_on_request(monkeypatch, database_url, redis_url, dead_letters, options, status):
    served = []
    monkeypatch.setattr("consumer.dashboard.server.serve", lambda settings, _: served.append(settings))
    environment = {"DATABASE_URL": database_url, "REDIS_URL": redis_url}
    assert CliRunner().invoke(outbox_app, ["dashboard", *options], env=environment).exit_code == 0
    browser = Client(wsgi_app(secret_key=KEY, authorize=lambda _: "write:payloads", settings=served[0]))
    assert browser.get("/dead/wallet/1?payload=1").status_code == status
