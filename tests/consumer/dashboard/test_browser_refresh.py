"""A refresh leaves alone what the operator is using, and the page says when that keeps it out of date."""

import uuid
from collections.abc import Callable
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import pytest
from playwright.sync_api import expect

from consumer.ledger.pauses import Pauses
from tests.consumer.dashboard.test_actions import LATER, dead, schedule, waiting
from tests.consumer.dashboard.test_actions import rows as rows
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.support.browser import open_page, serve
from tests.support.forms import confirm
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser"), pytest.mark.usefixtures("lasting_caches")]

POLL_INTERVAL_MS = 2000
#: A refresh ends by setting the timer of the next one.
WATCH_TIMER = """() => {
  const original = window.setTimeout
  window.refreshed = new Promise(resolve => window.setTimeout = (...parameters) => {
    window.setTimeout = original
    resolve()
    return original(...parameters)
  })
}"""


@contextmanager
def operator(browser, mailer, path):
    """Yield a page that shows `path`, and whose clock is stopped."""
    with serve(*mailer.servers, mailer.prefix) as url, open_page(browser, url, path, stop_clock=True) as page:
        yield page


def refresh(page, times=1, after_ms=POLL_INTERVAL_MS):
    for _ in range(times):
        page.evaluate(WATCH_TIMER)
        page.clock.run_for(after_ms)
        page.evaluate("window.refreshed")


def add_schedule(rows, mailer, name):
    if not rows.all("TABLE consumer_schedules"):
        schedule(rows, mailer)
    rows.db.execute(
        "INSERT INTO consumer_schedules SELECT copy.* FROM consumer_schedules s,"
        " jsonb_populate_record(s, jsonb_build_object('type', %s::text)) AS copy WHERE s.type = 'nightly'",
        (name,),
    )


def add_blocked_key(rows, _mailer, name):
    blocker = uuid.uuid4()
    waiting(rows, event=blocker, key=name)
    rows.add_waiting(reason="key_blocked", key=name, next_attempt_at=LATER)
    rows.db.execute(
        "INSERT INTO consumer_key_backlog (consumer, topic, key, event_id) VALUES ('wallet', 'payments', %s, %s)",
        (name, blocker),
    )


def add_missing_version(rows, _mailer, name):
    rows.add_waiting(reason="gap", key=name, version=3, next_attempt_at=LATER)


def add_error(rows, _mailer, name):
    waiting(rows, error_class=name, key=name)


def add_pause(rows, _mailer, name):
    Pauses(name).begin(rows.db)


def add_job(_rows, mailer, name):
    mailer.enqueue(name, run_at=timedelta(days=ord(name[0])))


class Case(NamedTuple):
    """`add` adds an item to a list of `path`, in the order of the names. `control` is that of "middle"."""

    add: Callable
    path: str
    control: str
    outcome: str


WALLET, JOBS = "/consumers/wallet/", "/jobs/mail/?status=delayed"
CASES = {
    "run": Case(add_schedule, "/consumers/reports/", "[aria-label='Run now: middle']", "Added a run of middle."),
    "retry-key": Case(add_blocked_key, WALLET, "[aria-label='Retry now: key middle']", "1 waiting event due now."),
    "give-up-key": Case(add_blocked_key, WALLET, "[aria-label='Give up: key middle']", "Key middle"),
    "skip": Case(add_missing_version, WALLET, "[aria-label^='Skip'][aria-label*='middle']", "Key middle"),
    "resume": Case(add_pause, "/consumers/", "[aria-label='Resume middle']", "Resumed consumer middle."),
    "job": Case(add_job, JOBS, "tr[id^=job] a:text-is('middle')", "middle delayed"),
}


@pytest.mark.parametrize("name", CASES)
def test_control_stays_under_the_pointer_and_keeps_the_focus(browser, rows, mailer, name):
    case = CASES[name]
    add = partial(case.add, rows, mailer)
    add("middle")
    with operator(browser, mailer, case.path) as page:
        control = page.locator(case.control).element_handle()
        notice = page.locator("#withheld")

        control.hover()
        box = control.bounding_box()
        add("early")
        refresh(page, 3)
        assert control.bounding_box() == box
        expect(notice).to_contain_text("6 s old")
        expect(notice).to_be_visible()

        page.mouse.move(0, 0)
        control.focus()
        page.keyboard.press("Shift")  # as if the keyboard had moved the focus
        refresh(page)
        assert control.bounding_box() == box
        assert control.evaluate("control => control === document.activeElement")

        control.evaluate("control => control.blur()")
        refresh(page)
        expect(page.locator("main")).to_contain_text("early")
        expect(notice).to_be_hidden()
        assert control.bounding_box()["y"] > box["y"], "the same element has moved with its row"

        control.hover()
        page.mouse.down()
        add("before")
        refresh(page, 2)
        page.mouse.up()
        expect(page.locator("body")).to_contain_text(case.outcome, use_inner_text=True)


