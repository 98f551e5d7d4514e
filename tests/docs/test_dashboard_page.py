"""Run the recipes of docs/operations/dashboard.md in real servers, each with its framework's own login."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

from consumer import Consumer, Reject
from consumer.ledger.pauses import list_pauses
from outbox import Event, record
from tests.support import forkserver
from tests.support.forms import form
from tests.support.paths import ROOT
from tests.support.probing import http_request, reserved_port
from tests.support.snippets import shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

#: Applications whose /login/NAME logs in. A user's name is the access that it should have, and `customer` has none.
FLASK = """
import flask
app = flask.Flask(__name__)
app.secret_key = SECRET_KEY

@app.get("/login/<user>")
def login(user):
    flask.session.update(user=user, ops_access=None if user == "customer" else user)
    return ""
"""
FASTAPI = """
from fastapi import FastAPI, Request
from starlette.middleware.sessions import SessionMiddleware
app = FastAPI()
app.add_middleware(SessionMiddleware, secret_key=SECRET_KEY)

@app.get("/login/{user}")
def login(user: str, request: Request):
    request.session.update(user=user, ops_access=None if user == "customer" else user)
"""
DJANGO = """
from django.conf import settings
settings.configure(
    SECRET_KEY=SECRET_KEY,
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "users.sqlite3"}},
    INSTALLED_APPS=[f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions")],
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
)
from django.core import asgi, wsgi
app, asgi_app = wsgi.get_wsgi_application(), asgi.get_asgi_application()

from concurrent.futures import ThreadPoolExecutor
from django.contrib import admin, auth
from django.core.management import call_command
from django.urls import path
ThreadPoolExecutor().submit(call_command, "migrate", verbosity=0).result()  # outside Uvicorn's event loop

def login(request, name):
    users = auth.get_user_model().objects
    auth.login(request, users.create(username=name, is_staff=name != "customer", is_superuser="write" in name))
    return HttpResponse()

urlpatterns = [path("admin/", admin.site.urls), path("login/<name>", login)]
"""
SECRET = "a-reset-link"
WAITRESS = "waitress --listen=127.0.0.1:{port} web:app"
UVICORN = "uvicorn --port={port} web:app"


@pytest.fixture
def database_template(partitioned_template: str) -> str:
    return partitioned_template


@contextmanager
def serving(command: str, directory: Path, environment: dict[str, str]) -> Iterator[str]:
    """Run a web server and yield its URL."""
    with reserved_port() as port:
        arguments = [sys.executable, "-m", *command.format(port=port).split()]
        with forkserver.Child(arguments, cwd=directory, env=os.environ | environment) as server:

            def responds() -> bool:
                assert server.poll() is None, "the server exited"
                with suppress(OSError):
                    return bool(http_request(port, "/"))
                return False

            try:
                eventually(responds, timeout_seconds=120)
                yield f"http://127.0.0.1:{port}"
            finally:
                server.kill()


@pytest.mark.parametrize(
    ("recipe", "application", "command"),
    [
        ("flask", FLASK, WAITRESS),
        ("fastapi", FASTAPI, UVICORN),
        ("django", DJANGO, WAITRESS),
        ("django", DJANGO, UVICORN.replace(":app", ":asgi_app")),
    ],
    ids=["flask", "fastapi", "django-wsgi", "django-asgi"],
)
def test_recipe_applies_the_applications_login(
    recipe: str,
    application: str,
    command: str,
    tmp_path: Path,
    database_url: str,
    redis_url: str,
    prefix: str,
    outbox_run: Callable[..., Any],
) -> None:
    wallet = Consumer("wallet", topics=["payments"])

    @wallet.on("payment.received")
    def reject(event: Any) -> None:
        raise Reject(f"cannot use {event.payload}")

    with psycopg.connect(database_url) as connection:
        record(connection, Event(topic="payments", type="payment.received", payload=SECRET))
    outbox_run(wallet)
    source = f"SECRET_KEY = {'secret' * 6!r}\n{application}\n{shown('docs/operations/dashboard.md', recipe)}"
    (tmp_path / "web.py").write_text(source)
    environment = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    environment["PYTHONPATH"] = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    with ExitStack() as stack:
        url = stack.enter_context(serving(command, tmp_path, environment))
        database = stack.enter_context(psycopg.connect(database_url, autocommit=True))
        browser = stack.enter_context(httpx.Client(base_url=url, trust_env=False, timeout=60))

        def is_denied() -> bool:
            response = browser.get("/ops/")
            return response.status_code == 403 or response.headers.get("Location", "").startswith("/admin/login/")

        assert is_denied()
        browser.get("/login/customer").raise_for_status()
        assert is_denied()

        browser.get("/login/write:payloads").raise_for_status()
        assert browser.get("/ops", follow_redirects=True).url.path == "/ops/"
        assert browser.get("/ops/static/style.css").headers["Content-Type"].startswith("text/css")
        assert browser.get("/ops/dead/\u0645/").status_code == 404
        assert SECRET in browser.get("/ops/dead/wallet/1?payload=1").text
        pause = form(browser.get("/ops/consumers/?x=1"), "Pause")
        assert pause.send(browser, csrf_token="").status_code == 400
        following = pause.send(browser)
        assert following.url == f"{url}/ops/consumers/?x=1"
        assert list_pauses(database, "public")["wallet"].by == "write:payloads"

        resume = form(following, "Resume")
        for user in ["read"] if recipe == "django" else ["read", "read:payloads", "write"]:
            browser.get(f"/login/{user}").raise_for_status()
            assert browser.get("/ops/consumers/").status_code == 200
            for path in ("/ops/dead/wallet/", "/ops/dead/wallet/1", "/ops/dead/wallet/1?payload=1"):
                assert (SECRET in browser.get(path).text) == user.endswith(":payloads"), (user, path)
            assert resume.send(browser).status_code == (200 if user == "write" else 403)
            assert bool(list_pauses(database, "public")) == (user != "write")
