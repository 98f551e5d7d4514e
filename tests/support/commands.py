"""Enumerate the commands of both CLIs and their help examples."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import typer

from consumer.cli import app as consumer_app
from outbox.cli import app as outbox_app

APPS = {"outbox": outbox_app, "consumer": consumer_app}
EXAMPLE = re.compile(r"Example: (?:[^:]+: )?((?:outbox|consumer) .+)")


def commands() -> Iterator[tuple[str, Any]]:
    def inner(command: Any, name: str) -> Iterator[tuple[str, Any]]:
        if not hasattr(command, "commands"):
            yield name, command
            return
        for each, found in command.commands.items():
            yield from inner(found, f"{name} {each}")

    for name, application in APPS.items():
        yield from inner(typer.main.get_command(application), name)
