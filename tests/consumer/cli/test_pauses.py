"""The ``pause`` and ``resume`` commands."""

from __future__ import annotations

import pytest

from outbox.errors import SettingsError
from tests.support.dead_letter_commands import NAME, DeadLetterCommands


@pytest.mark.long
def test_pause_and_resume_are_idempotent(cli: DeadLetterCommands) -> None:
    cli.db.execute("INSERT INTO consumer_retention (consumer, topic, retention_seconds) VALUES (%s, 't', 1)", (NAME,))
    first = cli.json("pause", NAME)
    assert first["changed"]
    assert cli.json("pause", NAME) == first | {"changed": False}
    assert cli.json("status", NAME)["paused_at"] == cli.json("status")[NAME]["paused_at"] == first["paused_at"]
    assert "operator-pause" in cli.output("status", NAME)
    assert [cli.json("resume", NAME)["changed"] for _ in range(2)] == [True, False]
    assert "paused_at" not in cli.json("status", NAME)


def test_unknown_consumer_needs_force(cli: DeadLetterCommands) -> None:
    for command in ("pause", "resume"):
        assert isinstance(cli.run(command, "walet").exception, SettingsError)
    assert cli.json("pause", "walet", "--force")["changed"]
    assert cli.json("resume", "walet")["changed"]


@pytest.mark.long
def test_reason_is_stored_as_one_printable_line(cli: DeadLetterCommands) -> None:
    assert isinstance(cli.run("pause", NAME, "--force", "--reason", "x" * 201).exception, SettingsError)
    assert cli.json("pause", NAME, "--force", "--reason", "bank\n\x1b[2J\udcff")["changed"]
    found = cli.json("status", NAME)
    assert (found["pause_reason"], "@" in found["paused_by"]) == (r"bank \x1b[2J\udcff", True)
