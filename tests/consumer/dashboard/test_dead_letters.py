"""The dashboard's dead-letter pages and actions."""

from __future__ import annotations

import re
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.support.dashboard import (
    ACTION_PATHS,
    client,
    csrf_field,
    failure_counts,
    log_in,
)
from tests.support.forms import form


@pytest.mark.long
def test_requeue_and_discard_follow_a_confirmation(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    page = browser.get("/dead/wallet/").text
    assert page.count('type="checkbox"') == 3
    assert "<script>" not in page
    assert browser.get("/dead/wallet/?after=2").text.count('type="checkbox"') == 1
    confirmation = browser.get("/dead/wallet/requeue?id=1&id=2")
    assert "Requeue 2 dead letters for wallet?" in confirmation.text
    assert failure_counts(dead_letters) == {"dead": 3}, "the preview must change nothing"
    assert form(confirmation).send(browser, csrf_token="forged").status_code == 400
    assert failure_counts(dead_letters) == {"dead": 3}
    assert "2 dead letters requeued" in form(confirmation).send(browser).text
    assert failure_counts(dead_letters) == {"dead": 1, "waiting": 2}
    confirmation = browser.get("/dead/wallet/discard?reason=rejected")
    assert "Discard 1 dead letter for wallet?" in confirmation.text
    assert "1 dead letter discarded" in form(confirmation).send(browser).text
    assert failure_counts(dead_letters) == {"waiting": 2}


@pytest.mark.long
def test_form_without_a_selection_is_rejected(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    response = browser.post("/dead/wallet/discard", data=csrf_field(browser.get("/dead/wallet/")) | {"shown": 3})
    assert response.status_code == 400
    assert failure_counts(dead_letters) == {"dead": 3}


@pytest.mark.long
def test_payload_is_shown_only_on_request(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url))
    assert "secret" not in browser.get("/dead/wallet/1").text
    page = browser.get("/dead/wallet/1?payload=1").text
    assert "secret" in page
    assert "<script>" not in page


@pytest.mark.long
def test_read_only_mode_hides_and_rejects_actions(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    browser = log_in(client(database_url, dashboard_read_only=True))
    fields = csrf_field(browser.get("/")) | {"id": 1, "through": 1, "shown": 1}
    for path in ("/", "/dead/wallet/", "/dead/wallet/1"):
        assert re.findall(r"requeue|discard|method=.post. (?!action=./logout)", browser.get(path).text) == []
    for path in ACTION_PATHS:
        assert browser.get(path).status_code == 403
        assert browser.post(path, data=fields).status_code == 403
    assert failure_counts(dead_letters) == {"dead": 3}


@pytest.mark.long
def test_read_only_role_can_browse_but_not_requeue(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    role = f"reader_{dead_letters.info.dbname}"
    dead_letters.execute(f'CREATE ROLE "{role}" LOGIN')
    try:
        dead_letters.execute(f'GRANT SELECT ON ALL TABLES IN SCHEMA public TO "{role}"')
        browser = log_in(client(make_conninfo(database_url, user=role)))
        assert "Dead letter 1" in browser.get("/dead/wallet/1").text
        confirmation = browser.get("/dead/wallet/requeue?id=1")
        assert "Requeue 1 dead letter for wallet?" in confirmation.text
        response = form(confirmation).send(browser)
        assert (response.status_code, "privilege" in response.text) == (403, True)
        assert failure_counts(dead_letters) == {"dead": 3}
    finally:
        dead_letters.execute(f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


@pytest.mark.long
def test_detail_shows_causes_and_traceback(database_url: str, dead_letters: psycopg.Connection[Any]) -> None:
    dead_letters.execute("UPDATE dead_letters SET causes = '{KeyError: <b>}', traceback = E'Traceback\\n  in <module>'")
    page = log_in(client(database_url)).get("/dead/wallet/1").text
    assert "KeyError: &lt;b&gt;" in page
    assert "Traceback\n  in &lt;module&gt;" in page
