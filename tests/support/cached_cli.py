"""Run a command in process without rebuilding its parser, which costs more than most commands."""

from collections.abc import Sequence
from functools import cache
from typing import Any
from unittest.mock import patch

import typer
from typer.testing import CliRunner, Result

get_command = cache(typer.main.get_command)


def invoke(app: typer.Typer, arguments: Sequence[str], **options: Any) -> Result:
    """Like `CliRunner.invoke`, which has no public way to accept a built command."""
    with patch("typer.testing._get_command", get_command):
        return CliRunner().invoke(app, arguments, **options)
