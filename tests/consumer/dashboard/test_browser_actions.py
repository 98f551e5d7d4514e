"""Actions in a browser: double clicks, and the filter of the page that follows."""

import uuid
from contextlib import closing, contextmanager
from datetime import timedelta
from urllib.parse import urlsplit

import pytest

from consumer import Consumer
from consumer.ledger.pauses import list_pauses
from consumer.worker import Worker
from tests.consumer.dashboard.test_actions import rows as rows
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.consumer.dashboard.test_search import tenants as tenants
from tests.support.browser import open_page, serve
from tests.support.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser"), pytest.mark.usefixtures("lasting_caches")]

LAPTOP = {"width": 1280, "height": 800}


@contextmanager
def operator(browser, mailer, path):
    """Yield a page that shows `path`. Its further requests have 100 ms of latency."""
    with serve(*mailer.servers, mailer.prefix) as direct, Proxy(urlsplit(direct).port) as proxy:
        url = f"http://127.0.0.1:{proxy.port}"
        with open_page(browser, url, path, viewport=LAPTOP) as page:
            proxy.delay_requests_seconds = 0.1
            yield page


def double_click(page, label, target):
    """Click twice where a button is. Return the first message of the page that follows, and the number of POSTs.

    Args:
        target: The page that the second click reaches, "old" or "new". After 120 ms, the latency still keeps the old
            one open, where one listener guards all forms. On the new one, the layout decides what is clicked.
    """
    posts = []
    page.on("request", lambda request: request.method == "POST" and posts.append(request.url))
    page.get_by_role("button", name=label).hover()
    # A busy machine delays the second click, so the browser's animations must not run ahead of it.
    page.context.new_cdp_session(page).send("Animation.setPlaybackRate", {"playbackRate": 0.02})
    page.mouse.down()
    page.mouse.up()
    page.wait_for_timeout(120)
    if target == "new":
        page.get_by_role("status").first.wait_for()
        page.wait_for_load_state()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    page.wait_for_timeout(300)  # for a request that must not come
    return page.get_by_role("status").first.text_content(), len(posts)


@pytest.mark.parametrize("target", ["old", "new"])
def test_double_click_requeues_one_group(browser, mailer, rows, target):
    for error in ("AError", "BError", "CError"):
        rows.add_dead_letter(uuid.uuid4(), error_class=error, error=f"{error}: no", key=error)
    with operator(browser, mailer, "/dead/wallet/") as page:
        assert double_click(page, "Requeue: BError", target) == ("1 dead letter requeued.", 1)
    assert rows.numbers() == [1, 3]


def test_double_click_pauses_one_consumer(browser, mailer, rows):
    with closing(Worker(Consumer("reports", queues=["reports"]), mailer.settings)) as worker:
        worker.run_once()
        with operator(browser, mailer, "/consumers/") as page:
            assert double_click(page, "Pause reports", "new") == ("Paused consumer reports.", 1)
    assert list(list_pauses(rows.db, "public")) == ["reports"]


def test_double_click_runs_one_schedule(browser, mailer, rows):
    app = Consumer("reports", queues=["reports"])
    for type in "abc":
        app.periodic(every=timedelta(days=1), type=type)(lambda: None)
    with closing(Worker(app, mailer.settings)) as worker:
        eventually(lambda: worker.run_once() is not None and len(rows.all("TABLE consumer_schedules")) == 3)
        with operator(browser, mailer, "/consumers/reports/") as page:
            assert double_click(page, "Run now: b", "new") == ("Added a run of b.", 1)
    assert rows.all("SELECT type FROM message_failures") == [("b",)]


@pytest.mark.parametrize(
    ("path", "button", "message"),
    [
        ("/dead/wallet/discard?id=1", "Discard 1", "1 dead letter discarded."),
        ("/dead/wallet/requeue?id=1", "Requeue 1", "1 dead letter requeued."),
        ("/jobs/mail/cancel", "Cancel 1", "1 job cancelled."),
    ],
    ids=["discard", "requeue", "cancel"],
)
def test_double_click_on_a_confirmation_reports_what_it_did(browser, mailer, rows, path, button, message):
    mailer.enqueue("send_receipt")
    for _ in range(2):
        rows.add_dead_letter(uuid.uuid4())
    with operator(browser, mailer, path) as page:
        assert double_click(page, button, "old") == (message, 1)


def test_page_after_an_action_has_the_same_layout_and_takes_no_second_click(browser, mailer):
    with operator(browser, mailer, "/consumers/") as page:
        before = page.get_by_role("table").bounding_box()["y"]
        double_click(page, "Pause mailer", "new")
        assert page.get_by_role("table").bounding_box()["y"] == before
        targets = page.locator("main a, main button")
        assert set(targets.evaluate_all("all => all.map(each => getComputedStyle(each).pointerEvents)")) == {"none"}


def test_filter_outlasts_an_action_and_going_back(browser, tenants, mailer, rows):
    with operator(browser, mailer, "/dead/wallet/") as page:
        page.get_by_label("Context", exact=True).fill("Tenant = acme ")
        page.get_by_role("button", name="Search").click()
        page.get_by_text("2 of 6 dead letters").wait_for()
        page.get_by_role("link", name="Discard all").click()
        page.get_by_role("link", name="Go back").click()
        page.get_by_text("2 of 6 dead letters").wait_for()
        page.get_by_label("Dead letter 1").check()
        page.get_by_role("button", name="Requeue…").click()
        page.get_by_role("button", name="Requeue 1 dead letter").click()
        page.get_by_role("link", name="Discard all").click()
        page.get_by_role("button", name="Discard 1 dead letter").click()
        page.get_by_text("1 dead letter discarded.").wait_for()
    assert rows.numbers() == [3, 4, 5, 6]


def test_action_returns_to_the_same_position_with_a_message_that_can_be_dismissed(browser, mailer, rows):
    for _ in range(25):
        rows.add_dead_letter(uuid.uuid4())
    with operator(browser, mailer, "/dead/wallet/?type=credited&key=") as page:
        page.get_by_label("Dead letter 15").check()
        page.get_by_role("button", name="Discard…").click()
        page.get_by_role("button", name="Discard 1 dead letter").click()
        page.get_by_role("button", name="Dismiss").click()
        assert page.get_by_role("status").count() == 0
        assert page.evaluate("scrollY") > LAPTOP["height"]


def test_form_can_be_sent_again_after_an_aborted_request(browser, mailer):
    with operator(browser, mailer, "/consumers/") as page:
        page.route("**/pause", lambda route: route.abort("aborted"), times=1)
        page.get_by_role("button", name="Pause mailer").click(no_wait_after=True)
        page.wait_for_timeout(2100)
        page.get_by_role("button", name="Pause mailer").click()
        assert page.get_by_role("status").text_content() == "Paused consumer mailer."
