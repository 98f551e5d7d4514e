"""`consumer waiting` and `consumer status`."""

from __future__ import annotations

import re
import uuid
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from tests.support.dead_letter_commands import NAME, DeadLetterCommands


@pytest.mark.long
def test_waiting_events_are_listed_and_summarized(cli: DeadLetterCommands) -> None:
    event = uuid.uuid4()
    cli.add_waiting(
        event, attempts=3, error_class="ValueError", error="ValueError: no", next_attempt_at="2030-01-01T00:00:00Z"
    )
    cli.add_waiting(reason="gap", version=5, first_failed_at="2026-01-01T00:00:00Z")
    cli.add_waiting(consumer="other")
    cli.add_dead_letter(uuid.uuid4())
    first, second = cli.json("waiting", NAME)
    assert (first["event_id"], first["attempts"], first["error"]) == (str(event), 3, "ValueError: no")
    assert first["next_attempt_at"] == "2030-01-01T00:00:00+00:00"
    assert (second["reason"], second["give_up_at"]) == ("gap", "2030-01-01T00:00:00+00:00")
    assert [found["number"] for found in cli.json("waiting", NAME, "--reason", "gap")] == [second["number"]]
    lines = cli.output("waiting", NAME).splitlines()
    assert f"{event}  3 attempts  ValueError: no  " in lines[0]
    assert lines[0].endswith("  next 2030-01-01T00:00:00Z")
    sums = cli.json("status", NAME)
    assert sums.pop("paused") is None
    assert {what: {reason: found["count"] for reason, found in by.items()} for what, by in sums.items()} == {
        "waiting": {"failed": 1, "gap": 1},
        "dead": {"failed": 1},
    }
    assert sums["waiting"]["gap"]["oldest_seconds"] > 86_400
    assert sums["waiting"]["failed"]["due_seconds"] == 0
    assert "dead     1 (failed)" in cli.output("status", NAME)
    assert "no waiting events" in cli.output("status", "third")


@pytest.mark.long
def test_event_that_will_be_retried_is_not_listed_as_failed(cli: DeadLetterCommands) -> None:
    cli.add_waiting(reason="failed")
    cli.add_waiting(reason="gap", version=5)
    assert [line.split()[1] for line in cli.output("waiting", NAME).splitlines()] == ["retrying", "missing_version"]
    assert re.findall(r"waiting  1 \((\w+)\)", cli.output("status", NAME)) == ["retrying", "missing_version"]
    assert cli.output("retry", NAME, "--reason", "failed", "--dry-run").split()[:2] == ["1", "retrying"]
    assert cli.json("waiting", NAME)[0]["reason"] == "failed"


@pytest.mark.long
@pytest.mark.parametrize(("printed", "stored"), [("retrying", "failed"), ("missing_version", "gap")])
def test_filters_accept_the_printed_and_the_stored_reason(cli: DeadLetterCommands, printed: str, stored: str) -> None:
    cli.add_waiting(reason="failed", error_class=None)
    cli.add_waiting(reason="gap", error_class=None, version=5)
    assert printed in cli.output("waiting", NAME, "--groups").split()
    for option in ("--reason", "--error"):
        for word in (printed, stored):
            assert [found["reason"] for found in cli.json("waiting", NAME, option, word)] == [stored]


@pytest.mark.long
def test_status_reports_a_pause_at_the_dead_letter_limit(
    cli: DeadLetterCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CONSUMER_DEAD_LETTER_LIMIT", "3")
    monkeypatch.setenv("CONSUMER_DEAD_LETTER_WINDOW_SECONDS", "60")
    for age in (0, 1, 61):
        cli.add_dead_letter(uuid.uuid4(), created_at=datetime.now(UTC) - timedelta(seconds=age))
    cli.add_dead_letter(uuid.uuid4(), consumer="other")
    assert "paused" not in cli.output("status", NAME)
    cli.add_dead_letter(uuid.uuid4())
    assert cli.json("status", NAME)["paused"] == {"dead_letters": 3, "within_seconds": 60}
    assert re.match("paused: 3 .*60 s.*CONSUMER_DEAD_LETTER_LIMIT", cli.output("status", NAME))
    monkeypatch.setenv("CONSUMER_DEAD_LETTER_LIMIT", "0")
    assert cli.json("status", NAME)["paused"] is None


def test_lists_show_the_error_escaped_and_truncated(cli: DeadLetterCommands) -> None:
    error = {"error_class": "ValueError", "error": "ValueError: one\ntwo\x1b" + "x" * 500}
    cli.add_waiting(**error)
    cli.add_dead_letter(uuid.uuid4(), **error)
    for command in (["waiting"], ["dead", "list"]):
        (line,) = cli.output(*command, NAME).splitlines()
        assert "ValueError: one\\ntwo\\x1bxxx" in line
        assert ("x…" in line, "x" * 200 in line) == (True, False)
        assert cli.json(*command, NAME)[0]["error"] == error["error"]


@pytest.mark.long
def test_waiting_help_suggests_a_reason_of_waiting_events(cli: DeadLetterCommands) -> None:
    text = cli.output("waiting", "--help")
    assert ("no_handler" in text, "attempts" in text) == (True, False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "has_state"), [(psycopg.errors.InsufficientPrivilege, True), (psycopg.OperationalError, False)]
)
def test_unavailable_outbox_is_not_taken_for_an_absent_one(
    cli: DeadLetterCommands, redis_url: str, monkeypatch: pytest.MonkeyPatch, error: type[Exception], has_state: bool
) -> None:
    def fail(*_: object) -> None:
        raise error

    monkeypatch.setenv("DATABASE_URL", cli.db.info.dsn)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setattr("outbox.diagnostics.monitoring.status", fail)
    cli.db.execute("INSERT INTO consumer_retention (consumer, topic, retention_seconds) VALUES (%s, 't', 1)", (NAME,))
    assert ("state" in cli.json("status")[NAME]) == has_state
