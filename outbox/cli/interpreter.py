"""Start another command of this package in a new interpreter."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Mapping
from typing import NamedTuple, NoReturn


class Command(NamedTuple):
    arguments: list[str]
    environment: dict[str, str]

    def replace_process(self) -> NoReturn:
        """Run the command under this process's ID."""
        sys.stdout.flush()
        os.execve(self.arguments[0], self.arguments, self.environment)


def python_command(package: str, *arguments: str, variables: Mapping[str, str] | None = None) -> Command:
    """Return ``python -m PACKAGE ARGUMENTS``, with this process's start-up hook and environment, and `variables`.

    Launchers such as ``opentelemetry-instrument`` put a ``sitecustomize`` module on PYTHONPATH. Some of these modules
    then remove themselves from the variable.
    """
    environment = {**os.environ, **(variables or {})}
    hook = getattr(sys.modules.get("sitecustomize"), "__file__", None)
    if hook and (folder := os.path.dirname(hook)) not in sysconfig.get_paths().values():
        others = environment.get("PYTHONPATH", "").split(os.pathsep)
        environment["PYTHONPATH"] = os.pathsep.join([folder, *(each for each in others if each not in ("", folder))])
    # Without -P, a consumer.py in the current directory would shadow the package.
    return Command([sys.executable, "-P", "-m", package, *arguments], environment)
