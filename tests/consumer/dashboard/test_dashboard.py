"""The rules of the dashboard: who gets in, what changes anything, what is shown of strangers' texts, and what an outage looks like."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
import urllib.request
import uuid
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
from flask.testing import FlaskClient
from psycopg.conninfo import make_conninfo
from werkzeug.test import TestResponse

from consumer.dashboard.app import Sources, create_app
from consumer.dashboard.guard import Attempts
from outbox.doctor import Finding
from outbox.errors import TransportUnavailable
from outbox.operations import FailureCounts, GroupStatus, Overview, Status, StreamStatus
from outbox.operations.rates import StatusSnapshot
from outbox.operations.trace import Newest, Trace
from outbox.settings import DashboardSettings
from outbox.store import OutboxRow
from tests.support.dashboard import HOSTILE, TOKEN, left
from tests.support.dashboard import letters as letters
from tests.support.paths import ROOT
from tests.support.probing import free_port

CHANGING = ("/dead/wallet/requeue", "/dead/wallet/discard")


def look(_before: StatusSnapshot | None) -> StatusSnapshot:
    group = GroupStatus(HOSTILE, 3, 75.0, 3, 0, None, 4, 75.0, 2.0, True, 1, 0, None)
    stream = StreamStatus("payments", 5, 5, 0, None, 12, 0, None, None, None, [group])
    status = Status(1, 1, 5, 0.2, None, {"payments": (7, 0.1)}, [stream], [])
    return StatusSnapshot(time.monotonic(), Overview(status, [], FailureCounts({}, {}, {}), {}, 0.0), None)


def _no_trace(id: uuid.UUID, payload: bool) -> Trace:
    return Trace(id, datetime.now(UTC), "public")


def _of_key(key: str) -> Newest:
    row = OutboxRow(uuid.UUID(int=7), 1, "1", "orders", HOSTILE, key, 1, 2, None, datetime.now(UTC))
    return Newest([row] if key == "9" else [])


def client(database_url: str = "postgresql://127.0.0.1:9/none", **options: Any) -> FlaskClient:
    """A browser, not logged in. Without an address no server is there, and the numbers are made up."""
    sources = options.pop("sources", Sources(look, list, lambda: [Finding("x", "ok", "well")], _no_trace, _of_key))
    settings = DashboardSettings(database_url=database_url, redis_url="redis://127.0.0.1:9", **options)
    return create_app(settings, TOKEN, sources=sources).test_client()


def forged(page: TestResponse) -> dict[str, str]:
    """The token against forgery that a form of the page has."""
    found = re.search(r'name="csrf_token" value="([^"]+)"', page.text)
    assert found, page.text
    return {"csrf_token": found[1]}


def log_in(browser: FlaskClient) -> FlaskClient:
    assert browser.get(f"/login?token={TOKEN}").status_code == 303
    return browser


# --- who gets in ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/", "/topics", "/dead/", "/dead/wallet/", "/jobs/", "/doctor", *CHANGING])
def test_who_is_not_logged_in_sees_nothing(path: str) -> None:
    browser = client()
    answer = browser.get(path)
    assert (answer.status_code, answer.location) == (303, "/login")
    assert browser.post(path, data=forged(browser.get("/login"))).status_code in (401, 405)


def test_the_token_lets_in_and_leads_to_the_page_that_was_wanted() -> None:
    browser = client()
    browser.get("/topics?x=1")
    form = forged(browser.get("/login"))
    wrong = browser.post("/login", data=form | {"token": TOKEN[:-1]})
    assert (wrong.status_code, "not the token" in wrong.text) == (403, True)
    right = browser.post("/login", data=form | {"token": TOKEN})
    assert (right.status_code, right.location) == (303, "/topics?x=1")
    cookie = right.headers["Set-Cookie"]
    assert "HttpOnly" in cookie
    assert "SameSite=Strict" in cookie
    assert browser.get("/topics").status_code == 200
    browser.post("/logout", data=forged(browser.get("/topics")))
    assert browser.get("/topics").status_code == 303


def test_an_answer_that_comes_after_the_logout_does_not_log_in_again() -> None:
    """Only the login, and the first page with a form after it, set the cookie."""
    browser = log_in(client())
    browser.get("/")
    for late in ("/", "/topics", "/static/icon.svg"):
        assert "Set-Cookie" not in browser.get(late).headers


def test_nobody_is_led_elsewhere_after_the_login() -> None:
    for path in ("//evil.example/x", "/%5Cevil.example"):
        browser = client()
        browser.get(path)
        assert browser.get(f"/login?token={TOKEN}").location == "/"


@pytest.mark.parametrize(
    ("path", "leads_to"), [("/dead/x%0Ay/", "/dead/x%0Ay/"), (f"/topics?search={'x%20' * 1000}", "/")]
)
def test_no_link_keeps_anybody_from_logging_in(path: str, leads_to: str) -> None:
    browser = client()
    browser.get(path)
    form = forged(browser.get("/login"))
    answer = browser.post("/login", data=form | {"token": TOKEN})
    assert (answer.status_code, answer.location) == (303, leads_to)


def test_a_cookie_that_was_made_elsewhere_is_worth_nothing() -> None:
    other = log_in(client())
    cookie = other.get_cookie("outbox_dashboard_8650")
    assert cookie is not None
    browser = client()
    browser.set_cookie("outbox_dashboard_8650", cookie.value)
    assert browser.get("/").status_code == 303


def test_who_guesses_must_wait_and_the_right_token_does_not_help() -> None:
    browser = client()
    answers = [browser.get("/login?token=guess").status_code for _ in range(11)]
    assert answers == [403] * 10 + [429]
    assert browser.get(f"/login?token={TOKEN}").status_code == 429
    elsewhere = browser.get(f"/login?token={TOKEN}", environ_base={"REMOTE_ADDR": "10.0.0.7"})
    assert elsewhere.status_code == 303


def test_wrong_tokens_are_forgotten_in_time_and_take_little_room() -> None:
    attempts = Attempts(most=1, seconds=0.05, addresses=2)
    for address in ("a", "b", "c"):
        attempts.failed(address)
    assert [attempts.wait_seconds(address) > 0 for address in ("a", "b", "c")] == [False, True, True]
    time.sleep(0.06)
    assert attempts.wait_seconds("c") == 0


@pytest.mark.parametrize(
    ("host", "is_ours"),
    [
        ("127.0.0.1:8650", True), ("localhost", True), ("[::1]:8650", True), ("192.168.1.7:8650", True), ("ops.example.com", True),
        ("evil.example", False), ("127.0.0.1.evil.example", False), ("localhost.evil.example:8650", False), ("", False),
    ],
)  # fmt: skip
def test_a_strangers_name_that_leads_here_gets_nothing(host: str, is_ours: bool) -> None:
    browser = client(dashboard_url="https://ops.example.com/outbox")
    assert browser.get("/login", headers={"Host": host}).status_code == (200 if is_ours else 421)


def test_browsers_are_told_to_load_nothing_from_elsewhere_and_to_keep_nothing() -> None:
    browser = log_in(client())
    for page in (browser.get("/"), browser.get("/login"), browser.get("/no-such-page")):
        assert page.headers["Content-Security-Policy"].startswith(
            "default-src 'none'; style-src 'self'; script-src 'self';"
        )
        assert page.headers["Cache-Control"] == "no-store"
        assert page.headers["X-Frame-Options"] == "DENY"
        assert re.findall(r'(?:src|href|action)="(?!/|#)[^"]*"', page.text) == []
        assert re.findall(r"<script(?! src=)|\son\w+=|\sstyle=", page.text) == []


# --- what is shown --------------------------------------------------------------------------------------------------------------


def test_strangers_texts_are_shown_and_are_no_markup() -> None:
    browser = log_in(client())
    for path in ("/", "/topics"):
        page = browser.get(path).text
        assert "&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;\\u202e\\x1b[31m" in page
        assert "<script>" not in page
        assert "\u202e" not in page


def test_a_server_that_is_away_is_said_at_once_and_is_no_error() -> None:
    over = threading.Event()

    def hangs(*_: object) -> Any:
        over.wait(60)
        raise TransportUnavailable("timed out", "TimeoutError")

    def refuses() -> Any:
        raise TransportUnavailable("connection refused", "ConnectionError")

    browser = log_in(client(sources=Sources(hangs, refuses, hangs, _no_trace, _of_key)))
    began = time.monotonic()
    pages = {path: browser.get(path) for path in ("/", "/", "/topics", "/jobs/")}
    assert time.monotonic() - began < 4, "only the first page waits for a moment"
    assert {page.status_code for page in pages.values()} == {200}
    assert "there has been no answer for" in pages["/topics"].text
    assert "connection refused" in pages["/jobs/"].text
    letters = browser.get("/dead/")
    assert (letters.status_code, "PostgreSQL does not answer" in letters.text) == (503, True)
    over.set()


def test_of_a_thousand_topics_those_are_shown_where_something_waits() -> None:
    def many(_before: StatusSnapshot | None) -> StatusSnapshot:
        found = look(None)
        topics = {f"topic-{n}": (1, float(n == 777)) for n in range(1000)}
        return replace(found, found=replace(found.found, status=replace(found.found.status, unsealed=topics)))

    browser = log_in(client(sources=Sources(many, list, list, _no_trace, _of_key)))
    overview = browser.get("/").text
    assert "topic-777" in overview
    assert "981 more" in overview
    assert len(browser.get("/topics").text) < 200_000
    assert browser.get("/topics?search=topic-99").text.count('class="topic"') == 11


def test_an_event_is_found_by_its_key() -> None:
    browser = log_in(client())
    page = browser.get("/event?id=9").text
    assert f'href="/event?id={uuid.UUID(int=7)}"' in page
    assert "<script>alert" not in page
    assert "the key of no event" in browser.get("/event?id=10").text


# --- dead letters -----------------------------------------------------------------------------------------------------------------


def test_letters_are_requeued_and_discarded_after_a_page_that_says_how_many(
    database_url: str, letters: psycopg.Connection[Any]
) -> None:
    browser = log_in(client(database_url))
    page = browser.get("/dead/wallet/").text
    assert page.count('type="checkbox"') == 3
    assert "<script>" not in page
    assert browser.get("/dead/wallet/?after=2").text.count('type="checkbox"') == 1
    asked = browser.get("/dead/wallet/requeue?id=1&id=2")
    assert "Requeue 2 dead letters of wallet?" in asked.text
    assert left(letters) == {"dead": 3}, "looking changes nothing"
    form: dict[str, Any] = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', asked.text)) | {
        "id": ["1", "2"]
    }
    assert browser.post("/dead/wallet/requeue", data=form | {"csrf_token": "forged"}).status_code == 400
    assert left(letters) == {"dead": 3}
    assert "2 requeued" in browser.post("/dead/wallet/requeue", data=form).text
    assert left(letters) == {"dead": 1, "waiting": 2}
    asked = browser.get("/dead/wallet/discard?reason=rejected")
    assert "Discard 1 dead letter of wallet?" in asked.text
    form = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', asked.text))
    assert "1 discarded" in browser.post("/dead/wallet/discard", data=form).text
    assert left(letters) == {"waiting": 2}


def test_a_form_that_says_nothing_changes_nothing(database_url: str, letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    answer = browser.post("/dead/wallet/discard", data=forged(browser.get("/dead/wallet/")))
    assert answer.status_code == 400
    assert left(letters) == {"dead": 3}


def test_payloads_are_shown_only_when_asked_for(database_url: str, letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    assert "secret" not in browser.get("/dead/wallet/1").text
    shown = browser.get("/dead/wallet/1?payload=1").text
    assert "secret" in shown
    assert "<script>" not in shown


def test_read_only_has_no_forms_and_refuses(database_url: str, letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url, dashboard_read_only=True))
    form = forged(browser.get("/")) | {"id": "1"}
    for path in ("/", "/dead/wallet/", "/dead/wallet/1"):
        assert re.findall(r"requeue|discard|method=.post. (?!action=./logout)", browser.get(path).text) == []
    for path in CHANGING:
        assert browser.get(path).status_code == 403
        assert browser.post(path, data=form).status_code == 403
    assert left(letters) == {"dead": 3}


def test_a_role_that_may_only_read_sees_all_and_is_told_what_it_may_not(
    database_url: str, letters: psycopg.Connection[Any]
) -> None:
    role = f"reader_{letters.info.dbname}"
    letters.execute(f'CREATE ROLE "{role}" LOGIN')
    try:
        letters.execute(f'GRANT SELECT ON ALL TABLES IN SCHEMA public TO "{role}"')
        browser = log_in(client(make_conninfo(database_url, user=role)))
        assert "Dead letter 1" in browser.get("/dead/wallet/1").text
        asked = browser.get("/dead/wallet/requeue?id=1")
        assert "Requeue 1 dead letter of wallet?" in asked.text
        answer = browser.post("/dead/wallet/requeue", data=forged(asked) | {"id": "1"})
        assert (answer.status_code, "may not do that" in answer.text) == (403, True)
        assert left(letters) == {"dead": 3}
    finally:
        letters.execute(f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


# --- the command ----------------------------------------------------------------------------------------------------------------


def test_the_command_prints_an_address_that_lets_in_and_ends_when_told(
    database_url: str, redis_url: str, prefix: str
) -> None:
    port = free_port()
    environment = {
        "DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix,
        "OUTBOX_DASHBOARD_URL": f"http://localhost:{port}/below",  # as of a proxy that has other pages, too
    }  # fmt: skip
    process = subprocess.Popen(
        [sys.executable, "-m", "outbox", "dashboard", "--port", str(port)],
        cwd=ROOT, env=os.environ | environment, text=True, stdout=subprocess.PIPE,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        address = process.stdout.readline().strip().removeprefix("The dashboard is at ")
        assert address.startswith(f"http://localhost:{port}/below/login?token=")
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        with opener.open(address) as answer:
            page = answer.read().decode()
            assert answer.url == f"http://localhost:{port}/below/"
        assert "no relay is connected" in page
        assert set(re.findall(r'href="/(\w+)', page)) == {"below"}
    finally:
        process.terminate()
    assert process.wait(30) == 0
