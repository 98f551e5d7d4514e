"""Decide whether a task that starts during a handler call is part of that call's work.

A client library may start a task that serves later calls too, so not every task can be required to end with the call.
One must if it is the handler's own, or if it can reach the database. Where its code is installed makes no difference.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import lru_cache
from types import FrameType, FunctionType, ModuleType
from typing import Any

#: Packages that start tasks on behalf of their caller.
_TASK_PACKAGES = sys.stdlib_module_names | {"anyio", "uvloop"}
#: Modules whose objects lead to the application's database.
_DATABASE_MODULES = ("sqlalchemy.", "sqlmodel.", "flask_sqlalchemy.", "django.db.", "consumer.", "outbox.")


def belongs_to_call(coroutine: Any, starter: FrameType | None, handler_package: str) -> bool:
    """Return whether the task must end with the call. `starter` is the frame that is creating it."""
    while starter and _starts_tasks_for_others(_module(starter), handler_package):
        starter = starter.f_back
    if starter is None or _package(_module(starter)) == "sqlalchemy":  # it shields its own clean-up
        return False
    frames = [starter, *filter(None, [getattr(coroutine, "cr_frame", None)])]
    modules = set(map(_module, frames))
    if any(_package(module) == handler_package or _imports_database(module, handler_package) for module in modules):
        return True
    arguments = list(frames[1].f_locals.values()) if frames[1:] else []
    return _has_database(arguments) or any(_has_database(_attributes(argument)) for argument in arguments)


def _starts_tasks_for_others(module: str, handler_package: str) -> bool:
    package = _package(module)
    return module.startswith("consumer.processing.") or (package in _TASK_PACKAGES and package != handler_package)


@lru_cache(maxsize=1024)
def _imports_database(module: str, handler_package: str) -> bool:
    """Return whether a module imports database objects or the handler's package, directly or through other modules."""
    seen, waiting = {module}, [module]
    while waiting:
        values = _attributes(sys.modules.get(waiting.pop()))
        if _has_database(values):
            return True
        # A package's attributes include submodules that others imported, such as a library's optional integrations.
        origins = {
            origin
            for value in values
            if not (type(value) is ModuleType and "__path__" in vars(value))
            for origin in _origins(value)
            if _package(origin) not in _TASK_PACKAGES
        }
        if handler_package in map(_package, origins):
            return True
        waiting += origins - seen
        seen |= origins
    return False


def _has_database(values: Iterable[object]) -> bool:
    return any(f"{origin}.".startswith(_DATABASE_MODULES) for value in values for origin in _origins(value))


def _origins(value: Any) -> list[str]:
    """Return the modules that define a value or its classes. Lazy proxies are not evaluated."""
    kind = type(value)
    if kind is ModuleType:
        return [value.__name__]
    if kind is FunctionType:
        return [str(value.__module__)]
    return [str(base.__module__) for base in (value if issubclass(kind, type) else kind).__mro__]


def _attributes(value: object) -> list[object]:
    try:
        return list(object.__getattribute__(value, "__dict__").values())
    except AttributeError:
        return []


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _package(module: str) -> str:
    return module.partition(".")[0]
