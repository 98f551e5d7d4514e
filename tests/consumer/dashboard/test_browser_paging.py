"""Paging in a browser through the lists that have actions, while their items change."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from datetime import timedelta

import psycopg
import pytest

from consumer.dashboard import consumers, dead_letters
from consumer.dashboard import jobs as job_pages
from tests.consumer.dashboard.test_job_lists import form
from tests.consumer.dashboard.test_job_lists import mailer as mailer
from tests.support.browser import open_page, serve

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("browser"), pytest.mark.usefixtures("lasting_caches")]


@contextmanager
def open_list(browser, mailer, path):
    with serve(*mailer.servers, mailer.prefix) as url, open_page(browser, url, path, stop_clock=True) as page:
        yield page


def refresh(page):
    """Run one refresh of a live page, and reload any other."""
    if page.locator("main[data-live]").count():
        page.mouse.move(0, 0)  # a refresh waits while it would move the control under the pointer
        page.evaluate("document.querySelector('h1').firstChild.data = 'outdated'")
        page.clock.run_for(2000)
        page.get_by_role("heading", name="outdated").wait_for(state="detached")
    else:
        page.reload()


def page_through(page, noun, shown, items, size, remove):
    """Remove items before, at and after the cursor, and check what each page shows. `items` fill three pages."""

    def next_page():
        with page.expect_navigation():
            page.get_by_role("link", name=f"Next page of {noun}").click()

    assert shown() == items[:size]
    remove(items[0])
    next_page()
    assert shown() == items[size : 2 * size]

    remove(items[size - 1])  # the item that this page continues from
    refresh(page)
    assert shown() == items[size : 2 * size]

    remove(items[size])
    refresh(page)
    assert shown() == items[size + 1 : 2 * size + 1]

    remove(items[2 * size])  # the last item shown
    next_page()
    refresh(page)
    assert shown() == items[2 * size + 1 :]
    assert not page.get_by_role("link", name=f"Next page of {noun}").count()


@pytest.mark.parametrize("status", ["delayed", "ready", "waiting", "failed"])
def test_jobs_of_one_task(browser, mailer, monkeypatch, status):
    monkeypatch.setattr(job_pages, "_PAGE_SIZE", 2)
    delay = timedelta(days=1) if status == "delayed" else None
    ids = mailer.enqueue(*["other", "charge"] * 6 if status == "failed" else ["charge", "other"] * 6, run_at=delay)
    if status in ("waiting", "failed"):
        mailer.run_until(lambda: {*map(mailer.status, ids)} <= {"waiting", "failed"})
    other_tab = mailer.client()

    def remove(job_id):
        if status == "failed":
            with psycopg.connect(mailer.servers[0]) as connection:
                connection.execute("DELETE FROM dead_letters WHERE event_id = %s", (job_id,))
        else:
            other_tab.post("/jobs/mail/cancel", data=form(other_tab.get(f"/jobs/mail/cancel?id={job_id}")))

    with open_list(browser, mailer, f"/jobs/mail/?status={status}&type=charge") as page:

        def shown():
            return page.get_by_role("checkbox").evaluate_all("all => all.map(box => box.ariaLabel.slice(4))")

        page_through(page, "jobs", shown, ids[1::2] if status == "failed" else ids[::2], 2, remove)


#: Rows that are named E01, E02 and so on, both by key and by error. Every group and key has one row.
_ROWS = """
    INSERT INTO {table} (consumer, stream, stream_id, topic, fields, reason, key, error_class, error, version{columns})
    SELECT 'mailer', 't', n || '-0', 't', '{{}}', %s, name, name, name, 2{values}
    FROM generate_series(1, %s) n, concat('E', to_char(n, 'FM00')) name ORDER BY n
"""


@pytest.mark.parametrize(
    ("path", "table", "reason", "noun", "cells", "size"),
    [
        ("/consumers/mailer/", "message_failures", "gap", "blocked keys", "[aria-labelledby=blocked] th .key", 2),
        ("/consumers/mailer/", "message_failures", "failed", "errors", "#errors .error-text", 10),
        ("/dead/mailer/?topic=t", "dead_letters", "failed", "errors", "#errors .error-text", 10),
        ("/dead/mailer/?topic=t", "dead_letters", "failed", "dead letters", "#list .error-text", 2),
    ],
    ids=["blocked keys", "errors of waiting events", "errors of dead letters", "dead letters"],
)
def test_failures(browser, mailer, monkeypatch, path, table, reason, noun, cells, size):
    monkeypatch.setattr(consumers, "_ROWS", 2)
    monkeypatch.setattr(dead_letters, "_PAGE_SIZE", 2)
    names = [f"E{n + 1:02}" for n in range(3 * size)]
    columns, values = (", give_up_at", ", now() + '1 day'") if reason == "gap" else ("", "")
    with psycopg.connect(mailer.servers[0], autocommit=True) as connection, ExitStack() as stack:
        connection.execute(_ROWS.format(table=table, columns=columns, values=values), (reason, len(names)))
        page = stack.enter_context(open_list(browser, mailer, path))

        def remove(name):
            connection.execute(f"DELETE FROM {table} WHERE key = %s", (name,))  # noqa: S608 - a constant name

        page_through(page, noun, page.locator(cells).all_inner_texts, names, size, remove)
