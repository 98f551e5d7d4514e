"""Dashboard login, host checks and security headers."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest

from consumer.dashboard.login import LoginRateLimiter
from tests.support import loop_clock
from tests.support.dashboard import (
    ACTION_PATHS,
    TOKEN,
    client,
    csrf_field,
    log_in,
)


def test_pages_require_login() -> None:
    browser = client()
    for path in ("/", "/topics", "/dead/", "/dead/wallet/", "/jobs/", "/workers", "/doctor", *ACTION_PATHS):
        response = browser.get(path)
        assert (response.status_code, response.location) == (303, "/login"), path
        assert browser.post(path).status_code in (401, 405), path


def test_login_redirects_to_the_requested_page() -> None:
    browser = client()
    browser.get("/topics?x=1")
    wrong = browser.post("/login", data={"token": TOKEN[:-1]})
    assert (wrong.status_code, 'role="alert"' in wrong.text) == (403, True)
    right = browser.post("/login", data={"token": TOKEN})
    assert (right.status_code, right.location) == (303, "/topics?x=1")
    cookie = right.headers["Set-Cookie"]
    assert "HttpOnly" in cookie
    assert "SameSite=Strict" in cookie
    assert browser.get("/topics").status_code == 200
    browser.post("/logout", data=csrf_field(browser.get("/topics")))
    assert browser.get("/topics").status_code == 303


@pytest.mark.long
def test_late_response_cannot_undo_a_logout() -> None:
    """Only the login and the first form after it set the cookie."""
    browser = log_in(client())
    browser.get("/")
    for late in ("/", "/topics", "/static/icon.svg"):
        assert "Set-Cookie" not in browser.get(late).headers


def test_login_never_redirects_to_another_site() -> None:
    for path in ("//evil.example/x", "/%5Cevil.example"):
        browser = client()
        browser.get(path)
        assert browser.get(f"/login?token={TOKEN}").location == "/"


@pytest.mark.parametrize(
    ("path", "location"), [("/dead/x%0Ay/", "/dead/x%0Ay/"), (f"/topics?search={'x%20' * 1000}", "/")]
)
def test_unusual_requested_url_does_not_break_login(path: str, location: str) -> None:
    browser = client()
    browser.get(path)
    response = browser.post("/login", data={"token": TOKEN})
    assert (response.status_code, response.location) == (303, location)


def test_cookie_from_another_instance_is_rejected() -> None:
    other = log_in(client())
    cookie = other.get_cookie("outbox_dashboard_8650")
    assert cookie is not None
    browser = client()
    browser.set_cookie("outbox_dashboard_8650", cookie.value)
    assert browser.get("/").status_code == 303


def test_rate_limit_blocks_even_the_correct_token() -> None:
    browser = client()
    statuses = [browser.get("/login?token=guess").status_code for _ in range(11)]
    assert statuses == [403] * 10 + [429]
    assert browser.get(f"/login?token={TOKEN}").status_code == 429
    elsewhere = browser.get(f"/login?token={TOKEN}", environ_base={"REMOTE_ADDR": "10.0.0.7"})
    assert elsewhere.status_code == 303


def test_rate_limiter_expires_failures_and_bounds_addresses() -> None:
    loop_clock.stop("consumer.dashboard.login")
    limiter = LoginRateLimiter(max_failures=1, window_seconds=60, max_addresses=2)
    for address in ("a", "b", "c"):
        limiter.record_failure(address)
    assert [limiter.wait_seconds(address) > 0 for address in ("a", "b", "c")] == [False, True, True]
    loop_clock.advance(61)
    assert limiter.wait_seconds("c") == 0


def test_unknown_host_names_are_rejected() -> None:
    browser = client(dashboard_url="https://ops.example.com/outbox")
    for host in ("127.0.0.1:8650", "localhost", "[::1]:8650", "192.168.1.7:8650", "ops.example.com"):
        assert browser.get("/login", headers={"Host": host}).status_code == 200, host
    for host in ("evil.example", "127.0.0.1.evil.example", "localhost.evil.example:8650", ""):
        assert browser.get("/login", headers={"Host": host}).status_code == 421, host


def test_headers_forbid_external_resources_and_caching() -> None:
    browser = log_in(client())
    for page in (browser.get("/"), browser.get("/login"), browser.get("/no-such-page")):
        assert page.headers["Content-Security-Policy"].startswith(
            "default-src 'none'; style-src 'self'; script-src 'self';"
        )
        assert page.headers["Cache-Control"] == "no-store"
        assert page.headers["X-Frame-Options"] == "DENY"
        assert re.findall(r'(?:src|href|action)="(?!/|#)[^"]*"', page.text) == []
        assert re.findall(r"<script(?! src=)|\son\w+=|\sstyle=", page.text) == []


def test_copy_of_the_cookie_ends_with_the_session():
    browser = log_in(client())
    other = log_in(browser.application.test_client())
    fields = csrf_field(browser.get("/")) | {"id": 1, "through": 1, "shown": 1}
    copy = browser.application.test_client()
    name = browser.application.config["SESSION_COOKIE_NAME"]
    copy.set_cookie(name, browser.get_cookie(name).value)
    assert copy.get("/topics").status_code == 200
    browser.post("/logout", data=fields)
    assert copy.post("/dead/wallet/discard", data=fields).status_code == 401
    assert copy.get("/dead/wallet/1?payload=1").location == "/login"
    assert other.get("/topics").status_code == 200


def test_session_expires_although_its_cookie_is_renewed(time_machine):
    time_machine.move_to(datetime(2030, 1, 1, tzinfo=UTC))
    browser = log_in(client())
    time_machine.shift(timedelta(hours=11))
    assert "Set-Cookie" in browser.get("/topics").headers, "the first form stores its secret in the session"
    time_machine.shift(timedelta(minutes=61))
    assert browser.get("/topics").location == "/login"


def test_refresh_of_another_tab_does_not_choose_the_page_after_the_login():
    browser = client()
    browser.get("/topics")
    browser.get("/outages", headers={"X-Refresh": "1"})
    assert browser.get(f"/login?token={TOKEN}").location == "/topics"


def test_second_click_on_log_in_keeps_the_session_of_the_first():
    browser = client()
    browser.get("/login")
    first, second = (browser.post("/login", data={"token": TOKEN}) for _ in range(2))
    assert (first.location, second.location) == ("/", "/")
    assert "Set-Cookie" not in second.headers
    assert browser.post("/login", data={"token": "guess"}).status_code == 403


def test_cookie_from_before_a_login_gains_no_access():
    browser = log_in(client())
    name = browser.application.config["SESSION_COOKIE_NAME"]
    fields = csrf_field(browser.get("/topics")) | {"name": "wallet", "shown": 1}
    planted = browser.get_cookie(name).value
    browser.post("/logout", data=fields)
    browser.set_cookie(name, planted)
    log_in(browser)
    assert browser.post("/consumers/pause", data=fields).status_code == 400
    browser.set_cookie(name, planted)
    assert browser.get("/topics").location == "/login"


def test_log_out_on_a_page_of_an_earlier_session_ends_the_current_one():
    browser = log_in(client())
    earlier = csrf_field(browser.get("/topics"))
    browser.post("/logout", data=earlier)
    log_in(browser)
    assert browser.post("/logout", data=earlier).location == "/login"
    assert browser.get("/topics").location == "/login"


@pytest.mark.parametrize("site", ["same-site", "cross-site"])
def test_form_of_another_site_cannot_log_in_or_out(site):
    browser = client()
    headers = {"Sec-Fetch-Site": site}
    assert browser.post("/login", data={"token": TOKEN}, headers=headers).status_code == 400
    assert "Set-Cookie" not in browser.post("/logout").headers, "a request without the cookie must not delete it"
    log_in(browser)
    assert browser.post("/logout", headers=headers).status_code == 400
    assert browser.get("/topics").status_code == 200
