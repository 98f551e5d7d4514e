"""The entry point of the ``consumer`` command, which keeps the start of a worker or a command cheap."""

from __future__ import annotations

import gc
import importlib
import sys
from typing import Final

import typer

from outbox.cli.commands import create_app, run_app, tune_gc

#: The module of each command that needs only part of the package. It has a function of that name, or a group `app`.
_MODULES: Final = {
    "run": "services",
    "roles": "setup",
    "pause": "pauses",
    "resume": "pauses",
    "waiting": "waiting",
    "retry": "waiting",
    "give-up": "waiting",
    "dead": "dead_letters",
    "jobs": "jobs",
    "gaps": "gaps",
}


def main() -> None:
    """Entry point."""
    gc.disable()  # the imports leave little garbage, and scanning their objects would slow the start
    app = _import_app()
    tune_gc()
    gc.enable()
    run_app(app)


def _import_app() -> typer.Typer:
    """Return the program. If the command is in `_MODULES`, it lacks the others, which need not be imported."""
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name not in _MODULES:
        from consumer.cli.application import app

        return app
    module = importlib.import_module(f"consumer.cli.{_MODULES[name]}")
    program = create_app(name="consumer", help="", sections={})
    if command := getattr(module, name.replace("-", "_"), None):
        program.command()(command)
    else:
        program.add_typer(module.app)
    return program