def test_change_that_moves_nothing_in_use_is_shown(browser, rows, mailer):
    add_error(rows, mailer, "middle")
    with operator(browser, mailer, WALLET) as page:
        button = page.get_by_role("button", name="Retry now: middle")
        button.hover()
        button.focus()
        for name in ("n", "o", "p"):
            add_error(rows, mailer, name)
            refresh(page)
            expect(page.get_by_role("button", name=f"Retry now: {name}")).to_be_visible()
            assert button.evaluate("button => button.matches(':hover:focus') && !button.getAnimations().length")
        page.keyboard.press("Enter")
        expect(page.get_by_role("status").first).to_have_text("1 waiting event due now.")
    assert rows.all("SELECT key FROM message_failures WHERE next_attempt_at < %s", LATER) == [("middle",)]


def test_column_changes_its_width_under_the_focus_but_not_under_the_pointer(browser, rows, mailer):
    add_blocked_key(rows, mailer, "middle")
    with operator(browser, mailer, WALLET) as page:
        link = page.get_by_role("link", name="credited").first
        link.hover()
        link.focus()
        box = link.bounding_box()
        add_blocked_key(rows, mailer, "z" * 30)
        refresh(page)
        assert link.bounding_box() == box
        page.mouse.move(0, 0)
        refresh(page)
        assert link.bounding_box()["x"] > box["x"]
        expect(link).to_be_focused()


def test_no_other_control_takes_the_place_of_one_whose_item_is_gone(browser, rows, mailer):
    for name in ("a", "b"):
        add_error(rows, mailer, name)
    with operator(browser, mailer, WALLET) as page:
        page.get_by_role("button", name="Retry now: a").hover()
        rows.db.execute("DELETE FROM message_failures WHERE key = 'a'")
        refresh(page)
        page.mouse.down()
        page.mouse.up()
        expect(page.get_by_role("status").first).to_contain_text("had already")
    assert rows.all("SELECT key FROM message_failures WHERE next_attempt_at = %s", LATER) == [("b",)]


def test_no_control_moves_while_the_pointer_is_on_its_way(browser, rows, mailer):
    add_error(rows, mailer, "middle")
    with operator(browser, mailer, WALLET) as page:
        add_error(rows, mailer, "early")
        page.clock.run_for(POLL_INTERVAL_MS - 100)
        page.mouse.move(5, 5)
        refresh(page, after_ms=100)
        expect(page.locator("main")).not_to_contain_text("early")
        refresh(page)
        expect(page.locator("main")).to_contain_text("early")


def test_change_that_moves_no_control_is_shown_while_the_pointer_moves(browser, rows, mailer):
    """The page's forms have hidden fields, which have no position."""
    add_blocked_key(rows, mailer, "middle")
    with operator(browser, mailer, WALLET) as page:
        rows.db.execute("UPDATE message_failures SET last_failed_at = '2020-02-02 12:00Z'")
        page.clock.run_for(POLL_INTERVAL_MS - 100)
        page.mouse.move(5, 5)
        refresh(page, after_ms=100)
        expect(page.locator("#errors")).to_contain_text("2020-02-02")


def test_rows_change_places_around_the_focus_and_the_selection(browser, rows, mailer):
    for name in "aaaabbbcc":  # the largest group is first
        add_error(rows, mailer, name)
    with operator(browser, mailer, WALLET) as page:
        headers = page.locator("#errors tbody th")
        link = page.get_by_role("link", name="Give up: b")
        link.focus()
        for name in "ccc":
            add_error(rows, mailer, name)
        rows.db.execute("DELETE FROM message_failures WHERE id IN (1, 2)")
        refresh(page)
        expect(headers).to_have_text(["c no", "b no", "a no"])
        expect(link).to_be_focused()

        link.blur()
        headers.last.select_text()
        selected = page.evaluate("String(getSelection())")
        for name in "aaaa":
            add_error(rows, mailer, name)
        refresh(page)
        expect(headers).to_have_text(["a no", "c no", "b no"])
        assert page.evaluate("String(getSelection())") == selected


