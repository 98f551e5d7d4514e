"""Error groups on the dashboard, and the actions on waiting events."""

from __future__ import annotations

import html
import re
import uuid
from collections.abc import Iterator
from contextlib import closing

import pytest
from flask.testing import FlaskClient

from consumer.dashboard import failure_actions
from consumer.operations import dead_letters
from tests.support.dashboard import UNSAFE_TEXT, client, log_in
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.forms import confirm, form, forms, link, messages

ERRORS = [
    ("KeyError", "KeyError: 'currency' (till.py:14 in sell)"),
    ("KeyError", "KeyError: 'amount' (till.py:14 in sell)"),
    ("KeyError", "KeyError: 'amount' (till.py:20 in refund)"),
    ("Reject", f'Reject: {UNSAFE_TEXT} ("<b>&\u202e.py:3 in <lambda>)'),
]


@pytest.fixture
def rows(database_url: str) -> Iterator[DeadLetterCommands]:
    """Dead letters 1 to 4 and waiting events 1 to 4 have the `ERRORS`. Waiting event 5 is parked."""
    commands = DeadLetterCommands(database_url)
    with closing(commands.db):
        for error_class, error in ERRORS:
            commands.add_dead_letter(uuid.uuid4(), error_class=error_class, error=error)
            commands.add_waiting(error_class=error_class, error=error, next_attempt_at="2999-01-01T00:00Z")
        commands.add_waiting(reason="key_blocked", next_attempt_at=None)
        yield commands


@pytest.fixture
def browser(database_url: str, rows: DeadLetterCommands) -> FlaskClient:
    return log_in(client(database_url))


@pytest.mark.long
def test_only_a_group_of_one_is_requeued_without_a_confirmation(browser, rows) -> None:
    page = browser.get("/dead/wallet/")
    text = page.text
    assert text.index("4 dead letters") < text.index("Requeue all") < text.index("by error") < text.index("checkbox")
    assert ("<script>" in text, "<b>" in text) == (False, False)
    remaining = []
    for each in forms(page):
        assert messages(each.send(browser))[0] == "1 dead letter requeued."
        remaining.append(rows.numbers())
    assert remaining == [[1, 2, 4], [1, 2]]
    assert messages(confirm(browser, link(page, "Requeue: KeyError at till.py:14")))[0] == "2 dead letters requeued."


@pytest.mark.long
def test_a_group_keeps_the_search(browser: FlaskClient, rows: DeadLetterCommands) -> None:
    page = browser.get("/dead/wallet/?error=KeyError: 'amount'")
    assert "2 of 4 dead letters" in page.text
    assert "1 of 3 dead letters" in forms(page)[0].send(browser).text
    assert rows.numbers() == [1, 3, 4]


@pytest.mark.long
def test_discarding_a_group_spares_later_dead_letters(browser: FlaskClient, rows: DeadLetterCommands) -> None:
    confirmation = browser.get(link(browser.get("/dead/wallet/"), "Discard: KeyError at till.py:14 in sell"))
    assert "Discard 2 dead letters for wallet?" in confirmation.text
    rows.add_dead_letter(uuid.uuid4(), error_class=ERRORS[0][0], error=ERRORS[0][1])
    assert rows.numbers() == [1, 2, 3, 4, 5]
    assert messages(form(confirmation).send(browser)) == ["2 dead letters discarded."]
    assert rows.numbers() == [3, 4, 5]


@pytest.mark.long
def test_waiting_groups_are_retried_and_given_up(browser: FlaskClient, rows: DeadLetterCommands) -> None:
    page = browser.get("/consumers/wallet/")
    assert page.text.count('aria-label="Retry now: ') == 3, "the parked event is in no group"
    assert "2 waiting events due now." in messages(confirm(browser, link(page, "Retry now: KeyError at till.py:14")))
    assert rows.all("SELECT id FROM message_failures WHERE next_attempt_at <= now() ORDER BY id") == [(1,), (2,)]
    confirmation = browser.get(link(page, "Give up: KeyError at till.py:20 in refund"))
    assert "Give up 1 waiting event for wallet?" in confirmation.text
    assert messages(form(confirmation).send(browser)) == ["1 waiting event given up."]
    assert rows.all("SELECT error FROM dead_letters WHERE reason = 'given_up'") == [(ERRORS[2][1],)]
    assert "Give up 3 waiting events" in browser.get("/dead/wallet/give-up").text, "without the parked event"


@pytest.mark.parametrize("action", ["requeue", "discard", "retry", "give-up"])
@pytest.mark.long
def test_an_action_continues_where_it_stopped(
    browser: FlaskClient, rows: DeadLetterCommands, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    monkeypatch.setattr(dead_letters, "_PAGE", 2)
    monkeypatch.setattr(failure_actions, "_ACTION_SECONDS", 0)
    first = confirm(browser, f"/dead/wallet/{action}?error=KeyError")
    assert ('"status">2 ' in first.text, "1 remaining" in first.text) == (True, True)
    rows.add_dead_letter(uuid.uuid4(), error_class="KeyError")
    rows.add_waiting(error_class="KeyError")
    second = form(first).send(browser)
    assert ('"status">1 ' in second.text, "remaining" in second.text) == (True, False)
    assert second.request.path in ("/dead/wallet/", "/consumers/wallet/")


@pytest.mark.long
@pytest.mark.parametrize(
    ("action", "noun", "status"),
    [
        ("requeue", "dead-lettered job", "failed"),
        ("discard", "dead-lettered job", "failed"),
        ("give-up", "waiting job", "waiting"),
    ],
)
def test_an_action_on_jobs_returns_to_their_queue(
    browser: FlaskClient, rows: DeadLetterCommands, action: str, noun: str, status: str
) -> None:
    for table in ("dead_letters", "message_failures"):
        rows.db.execute(f"UPDATE {table} SET topic = 'queue/mail', stream = 'queue/mail'")  # noqa: S608 - constant
    path, back = f"/dead/wallet/{action}", f"/jobs/mail/?status={status}"
    page = browser.get(f"{path}?topic=queue/mail&id=1")
    assert (f"1 {noun} in mail?" in page.text, link(page, "Go back")) == (True, back)
    assert not re.search("dead letter|event", page.text.split("<main")[1], re.IGNORECASE)
    assert browser.post(path, data=form(page).fields).location == back
    assert f'"status">1 {noun} ' in browser.get("/").text


@pytest.mark.long
def test_skipped_rows_are_explained(browser: FlaskClient, rows: DeadLetterCommands) -> None:
    rows.db.execute("UPDATE dead_letters SET cut = true WHERE id = 2")
    page = confirm(browser, "/dead/wallet/requeue?error=KeyError").text
    assert ("2 dead letters requeued." in page, "1 skipped (2): they were stored truncated" in page) == (True, True)


@pytest.mark.long
def test_dead_letters_and_their_groups_are_paged(browser: FlaskClient, rows: DeadLetterCommands) -> None:
    for n in range(30):
        rows.add_dead_letter(uuid.uuid4(), error_class=f"Error{n:02}", error="no", type="refund")
    first = browser.get("/dead/wallet/?type=refund").text
    assert (first.count('type="checkbox"'), first.count('aria-label="Requeue: ')) == (25, 10)
    groups, letters = (html.unescape(url) for url in re.findall(r'href="([^"#]*)#\w+" rel="next"', first))
    assert "11 to 20 of 30 errors" in browser.get(groups).text
    assert browser.get(letters).text.count('type="checkbox"') == 5
