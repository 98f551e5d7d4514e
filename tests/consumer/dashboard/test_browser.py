"""The dashboard in a real browser: by keyboard alone, on a phone, with and without JavaScript.

``make pictures`` has this make the documentation's pictures, in the folder that DASHBOARD_PICTURES names.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
import waitress
from playwright.sync_api import Browser, Page, sync_playwright

from consumer.dashboard.app import create_app
from outbox.settings import DashboardSettings
from pytest_outbox import missing
from tests.support import dashboard_example as example
from tests.support.dashboard import TOKEN, left
from tests.support.dashboard import letters as letters

PAGES = (
    "/",
    "/topics",
    "/dead/",
    "/dead/wallet/",
    "/dead/wallet/1",
    "/dead/wallet/discard",
    "/jobs/",
    "/doctor",
    f"/event?id={example.EVENT}",
)
PHONE, DESK = {"width": 360, "height": 740}, {"width": 1120, "height": 760}


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    program = (
        shutil.which("chromium") or shutil.which("google-chrome") or missing("no Chromium: apt-get install chromium")
    )
    with sync_playwright() as playwright:
        found = playwright.chromium.launch(executable_path=program)
        yield found
        found.close()


@contextmanager
def served(database_url: str, **options: Any) -> Iterator[str]:
    """The address of a dashboard."""
    settings = DashboardSettings(database_url=database_url, redis_url="redis://127.0.0.1:9")
    server = waitress.create_server(create_app(settings, TOKEN, **options), host="127.0.0.1", port=0)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.effective_port}"
    finally:
        server.close()
        thread.join(10)


@pytest.fixture
def shop(new_database_url: Callable[[], str]) -> Iterator[str]:
    """The dashboard of the example's shop."""
    url = new_database_url()
    with psycopg.connect(url) as connection:
        example.put_aside(connection)
    with served(url, sources=example.SOURCES, history=example.history()) as address:
        yield address


@contextmanager
def opened(browser: Browser, address: str, log_in: bool = True, **options: Any) -> Iterator[Page]:
    """A page, logged in or not. At its end: nothing was said on the console, and nothing was asked for elsewhere."""
    context = browser.new_context(**({"viewport": DESK} | options))
    page = context.new_page()
    complaints: list[str] = []
    page.on("console", lambda message: complaints.append(message.text))
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.on("request", lambda request: request.url.startswith((address, "about:")) or complaints.append(request.url))
    if log_in:
        page.goto(f"{address}/login?token={TOKEN}")
    yield page
    context.close()
    assert complaints == []


def test_every_page_fits_a_phone(browser: Browser, shop: str) -> None:
    with opened(browser, shop, viewport=PHONE) as page:
        for path in PAGES:
            page.goto(shop + path)
            assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"], f"{path} scrolls sideways"
            assert page.locator("h1").count() == 1


#: Texts of less contrast with what is behind them than WCAG 2 wants of small ones (AA), with it; and how bright the page is.
CONTRAST = """() => {
  const parts = colour => colour.match(/[\\d.]+/g).map(Number)
  const luminance = colour => {
    const [r, g, b] = parts(colour).map(part => part / 255).map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
    return 0.2126 * r + 0.7152 * g + 0.0722 * b
  }
  const behind = element => {
    const colour = getComputedStyle(element).backgroundColor
    return (parts(colour)[3] ?? 1) === 1 || !element.parentElement ? luminance(colour) : behind(element.parentElement)
  }
  const found = []
  for (const element of document.body.querySelectorAll("*")) {
    const text = [...element.childNodes].filter(node => node.nodeType === Node.TEXT_NODE).map(node => node.data.trim()).join("")
    if (!text || !element.checkVisibility() || element.matches(":disabled")) continue
    const pair = [luminance(getComputedStyle(element).color), behind(element)].sort((a, b) => b - a)
    const contrast = (pair[0] + 0.05) / (pair[1] + 0.05)
    if (contrast < 4.5) found.push(`${text}: ${contrast.toFixed(1)}`)
  }
  return [found, behind(document.body)]
}"""


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_every_page_can_be_read_by_day_and_by_night(browser: Browser, shop: str, scheme: str) -> None:
    with opened(browser, shop, color_scheme=scheme) as page:
        for path in PAGES:
            page.goto(shop + path)
            faint, brightness = page.evaluate(CONTRAST)
            assert faint == [], path
            assert brightness < 0.05 if scheme == "dark" else brightness > 0.8


