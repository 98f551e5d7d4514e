"""Validate a ``MODULE:NAME`` argument without importing its module."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from outbox.cli.commands import WrongCommandLine


def split_target(target: str) -> tuple[str, str]:
    """Return the module and the name.

    Raises:
        WrongCommandLine: The argument has another form.
    """
    module_name, colon, name = target.partition(":")
    if module_name.endswith(".py") or "/" in module_name:
        dotted = module_name.removesuffix(".py").strip("./").replace("/", ".")
        suggested = name or _consumer_in(module_name)
        raise WrongCommandLine(f"{module_name!r} is a file path; specify a module instead: {dotted}:{suggested}")
    if not colon or not module_name or not name or module_name.startswith("."):
        raise WrongCommandLine(f"{target!r} is not of the form module:name, as in myapp.handlers:wallet")
    return module_name, name


def _consumer_in(file: str) -> str:
    """Guess the variable name of a file's first Consumer without importing it."""
    with suppress(OSError, UnicodeDecodeError):
        if found := re.search(r"^(\w+)\b[^=\n]*=\s*Consumer\(", Path(file).read_text(), re.MULTILINE):
            return found[1]
    return "NAME"
