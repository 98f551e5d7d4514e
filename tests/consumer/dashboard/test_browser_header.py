"""The header in a browser."""

import pytest

from tests.support.browser import PHONE, open_page, serve_wsgi
from tests.support.dashboard import client

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser")]

#: A placeholder never scrolls, so the same text is measured as the value.
HIDDEN_PIXELS = "input => { input.value = input.placeholder; return input.scrollWidth - input.clientWidth }"


def test_placeholder_of_the_search_fits_beside_the_tags(browser):
    application = client(dashboard_read_only=True, dashboard_hide_payloads=True).application
    with serve_wsgi(application) as url, open_page(browser, url) as page:
        for width in (1280, 700, PHONE["width"]):
            page.set_viewport_size({"width": width, "height": 800})
            assert page.locator(".find input").evaluate(HIDDEN_PIXELS) == 0, width
            assert page.evaluate("document.documentElement.scrollWidth") <= width
