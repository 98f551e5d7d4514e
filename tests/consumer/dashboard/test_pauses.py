"""Pausing and resuming consumers on the dashboard."""

from __future__ import annotations

from typing import Any

import psycopg

from consumer.ledger.pauses import list_pauses
from tests.support.dashboard import client, csrf_field, log_in


def test_pause_and_resume(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    form = csrf_field(browser.get("/consumers/")) | {"name": "wallet"}
    assert "/consumers/resume" in browser.post("/consumers/pause", data=form, follow_redirects=True).text
    assert list(list_pauses(dead_letters, "public")) == ["wallet"]
    assert "/consumers/pause" in browser.post("/consumers/resume", data=form, follow_redirects=True).text
    assert not list_pauses(dead_letters, "public")


def test_refused_requests_change_nothing(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser, read_only = log_in(client(database_url)), log_in(client(database_url, dashboard_read_only=True))
    token, page, name = csrf_field(browser.get("/consumers/")), read_only.get("/consumers/"), {"name": "wallet"}
    assert "/consumers/pause" not in page.text
    responses = [
        client(database_url).post("/consumers/pause", data=token | name),
        read_only.post("/consumers/pause", data=csrf_field(page) | name),
        browser.post("/consumers/pause", data=name),
        browser.post("/consumers/pause", data=token | {"name": "walet"}),
        browser.get("/consumers/pause", query_string=name),
    ]
    assert [response.status_code for response in responses] == [401, 403, 400, 404, 405]
    assert not list_pauses(dead_letters, "public")