def test_numbers_refresh_and_what_has_the_focus_keeps_it(
    browser: Browser, shop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(browser, shop) as page:
        page.evaluate("window.sameOne = true")
        page.get_by_role("link", name="invoices").focus()
        assert page.locator(".flow strong").nth(0).text_content() == "42"
        monkeypatch.setitem(example.UNSEALED, "payments", (1_038, 0.02))
        page.locator(".flow strong", has_text="1,042").wait_for(timeout=10_000)
        assert page.evaluate("window.sameOne && document.activeElement.textContent") == "invoices"


def test_a_link_from_elsewhere_leads_to_its_page(browser: Browser, shop: str) -> None:
    """The cookie does not come with the click (SameSite=Strict)."""
    with opened(browser, shop) as page:
        page.goto("about:blank")
        page.set_content(f'<a href="{shop}/topics">look</a>')
        page.get_by_role("link", name="look").click()
        page.get_by_role("heading", name="Topics").wait_for()


def test_without_javascript_everything_is_there(browser: Browser, shop: str) -> None:
    with opened(browser, shop, java_script_enabled=False) as page:
        assert page.locator(".flow strong").nth(0).text_content() == "42"
        page.get_by_role("link", name="Dead letters").first.click()
        page.get_by_role("link", name="wallet").click()
        page.get_by_label("Reason").select_option("rejected")
        page.get_by_role("button", name="Search").click()
        page.get_by_role("button", name="Discard…").click()
        assert page.locator("h1").text_content() == "Discard 4 dead letters of wallet?"


def test_a_letter_is_requeued_by_keyboard_alone(
    browser: Browser, database_url: str, letters: psycopg.Connection[Any]
) -> None:
    with served(database_url) as address, opened(browser, address, log_in=False) as page:

        def go_to(name: str) -> None:
            """Press Tab until that has the focus, and shows it."""
            focused = "(document.activeElement.textContent.trim() || document.activeElement.ariaLabel)"
            for _ in range(40):
                page.keyboard.press("Tab")
                if page.evaluate(focused) == name:
                    assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
                    return
            raise AssertionError(f"{name} cannot be reached")

        def reach(element: str) -> None:
            """As `go_to`, unless the browser has put the focus there, which it does not promise."""
            for _ in range(40):
                if page.evaluate(f"document.activeElement.matches('{element}')"):
                    return
                page.keyboard.press("Tab")
            raise AssertionError(f"{element} cannot be reached")

        page.goto(f"{address}/dead/")
        page.locator("#token").focus()  # it has it, but for a moment at the beginning
        page.keyboard.type(TOKEN)
        page.keyboard.press("Enter")
        page.wait_for_url("**/dead/")
        page.keyboard.press("Tab")
        assert page.evaluate("document.activeElement.getBoundingClientRect().top") >= 0, "the link to the content shows"
        page.keyboard.press("Enter")
        go_to("wallet")
        page.keyboard.press("Enter")
        page.wait_for_url("**/dead/wallet/")
        go_to("Letter 2")
        page.keyboard.press("Space")
        go_to("Requeue…")
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="Requeue 1 dead letter of wallet?").wait_for()
        reach("main button")
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="1 requeued").wait_for()
    assert left(letters) == {"dead": 2, "waiting": 1}


if "DASHBOARD_PICTURES" in os.environ:  # it tests nothing

    def test_pictures(browser: Browser, shop: str) -> None:
        folder = Path(os.environ["DASHBOARD_PICTURES"])
        for name, path, options in (
            ("overview", "/", {}),
            ("letters", "/dead/wallet/", {}),
            ("event", f"/event?id={example.EVENT}", {"viewport": PHONE, "color_scheme": "dark"}),
        ):
            with opened(browser, shop, **options) as page:
                page.goto(shop + path)
                page.screenshot(path=folder / f"dashboard-{name}.png", animations="disabled")
