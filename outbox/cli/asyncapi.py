"""The ``asyncapi`` command."""

from __future__ import annotations

import json
import os
import re
import sys
from types import ModuleType
from typing import Annotated, BinaryIO

import typer

from outbox.cli.commands import WrongCommandLine
from outbox.cli.importing import import_or_report
from outbox.errors import SettingsError

_MODULE_NAME = re.compile(r"[\w-]+(\.[\w-]+)*")


def asyncapi(
    modules: Annotated[
        list[str], typer.Argument(metavar="MODULE", help="Modules with an EventType or a Consumer at the top level.")
    ],
) -> None:
    """Print an AsyncAPI 3 document of the event types and consumers in these modules. Needs no server.

    The document is JSON, and has each payload's schema and docstring. The same code always gives the same output.

    Example: outbox asyncapi shop.events loyalty.handlers > asyncapi.json
    """
    from outbox.asyncapi.document import build_document

    for name in modules:
        _check_module_name(name)
    with _reserve_standard_output() as output:
        # Sorted, because `typing` caches a union with its members in the order in which they first appear.
        imported = {name: _import(name) for name in sorted(modules)}
        text = json.dumps(build_document(imported), indent=2, ensure_ascii=False)
        output.write(f"{text}\n".encode())


def _check_module_name(name: str) -> None:
    if name.endswith(".py") or not _MODULE_NAME.fullmatch(name):
        raise WrongCommandLine(f"{name!r} is not a module name such as myapp.events; omit any path, .py or :NAME")


def _reserve_standard_output() -> BinaryIO:
    """Return standard output, and send whatever else is written to it to standard error.

    This lasts until the process exits, because the application's threads and exit hooks can print too.
    """
    output = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    sys.stdout = sys.stderr
    return output


def _import(name: str) -> ModuleType:
    try:
        return import_or_report(name)
    except SystemExit as error:  # with code 0, an empty document would pass for success
        raise SettingsError(f"cannot import {name!r}: it exits when imported ({error!r})") from None
