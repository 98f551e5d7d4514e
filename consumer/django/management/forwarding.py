"""A management command that runs ``outbox`` or ``consumer`` with the project's settings.

It starts a new interpreter, because ``consumer run --processes`` must fork before it imports the application.
"""

from __future__ import annotations

import argparse
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management import BaseCommand, CommandError, CommandParser

from consumer.django import configuration
from outbox.cli.interpreter import python_command
from outbox.errors import SettingsError


@contextmanager
def as_command_error() -> Iterator[None]:
    """Translate SettingsError, so that ``manage.py`` prints it without a traceback."""
    try:
        yield
    except SettingsError as error:
        raise CommandError(error) from None


class ForwardingCommand(BaseCommand):
    package: str
    _is_command_line = False

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("args", nargs=argparse.REMAINDER)

    def run_from_argv(self, argv: list[str]) -> None:
        """Replace this process, so that signals, prompts and ``--help`` reach the command."""
        self._is_command_line = True
        applied = argparse.ArgumentParser(add_help=False, allow_abbrev=False)  # Django has applied these already
        applied.add_argument("--settings")
        applied.add_argument("--pythonpath")
        super().run_from_argv([*argv[:2], "--", *applied.parse_known_args(argv[2:])[1]])

    @as_command_error()
    def handle(self, *arguments: str, **_: Any) -> None:
        arguments = arguments[1:] if arguments[:1] == ("--",) else arguments
        command = python_command(self.package, *arguments, variables=configuration.command_environment())
        if self._is_command_line:
            command.replace_process()
        done = subprocess.run(command.arguments, env=command.environment, stdout=subprocess.PIPE, text=True)
        self.stdout.write(done.stdout, ending="")
        if done.returncode:
            raise CommandError(f"{self.package} exited with code {done.returncode}", returncode=done.returncode)
