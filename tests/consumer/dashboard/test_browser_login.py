"""Logging in and out with several tabs, which share one cookie."""

import pytest
from playwright.sync_api import expect

from consumer.ledger.pauses import list_pauses
from tests.support.browser import open_page, serve
from tests.support.dashboard import TOKEN

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]


def press(page, name):
    """Press a button, and return the URL of the page that follows."""
    with page.expect_navigation():
        page.get_by_role("button", name=name).click()
    return page.url


def test_login_form_of_a_second_tab_reaches_the_overview(browser, database_url):
    with serve(database_url) as url, open_page(browser, url, log_in=False) as first:
        tabs = [first, first.context.new_page()]
        for tab in tabs:
            tab.goto(f"{url}/login")
            tab.get_by_label("Token").fill(TOKEN)
        assert [press(tab, "Log in") for tab in tabs] == [f"{url}/"] * 2


def test_first_tab_works_after_the_token_link_is_opened_again(browser, database_url, dead_letters):
    """The clock is stopped, because a refresh would renew the forms."""
    with serve(database_url) as url, open_page(browser, url, "/consumers/", stop_clock=True) as first:
        cookies = first.context.cookies()

        second = first.context.new_page()
        second.goto(f"{url}/login?token={TOKEN}")
        # A link on another site opens without the SameSite cookie.
        second.goto("about:blank")
        second.set_content(f'<a href="{url}/login?token={TOKEN}">open</a>')
        second.get_by_role("link").click()
        expect(second.get_by_role("button", name="Log out")).to_be_visible(timeout=120_000)

        press(first, "Pause wallet")
        assert list(list_pauses(dead_letters, "public")) == ["wallet"]
        assert press(first, "Log out") == f"{url}/login"
        assert press(second, "Log out") == f"{url}/login"
        first.context.add_cookies(cookies)
        assert first.goto(f"{url}/topics").url == f"{url}/login"
