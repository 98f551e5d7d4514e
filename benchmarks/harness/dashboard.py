"""Run ``outbox dashboard``, and submit its forms as a browser does."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from html.parser import HTMLParser
from http.cookiejar import CookieJar
from typing import NamedTuple
from urllib.error import HTTPError
from urllib.parse import urlencode, urlsplit
from urllib.request import HTTPCookieProcessor, HTTPRedirectHandler, ProxyHandler, build_opener

from benchmarks.harness.environments import Unavailable

_TIMEOUT_SECONDS = 120.0
_LOGIN_URL = re.compile(r"(http://127\.0\.0\.1:\d+)/login\?token=(\S+)")


class Submission(NamedTuple):
    """The duration of a POST, and the page to which it redirects."""

    seconds: float
    location: str


class _Forms(HTMLParser):
    """Collects the hidden fields of a page's forms, by their action."""

    def __init__(self) -> None:
        super().__init__()
        self.by_action: dict[str, list[tuple[str, str]]] = {}
        self._fields: list[tuple[str, str]] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag == "form":
            self._fields = []
            self.by_action[attributes.get("action", "")] = self._fields
        elif tag == "input" and attributes.get("type") == "hidden":
            self._fields.append((attributes["name"], attributes["value"]))


class _NoRedirects(HTTPRedirectHandler):
    """Keeps the next page out of a POST's duration."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


class Dashboard:
    """A running dashboard, and one browser's session with it."""

    def __init__(self, pid: int, url: str, token: str) -> None:
        self.pid = pid
        self._url = url
        self._token = token
        self._opener = build_opener(ProxyHandler({}), HTTPCookieProcessor(CookieJar()), _NoRedirects())

    def get(self, page: str) -> str:
        """Return a page's HTML. Raises `HTTPError` for a redirect, such as that to the login page."""
        with self._opener.open(self._url + page, timeout=_TIMEOUT_SECONDS) as response:
            body: bytes = response.read()
        return body.decode()

    def is_logged_in(self) -> bool:
        try:
            self.get("/")
        except HTTPError as error:
            error.close()
            if urlsplit(error.headers.get("Location", "")).path != "/login":
                raise
            return False
        return True

    def log_in(self) -> Submission:
        return self.submit("/login", "/login", token=self._token)

    def submit(self, page: str, action: str, **typed: str) -> Submission:
        """Load a page, and post its form with this action. Only the POST is timed."""
        forms = _Forms()
        forms.feed(self.get(page))
        if action not in forms.by_action:
            raise Unavailable(f"{page} has no form for {action}")
        body = urlencode([*forms.by_action[action], *typed.items()]).encode()
        started = time.perf_counter()
        try:
            self._opener.open(self._url + action, body, timeout=_TIMEOUT_SECONDS).close()
        except HTTPError as response:
            seconds = time.perf_counter() - started
            response.close()
            if response.code != 303:
                raise
            return Submission(seconds, response.headers["Location"])
        raise Unavailable(f"{action} did not redirect")


@contextmanager
def running_dashboard(environment: Mapping[str, str]) -> Iterator[Dashboard]:
    """Start a dashboard on a free port, and yield it once it has served its login page."""
    command = [sys.executable, "-m", "outbox", "dashboard", "--host", "127.0.0.1", "--port", "0"]
    # Without these settings, it generates a token, and prints it with its real address.
    defaults = {name: value for name, value in environment.items() if not name.startswith("OUTBOX_DASHBOARD_")}
    with subprocess.Popen(command, env=defaults, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            found = _LOGIN_URL.search(process.stdout.readline())
            if not found:
                raise Unavailable("outbox dashboard printed no login URL")
            dashboard = Dashboard(process.pid, found[1], found[2])
            dashboard.get("/login")
            yield dashboard
        finally:
            process.terminate()
