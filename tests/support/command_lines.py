"""Validate documented command lines without running them."""

from __future__ import annotations

import re
import tomllib
from typing import Any

import typer

import consumer.cli
import outbox.cli
from tests.support.snippets import ROOT

#: Third-party programs and shell builtins that the manual uses.
EXTERNAL_PROGRAMS = {
    ".", "cat", "curl", "cut", "docker", "echo", "export", "grep", "jobs", "journalctl", "kill", "kubectl", "openssl",
    "pg_dump", "printf", "psql", "python", "python3", "redis-cli", "sha256sum", "ssh", "systemctl", "true", "uvicorn",
    "wait",
}  # fmt: skip
PROJECT_COMMANDS: dict[str, Any] = {
    "outbox": typer.main.get_command(outbox.cli.app),
    "consumer": typer.main.get_command(consumer.cli.app),
}


def check_call(words: list[str]) -> None:
    """Raise if the program, subcommand or arguments are invalid."""
    program, *rest = words
    if program in PROJECT_COMMANDS:
        command = PROJECT_COMMANDS[program]
        while hasattr(command, "commands"):
            assert rest, f"{program}: missing subcommand"
            assert rest[0] in command.commands, f"{program}: unknown subcommand {rest[0]}"
            command, rest = command.commands[rest[0]], rest[1:]
        command.make_context(program, rest)
    elif program == "make":
        makefile = (ROOT / "Makefile").read_text()
        for word in rest:
            assert re.search(rf"^{word}:|\$\({word.partition('=')[0]}\)", makefile, re.MULTILINE), word
    elif program == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        assert set(re.findall(r"outbox-consumer\[(\w+)\]", " ".join(rest))) <= extras.keys()
    else:
        assert program in EXTERNAL_PROGRAMS, f"{program}: unknown program"
