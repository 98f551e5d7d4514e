"""`wsgi_app`: the dashboard behind another application's login."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from werkzeug import Client

from consumer.dashboard import wsgi_app
from consumer.dashboard.app import create_app
from consumer.ledger.pauses import list_pauses
from outbox.errors import SettingsError
from outbox.settings import DashboardSettings
from tests.support.dashboard import TOKEN, csrf_field
from tests.support.paths import ROOT
from tests.support.probing import refusing_port

KEY = "a-secret-key-that-only-the-tests-use"
BASE = "https://shop.example/admin/ops"
PAUSE, WALLET = "/consumers/pause", {"name": "wallet", "shown": 1}


@pytest.fixture
def settings(database_url: str, redis_url: str, prefix: str) -> DashboardSettings:
    return DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)


def mounted(settings: DashboardSettings, access: Any, key: str = KEY) -> Client:
    return Client(wsgi_app(secret_key=key, authorize=lambda _: access, settings=settings))


@pytest.mark.long
def test_every_route_needs_access_and_readers_cannot_post(settings: DashboardSettings) -> None:
    stranger, reader = mounted(settings, None), mounted(settings, "read")
    capped = mounted(settings.model_copy(update={"dashboard_read_only": True}), "write")
    rules = [
        rule for rule in create_app(settings, TOKEN).url_map.iter_rules() if rule.rule not in ("/login", "/logout")
    ]
    assert sum("POST" in (rule.methods or ()) for rule in rules) >= 3
    for rule in rules:
        path = re.sub(r"<any\((\w+).*?>", r"\1", rule.rule.replace("<uuid:id>", "0" * 8 + "-0000" * 4 + "0" * 8))
        path = re.sub("<.*?>", "1", path)
        for method in rule.methods or ():
            assert stranger.open(path, BASE, method=method).status_code == 403, (method, path)
        for browser in (reader, capped) if "POST" in (rule.methods or ()) else ():
            response = browser.post(path, BASE)
            assert (response.status_code, "read-only." in response.text) == (403, True), path


@pytest.mark.parametrize("access", [True, False, "", "admin", "WRITE", ["write"], "read:hide-payloads"])
def test_invalid_answer_is_denied(settings: DashboardSettings, access: Any, caplog: pytest.LogCaptureFixture) -> None:
    response = mounted(settings, access).get("/", BASE)
    assert (response.status_code, 'must return "read", "write", "read:payloads"' in response.text) == (403, True)
    assert "authorize must return" in caplog.text


@pytest.mark.long
@pytest.mark.usefixtures("dead_letters", "lasting_caches")
@pytest.mark.parametrize("access", ["read", "write"])
def test_links_stay_under_the_prefix(settings: DashboardSettings, access: str) -> None:
    browser, queue, seen, forms = mounted(settings, access), ["/admin/ops/"], set(), 0
    while queue:
        path = queue.pop().removeprefix("/admin/ops")
        with browser.get(path, BASE) as response:
            assert response.status_code == 200, path
            page = response.text if response.mimetype == "text/html" else ""
        assert not re.search("Log (in|out)", page)
        assert all(url.startswith(("/admin/ops/", "#")) for url in re.findall(r'(?:href|src|action)="(.*?)"', page))
        links = {url.replace("&amp;", "&") for url in re.findall(r'(?:href|src)="(/.*?)["#]', page)}
        queue += links - seen
        seen |= links
        forms += page.count('method="post"')
    assert {"/admin/ops/static/refresh.js", "/admin/ops/dead/wallet/1"} <= seen
    assert bool(forms) == (access == "write")
    assert browser.get("/dead?x=1", BASE).location == "/admin/ops/dead/?x=1"
    assert browser.get("/login", BASE).status_code == 404


@pytest.mark.long
def test_form_from_one_instance_posts_to_another(
    settings: DashboardSettings, dead_letters: psycopg.Connection[Any]
) -> None:
    page = (browser := mounted(settings, "write")).get("/dead/wallet/discard?id=1", BASE)
    cookie = page.headers["Set-Cookie"]
    assert cookie.startswith("outbox_dashboard_csrf=")
    assert {"Secure", "HttpOnly", "Path=/admin/ops", "SameSite=Lax"} <= set(cookie.split("; "))
    browser.application = mounted(settings, "write").application
    # Behind a proxy that rewrites Host, the page's address differs from the request's.
    headers = {"Referer": "https://public.example/admin/ops/", "Sec-Fetch-Site": "same-origin"}
    response = browser.post(PAUSE, BASE, data=csrf_field(page) | WALLET, headers=headers)
    assert (response.status_code, response.location.startswith("/admin/ops/")) == (303, True)
    assert list(list_pauses(dead_letters, "public")) == ["wallet"]


@pytest.mark.long
def test_forged_forms_are_rejected(settings: DashboardSettings, dead_letters: psycopg.Connection[Any]) -> None:
    browser, other = mounted(settings, "write"), mounted(settings, "write")
    form, others_form = (csrf_field(each.get("/dead/wallet/discard?id=1", BASE)) | WALLET for each in (browser, other))
    other.application = mounted(settings, "write", KEY[::-1]).application
    responses = [
        browser.post(PAUSE, BASE, data=WALLET),
        browser.post(PAUSE, BASE, data=others_form),
        browser.post(PAUSE, BASE, data=form, headers={"Sec-Fetch-Site": "same-site"}),
        other.post(PAUSE, BASE, data=others_form),
    ]
    assert [response.status_code for response in responses] == [400] * 4
    assert not list_pauses(dead_letters, "public")


@pytest.mark.parametrize(("key", "authorize"), [("dev", str), (b"", str), (None, str), (KEY, "write")])
def test_invalid_arguments_are_refused(key: Any, authorize: Callable[..., Any]) -> None:
    with pytest.raises(SettingsError, match="^authorize: " if key == KEY else "^secret_key: .*32"):
        wsgi_app(secret_key=key, authorize=authorize)


def run_python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=120)


@pytest.mark.long
def test_creation_is_safe_before_a_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", f"postgresql://127.0.0.1:{refusing_port()}/none")
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{refusing_port()}")
    result = run_python(f"""
import socket, threading, psycopg
from consumer.dashboard import wsgi_app
calls = []
psycopg.connect = socket.socket.connect = threading.Thread.start = lambda *args, **options: calls.append(args)
wsgi_app(secret_key={KEY!r}, authorize=print)
print(calls, threading.active_count())
""")
    assert result.stdout == "[] 1\n", result.stderr


@pytest.mark.long
@pytest.mark.parametrize("missing", ["flask", "flask_wtf", "waitress"])
def test_import_without_the_extra_names_it(missing: str) -> None:
    result = run_python(f"import sys; sys.modules[{missing!r}] = None; import consumer.dashboard")
    assert "SettingsError: the dashboard requires the `dashboard` extra" in result.stderr
