"""What all commands have in common: examples that can be typed, exit codes, errors with a next step, and completion."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import sys
import time
from typing import Any

import pytest

from outbox.cli import completion
from outbox.cli.commands import run_app
from tests.support.commands import APPS, EXAMPLE, commands


@pytest.mark.parametrize(("name", "command"), [pytest.param(*each, id=each[0]) for each in commands()])
def test_every_command_has_an_example_that_can_be_typed(name: str, command: Any) -> None:
    examples = [found[1] for part in command.help.split("\n\n") if (found := EXAMPLE.fullmatch(" ".join(part.split())))]
    assert examples
    for example in examples:
        assert example.startswith(name)
        words = shlex.split(re.split(r" [|>] ", example)[0])[len(name.split()) :]
        command.make_context(name, words)  # raises for what is unknown, missing or out of range


def run(monkeypatch: pytest.MonkeyPatch, line: str, **environment: str | None) -> int:
    """Run a command line in this process; its exit code."""
    for variable in ("DATABASE_URL", "REDIS_URL", "DATABASE_URL_FILE", "REDIS_URL_FILE"):
        monkeypatch.delenv(variable, raising=False)
    for variable, value in environment.items():
        monkeypatch.setenv(variable, str(value))
    name, *words = shlex.split(line)
    monkeypatch.setattr("sys.argv", [name, *words])
    with pytest.raises(SystemExit) as ended:
        run_app(APPS[name])
    return int(ended.value.code or 0)


AWAY = {"DATABASE_URL": "postgresql://app:hush-hush@127.0.0.1:1/app", "REDIS_URL": "redis://127.0.0.1:1/0"}


@pytest.mark.parametrize(
    ("line", "environment", "code", "says"),
    [
        ("outbox migrate", {}, 1, "export DATABASE_URL=postgresql://"),
        ("outbox status", {"DATABASE_URL": AWAY["DATABASE_URL"]}, 1, "export REDIS_URL=redis://"),
        ("outbox status", AWAY, 1, "see that PostgreSQL runs"),
        ("consumer dead list wallet", AWAY, 1, "see that PostgreSQL runs"),
        ("outbox migrate", {"DATABASE_URL": "mysql://app@localhost/app"}, 1, "postgresql://user@host:port/name"),
        ("outbox replay --since yesterday", AWAY, 2, "--since: is not a time like 2026"),
        ("outbox replay --json", AWAY, 2, "--yes"),
        ("consumer run handlers", AWAY, 2, "as in myapp.handlers:wallet"),
        ("consumer run ./myapp/handlers.py:wallet", AWAY, 2, "a module is wanted: myapp.handlers:wallet"),
        ("consumer run nowhere:wallet", AWAY, 1, "there is no module 'nowhere'"),
        ("consumer status myapp.handlers:wallet", AWAY, 1, "the name in Consumer(…) is wanted"),
        ("outbox statsu", {}, 2, "'status'"),
        ("outbox status --jsno", {}, 2, "--json"),
    ],
)
def test_the_ways_to_fail_say_what_to_do(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    line: str,
    environment: dict[str, str],
    code: int,
    says: str,
) -> None:
    assert run(monkeypatch, line, **environment) == code
    told = capsys.readouterr()
    assert says in told.err
    assert told.out == ""
    assert "hush" not in told.err
    assert "Traceback" not in told.err
    if told.err.startswith("error: "):
        assert told.err.count("\n") == 1


def test_tab_completes_commands() -> None:
    """As the shell asks, in a process of its own."""
    asks = {"_OUTBOX_COMPLETE": "complete_bash", "COMP_WORDS": "outbox st", "COMP_CWORD": "1"}
    program = "import sys; sys.argv = ['outbox']; from outbox.cli import main; main()"
    done = subprocess.run([sys.executable, "-c", program], env=os.environ | asks, capture_output=True, text=True)
    assert (done.returncode, done.stdout.split(), done.stderr) == (0, ["status"], "")


def test_completing_names_never_hangs_and_never_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # takes connections, and says nothing
        monkeypatch.setenv("DATABASE_URL", f"postgresql://app@127.0.0.1:{silent.getsockname()[1]}/app")
        begun = time.monotonic()
        assert completion.topics("") == []
        assert time.monotonic() - begun < 5, "it gives up after a second; ten would be the connection's own limit"
    for address in (AWAY["DATABASE_URL"], "nonsense", ""):
        monkeypatch.setenv("DATABASE_URL", address)
        assert completion.consumers("") == []
