"""The dashboard's status pages."""

from __future__ import annotations

import threading
import uuid
from dataclasses import replace
from typing import Any

import pytest

from consumer.dashboard.cache import CachedQuery
from consumer.dashboard.sources import Sources
from outbox.diagnostics.cache import WAIT_SECONDS
from outbox.diagnostics.rates import StatusSnapshot
from outbox.doctor import Finding
from outbox.errors import TransportUnavailable
from outbox.transport.reports import ConsumerStatus
from tests.support.dashboard import (
    UNSAFE_TEXT,
    client,
    empty_trace,
    events_by_key,
    log_in,
    snapshot,
)
from tests.support.waiting import eventually


def test_untrusted_text_is_escaped() -> None:
    browser = log_in(client())
    for path in ("/", "/topics"):
        page = browser.get(path).text
        assert "&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;\\u202e\\x1b[31m" in page
        assert "<script>" not in page
        assert "\u202e" not in page


def test_commands_in_remedies_are_marked_up_and_escaped() -> None:
    findings = [Finding("x", "error", "problem", f"Run `{UNSAFE_TEXT}` <b>")]
    page = log_in(client(sources=Sources(snapshot, list, lambda: findings, empty_trace, events_by_key))).get("/doctor")
    assert "<code>&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;\\u202e\\x1b[31m</code> &lt;b&gt;" in page.text


@pytest.mark.long
def test_pages_report_unavailable_servers_without_blocking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CachedQuery.get, "__defaults__", (WAIT_SECONDS,))
    release = threading.Event()

    def hangs(*_: object) -> Any:
        release.wait(3600)
        raise TransportUnavailable("timed out", "TimeoutError")

    def refuses() -> Any:
        raise TransportUnavailable("connection refused", "ConnectionError")

    browser = log_in(client(sources=Sources(hangs, refuses, hangs, empty_trace, events_by_key)))
    pages = {path: browser.get(path) for path in ("/", "/", "/topics", "/jobs/")}
    assert {page.status_code for page in pages.values()} == {200}
    assert "no response" in pages["/topics"].text
    eventually(lambda: "connection refused" in browser.get("/workers").text)
    response = browser.get("/dead/")
    assert (response.status_code, "PostgreSQL" in response.text) == (503, True)
    release.set()


@pytest.mark.long
def test_long_topic_lists_show_the_oldest_backlogs() -> None:
    def many(_previous: StatusSnapshot | None) -> StatusSnapshot:
        found = snapshot(None)
        topics = {f"topic-{n}": (1, float(n == 777)) for n in range(1000)}
        return replace(found, found=replace(found.found, status=replace(found.found.status, unsealed=topics)))

    browser = log_in(client(sources=Sources(many, list, list, empty_trace, events_by_key)))
    overview = browser.get("/").text
    assert "topic-777" in overview
    assert "991 more" in overview
    assert len(browser.get("/topics").text) < 200_000
    assert browser.get("/topics?search=topic-99").text.count('class="topic"') == 10
    assert "11 to 11 of 11 topics" in browser.get('/topics?search=topic-99&topics_after="topic-998",0').text
    assert "No further topics." in browser.get('/topics?search=topic-99&topics_after="z",0').text
    for invalid in ("-1", "x"):
        page = browser.get(f"/topics?search=topic-99&topics_after={invalid}").text
        assert 'href="/topics?search=topic-99&amp;topics_after=%22topic-998%22%2C0"' in page


@pytest.mark.long
def test_event_is_found_by_key() -> None:
    browser = log_in(client())
    page = browser.get("/event?id=9").text
    assert f'href="/event?id={uuid.UUID(int=7)}&amp;before=2"' in page
    assert "<script>alert" not in page
    assert 'role="alert"' in browser.get("/event?id=10").text


def test_pages_show_the_state_of_each_consumer() -> None:
    def paused(_previous: StatusSnapshot | None) -> StatusSnapshot:
        found = snapshot(None)
        consumer = ConsumerStatus(UNSAFE_TEXT, ["payments"], paused_at="noon", paused_by="ops", pause_reason='"><b>')
        return replace(found, found=replace(found.found, status=replace(found.found.status, consumers=[consumer])))

    for source, tag in (
        (snapshot, '; 3 unprocessed events, oldest 75 s.">failing<'),
        (paused, 'title="Paused by ops since noon: &#34;&gt;&lt;b&gt;.">paused<'),
    ):
        browser = log_in(client(sources=Sources(source, list, list, empty_trace, events_by_key)))
        assert tag in browser.get("/").text
        assert tag in browser.get("/topics").text
