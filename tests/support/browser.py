"""A browser, and a dashboard for it to open."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import waitress
from playwright.sync_api import Browser, Page, sync_playwright

from consumer.dashboard.app import create_app
from outbox.settings import DashboardSettings
from pytest_outbox import missing
from tests.support.dashboard import TOKEN
from tests.support.probing import refusing_port

PHONE, DESKTOP = {"width": 360, "height": 740}, {"width": 1120, "height": 760}
#: In order of preference. The headless shell renders pages as Chromium does, without the cost of its user interface.
_PROGRAMS = ("chromium-headless-shell", "chromium", "google-chrome")
#: Fewer processes and no emulated GPU save about a quarter of the CPU time. Layout, cookies and origins are unaffected.
_FLAGS = (
    "--disable-gpu",
    "--disable-site-isolation-trials",
    "--disable-software-rasterizer",
    "--in-process-gpu",
    "--renderer-process-limit=1",
)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as chromium:
        yield chromium


@contextmanager
def launch_browser() -> Iterator[Browser]:
    """During the block, Playwright's event loop counts as running in this thread, so `asyncio.run` fails."""
    installed = filter(None, map(shutil.which, _PROGRAMS))
    program = next(installed, None) or missing("no Chromium: apt-get install chromium-headless-shell")
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=program, args=_FLAGS)
        yield chromium
        chromium.close()


@contextmanager
def serve(database_url: str, redis_url: str = "", key_prefix: str = "", **options: Any) -> Iterator[str]:
    """Serve a dashboard and yield its URL."""
    redis_url = redis_url or f"redis://127.0.0.1:{refusing_port()}"
    settings = DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=key_prefix)
    with serve_wsgi(create_app(settings, TOKEN, **options)) as url:
        yield url


@contextmanager
def serve_wsgi(application: Any) -> Iterator[str]:
    """Serve a WSGI application and yield its URL."""
    server = waitress.create_server(application, host="127.0.0.1", port=0)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.effective_port}"
    finally:
        server.close()
        thread.join(10)


@contextmanager
def open_page(
    browser: Browser,
    base_url: str,
    path: str = "/",
    *,
    log_in: bool = True,
    stop_clock: bool = False,
    **options: Any,
) -> Iterator[Page]:
    """Open a page. On exit, assert that there was no console output and no request to another origin.

    Args:
        path: The page to show after the login. The overview is the costliest, because it starts the doctor's checks.
        log_in: If false, the page stays blank.
        stop_clock: Whether the timers of all tabs, and so their refreshes, wait for ``page.clock``.
    """
    context = browser.new_context(**({"viewport": DESKTOP} | options))
    context.set_default_timeout(120_000)  # milliseconds
    page = context.new_page()
    problems: list[str] = []
    page.on("console", lambda message: problems.append(message.text))
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("request", lambda request: request.url.startswith((base_url, "about:")) or problems.append(request.url))
    try:
        if stop_clock:
            page.clock.install(time=0)
            page.clock.pause_at(3600)
        login_url = f"{base_url}/login?token={TOKEN}"
        if log_in and path == "/":
            page.goto(login_url)
        elif log_in:
            assert page.request.get(login_url, max_redirects=0).status == 303
            page.goto(base_url + path)
        yield page
    finally:
        context.close()
    assert problems == []
