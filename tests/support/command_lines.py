"""Test support: command lines."""

from __future__ import annotations

import re
import tomllib
from typing import Any

import typer

import consumer.cli
import outbox.cli
from tests.support.snippets import ROOT

#: Programs of others that a reader is told to call.
OTHERS = {
    ".", "cat", "curl", "cut", "docker", "echo", "export", "grep", "jobs", "kill", "kubectl", "openssl", "printf", "psql", "python", "python3",
    "redis-cli", "sha256sum", "ssh", "true", "uvicorn",
}  # fmt: skip
OURS: dict[str, Any] = {
    "outbox": typer.main.get_command(outbox.cli.app),
    "consumer": typer.main.get_command(consumer.cli.app),
}


def check_call(words: list[str]) -> None:
    """Raises what says why it cannot be called so."""
    program, *rest = words
    if program in OURS:
        command = OURS[program]
        while hasattr(command, "commands"):
            assert rest, f"{program}: what?"
            assert rest[0] in command.commands, f"{program}: there is no {rest[0]}"
            command, rest = command.commands[rest[0]], rest[1:]
        command.make_context(program, rest)
    elif program == "make":
        made = (ROOT / "Makefile").read_text()
        for word in rest:
            assert re.search(rf"^{word}:|\$\({word.partition('=')[0]}\)", made, re.MULTILINE), word
    elif program == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        assert set(re.findall(r"outbox-consumer\[(\w+)\]", " ".join(rest))) <= extras.keys()
    else:
        assert program in OTHERS, f"{program}: neither ours nor known"