def test_selected_text_outlasts_its_job(browser, rows, mailer):
    (job_id,) = mailer.enqueue("send_receipt", run_at=timedelta(days=999))
    with operator(browser, mailer, JOBS) as page:
        page.get_by_text(job_id).select_text()
        add_job(rows, mailer, "early")
        refresh(page)
        expect(page.locator("main")).to_contain_text("early")
        confirm(mailer.client(), f"/jobs/mail/{job_id}/cancel")
        refresh(page, 3)
        assert page.evaluate("String(getSelection())") == job_id
        expect(page.locator("#withheld")).to_be_visible()


def test_selected_jobs_are_the_ones_confirmed(browser, rows, mailer):
    (job_id,) = mailer.enqueue("send_receipt", run_at=timedelta(days=999))
    with operator(browser, mailer, JOBS) as page:
        page.get_by_role("checkbox").check()
        page.mouse.move(0, 0)
        add_job(rows, mailer, "early")
        refresh(page, 3)
        expect(page.locator("#withheld")).to_be_visible()
        page.get_by_role("button", name="Cancel selected").click()
        expect(page.get_by_label("Filter")).to_contain_text(job_id)


@pytest.mark.parametrize("lasting_caches", [None], ids=["expiring caches"])
def test_headline_is_never_withheld(browser, rows, mailer):
    mailer.enqueue("send_receipt")
    with operator(browser, mailer, "/") as page:
        headline = page.locator("h1")
        before = headline.text_content()
        link = page.get_by_role("link", name="mail", exact=True)
        link.hover()
        box = link.bounding_box()
        dead(rows, consumer="mailer", topic="queue/mail")
        eventually(lambda: refresh(page) or headline.text_content() != before)
        assert page.title().startswith(headline.text_content())
        assert link.bounding_box() == box


def test_reason_for_a_pause_survives_refreshes(browser, rows, mailer):
    with operator(browser, mailer, "/consumers/mailer/") as page:
        page.get_by_label("Reason for the pause").focus()
        for word in ("bad ", "deploy"):
            page.keyboard.type(word)
            waiting(rows, consumer="mailer", error_class=word)
            refresh(page)
        page.keyboard.press("Enter")
        expect(page.get_by_role("status").first).to_have_text("Paused consumer mailer.")
    assert rows.all("SELECT reason FROM consumer_pauses") == [("bad deploy",)]


def test_page_that_gets_shorter_does_not_scroll(browser, rows, mailer):
    for name in "abcdefghij":
        add_error(rows, mailer, name)
    with operator(browser, mailer, WALLET) as page:
        button = page.get_by_role("button", name="Retry now: h")
        page.evaluate("scrollTo(0, document.body.scrollHeight)")
        button.hover()
        box = button.bounding_box()
        rows.db.execute("DELETE FROM message_failures WHERE key > 'h'")
        refresh(page)
        expect(page.locator("#errors tbody tr")).to_have_count(8)
        assert button.bounding_box() == box


def test_selected_dead_letters_are_the_ones_confirmed(browser, rows, mailer):
    dead(rows)
    with operator(browser, mailer, "/dead/wallet/") as page:
        page.get_by_label("Dead letter 1").check()
        page.get_by_role("button", name="Discard…").hover()
        page.mouse.down()
        dead(rows, error_class="Other")
        refresh(page, 2)
        page.mouse.up()
        expect(page.locator("h1")).to_have_text("Discard 1 dead letter for wallet?")


def test_hidden_tab_refreshes_only_the_overview(browser, rows, mailer):
    """A headless browser never hides a tab, so the test overrides the property."""
    hide = "hidden => Object.defineProperty(document, 'hidden', {value: hidden, configurable: true})"
    with operator(browser, mailer, "/consumers/") as page:
        requests = []
        page.on("request", lambda request: request.resource_type == "fetch" and requests.append(request.url))
        page.evaluate(hide, True)
        add_pause(rows, mailer, "early")
        refresh(page, 2)
        assert requests == []
        page.evaluate(hide, False)
        refresh(page)
        expect(page.locator("main")).to_contain_text("early")

        page.get_by_role("link", name="Overview").click()
        page.wait_for_url(lambda url: "consumers" not in url)
        page.evaluate(hide, True)
        refresh(page)
        assert requests[1:] == [page.url]
