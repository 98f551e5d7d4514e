"""The entry point imports only what a command needs."""

from __future__ import annotations

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from consumer.cli import app, entry

LIST_HEAVY_IMPORTS = """
import sys
from consumer.cli.entry import _import_app
for name in sys.argv[1:]:
    sys.argv[1:] = [name]
    _import_app()
print(*sys.modules.keys() & {"sqlalchemy", "consumer.handlers", "consumer.worker"})
"""


@pytest.mark.long
def test_operator_commands_import_neither_sqlalchemy_nor_the_worker() -> None:
    names = ["roles", "pause", "resume", "waiting", "retry", "give-up", "dead", "jobs", "gaps"]
    output = subprocess.check_output([sys.executable, "-c", LIST_HEAVY_IMPORTS, *names], text=True)
    assert output.split() == []


@pytest.mark.long
@pytest.mark.parametrize("name", entry._MODULES)
def test_command_that_is_imported_alone_has_the_same_help(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["consumer", name])
    alone = CliRunner().invoke(entry._import_app(), [name, "--help"])
    assert (alone.exit_code, alone.output) == (0, CliRunner().invoke(app, [name, "--help"]).output)
