"""Decide whether a task that starts during a handler call is part of that call's work.

A client library may start a task that serves later calls too. The application's own tasks must end with the call,
whether its code runs from a checkout or is installed. A library is any other installed distribution.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib.metadata import Distribution, distributions
from types import FrameType

from consumer.processing.aio import event_loop

#: Packages that start tasks on behalf of their caller.
_TASK_PACKAGES = sys.stdlib_module_names | {"anyio"}
_INSTALLED = ("/site-packages/", "/dist-packages/")


def is_application(starter: FrameType | None, handler_package: str) -> bool:
    """Return whether the application is starting a task. `starter` is the frame that creates it."""
    while starter is not None:
        module = str(starter.f_globals.get("__name__"))
        answer = _is_application_code(module, starter.f_code.co_filename, handler_package)
        if answer is not None:
            return answer
        starter = starter.f_back
    return False


@cache  # SQLAlchemy starts a task at the end of every session
def _is_application_code(module: str, filename: str, handler_package: str) -> bool | None:
    """Return None for code that starts tasks on behalf of its caller."""
    if module == event_loop.__name__:
        return None
    package = module.partition(".")[0]
    if package == handler_package:
        return True
    if package in _TASK_PACKAGES:
        return None
    is_installed = any(directory in filename for directory in _INSTALLED)
    return not (is_installed and _is_library(package, handler_package))


@cache
def _is_library(package: str, handler_package: str) -> bool:
    """Return whether a package comes from an installed distribution other than the handler's."""
    providers = [each for each in distributions() if _provides(each, package)]
    return bool(providers) and not any(_provides(each, handler_package) for each in providers)


def _provides(distribution: Distribution, package: str) -> bool:
    """Search the file list as text. `packages_distributions` would block the event loop ten times as long."""
    lines = "\n" + (distribution.read_text("top_level.txt") or distribution.read_text("RECORD") or "") + "\n"
    return any(f"\n{package}{ending}" in lines for ending in ("\n", "/", ".py,"))
