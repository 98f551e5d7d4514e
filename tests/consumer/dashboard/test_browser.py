"""The dashboard in a browser: layout, contrast, live refresh, keyboard use and use without JavaScript.

``make screenshots`` writes the documentation's screenshots to the directory named by DASHBOARD_SCREENSHOTS.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from playwright.sync_api import Browser

from tests.consumer.dashboard import example
from tests.support.browser import PHONE, open_page, serve
from tests.support.dashboard import TOKEN, failure_counts

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]  # one browser for all tests

PAGES = (
    "/",
    "/topics",
    "/consumers/",
    "/consumers/wallet/",
    "/consumers/wallet/?chart=hour",
    "/workers",
    "/dead/",
    "/dead/wallet/",
    "/dead/wallet/1",
    "/dead/wallet/discard",
    "/jobs/",
    "/doctor",
    f"/event?id={example.EVENT}",
    "/event?key=w1207",
)


@pytest.fixture(scope="module")
def example_url(new_database_url: Callable[[], str]) -> Iterator[str]:
    """The URL of a dashboard that shows the example data. Tests must not change its database."""
    url = new_database_url()
    with psycopg.connect(url) as connection:
        example.insert_dead_letters(connection)
        example.insert_activity(connection)
    with serve(url, sources=example.SOURCES, history=example.history()) as base_url:
        yield base_url


#: Returns the texts below the WCAG 2 AA contrast ratio for small text, and the luminance of the page background.
CONTRAST = """() => {
  const parts = color => color.match(/[\\d.]+/g).map(Number)
  const luminance = color => {
    const [r, g, b] = parts(color).map(part => part / 255)
      .map(part => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4)
    return 0.2126 * r + 0.7152 * g + 0.0722 * b
  }
  const behind = element => {
    const color = getComputedStyle(element).backgroundColor
    return (parts(color)[3] ?? 1) === 1 || !element.parentElement ? luminance(color) : behind(element.parentElement)
  }
  const found = []
  for (const element of document.body.querySelectorAll("*")) {
    const text = [...element.childNodes].filter(node => node.nodeType === Node.TEXT_NODE)
      .map(node => node.data.trim()).join("")
    if (!text || !element.checkVisibility() || element.matches(":disabled")) continue
    const pair = [luminance(getComputedStyle(element).color), behind(element)].sort((a, b) => b - a)
    const contrast = (pair[0] + 0.05) / (pair[1] + 0.05)
    if (contrast < 4.5) found.push(`${text}: ${contrast.toFixed(1)}`)
  }
  return [found, behind(document.body)]
}"""


@pytest.mark.extended
def test_pages_fit_a_phone_and_have_sufficient_contrast(browser: Browser, example_url: str) -> None:
    with open_page(browser, example_url, viewport=PHONE) as page:
        for path in PAGES:
            assert page.goto(example_url + path).status == 200, path
            assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], f"{path} scrolls sideways"
            assert page.evaluate("document.querySelectorAll('h1').length") == 1
            for scheme in ("dark", "light"):
                page.emulate_media(color_scheme=scheme)
                low_contrast, luminance = page.evaluate(CONTRAST)
                assert low_contrast == [], (path, scheme)
                assert luminance < 0.05 if scheme == "dark" else luminance > 0.8


def test_refresh_updates_counts_and_preserves_focus(
    browser: Browser, example_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_page(browser, example_url) as page:
        page.evaluate("window.notReloaded = true")
        page.get_by_text("Doctor reports").wait_for()  # arrives with a refresh, and moves the link
        page.get_by_role("link", name="invoices").focus()
        assert page.locator(".pipeline strong").nth(0).text_content() == "42"
        monkeypatch.setitem(example.UNSEALED, "payments", (1_038, 0.02))
        page.locator(".pipeline strong", has_text="1,042").wait_for()
        assert page.evaluate("window.notReloaded && document.activeElement.textContent") == "invoices"


def test_cross_site_link_opens_the_requested_page(browser: Browser, example_url: str) -> None:
    """The browser omits the SameSite=Strict cookie from the first request."""
    with open_page(browser, example_url) as page:
        page.goto("about:blank")
        page.set_content(f'<a href="{example_url}/topics">open</a>')
        page.get_by_role("link", name="open").click()
        page.get_by_role("heading", name="Topics").wait_for()


@pytest.mark.extended
def test_pages_work_without_javascript(browser: Browser, example_url: str) -> None:
    with open_page(browser, example_url, java_script_enabled=False) as page:
        assert page.locator(".pipeline strong").nth(1).text_content() == "20,166"
        page.get_by_role("link", name="Dead letters").first.click()
        page.get_by_role("link", name="wallet").click()
        page.get_by_label("Reason").select_option("rejected")
        page.get_by_role("button", name="Search").click()
        page.get_by_role("button", name="Discard…").click()
        assert page.locator("h1").text_content() == "Discard 4 dead letters for wallet?"


def test_dead_letter_is_requeued_by_keyboard(
    browser: Browser, database_url: str, dead_letters: psycopg.Connection[Any]
) -> None:
    with serve(database_url) as base_url, open_page(browser, base_url, log_in=False) as page:

        def tab_to(name: str) -> None:
            """Press Tab until the named element has visible focus."""
            focused = "(document.activeElement.textContent.trim() || document.activeElement.ariaLabel)"
            for _ in range(40):
                page.keyboard.press("Tab")
                if page.evaluate(focused) == name:
                    assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
                    return
            raise AssertionError(f"{name} cannot be reached")

        def tab_to_selector(element: str) -> None:
            """Press Tab until the selector has focus. Autofocus is not guaranteed."""
            for _ in range(40):
                if page.evaluate(f"document.activeElement.matches('{element}')"):
                    return
                page.keyboard.press("Tab")
            raise AssertionError(f"{element} cannot be reached")

        page.goto(f"{base_url}/dead/")
        page.locator("#token").focus()  # autofocus may not have run yet
        page.keyboard.type(TOKEN)
        page.keyboard.press("Enter")
        page.wait_for_url("**/dead/")
        page.keyboard.press("Tab")
        assert page.evaluate("document.activeElement.getBoundingClientRect().top") >= 0, "the skip link is visible"
        page.keyboard.press("Enter")
        tab_to("wallet")
        page.keyboard.press("Enter")
        page.wait_for_url("**/dead/wallet/")
        tab_to("Dead letter 2")
        page.keyboard.press("Space")
        tab_to("Requeue…")
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="Requeue 1 dead letter for wallet?").wait_for()
        tab_to_selector("main button")
        page.keyboard.press("Enter")
        page.get_by_text("1 dead letter requeued.").wait_for()
    assert failure_counts(dead_letters) == {"dead": 2, "waiting": 1}


if "DASHBOARD_SCREENSHOTS" in os.environ:  # takes screenshots and asserts nothing

    def test_screenshots(browser: Browser, example_url: str) -> None:
        folder = Path(os.environ["DASHBOARD_SCREENSHOTS"])
        for name, path, options in (
            ("overview", "/", {}),
            ("consumer", "/consumers/wallet/", {"viewport": {"width": 1120, "height": 1520}}),
            ("letters", "/dead/wallet/", {}),
            ("event", "/event?key=w1207", {"viewport": PHONE, "color_scheme": "dark"}),
        ):
            with open_page(browser, example_url, **options) as page:
                page.goto(example_url + path)
                page.screenshot(path=folder / f"dashboard-{name}.png", animations="disabled")
