"""The entry point of the ``consumer`` command, which keeps a worker's start cheap."""

from __future__ import annotations

import gc
import sys

import typer

from outbox.cli.commands import create_app, run_app, tune_gc


def main() -> None:
    """Entry point."""
    gc.disable()  # the imports leave little garbage, and scanning their objects would slow the start
    app = _import_app()
    tune_gc()
    gc.enable()
    run_app(app)


def _import_app() -> typer.Typer:
    """Return the program. For ``consumer run``, it lacks the other commands, which a worker need not import."""
    if sys.argv[1:2] == ["run"]:
        from consumer.cli.services import run

        return create_app(name="consumer", help="", sections={"Services": (run,)})
    from consumer.cli.application import app

    return app
