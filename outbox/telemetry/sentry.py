"""Sentry scopes for handler calls. Sentry is never imported here, and nothing happens unless the application has it.

A scope is a mutable object in a context variable, so a copy of the context does not keep one call's user, tags and
breadcrumbs from the next.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

#: Returns a context in which the scope is active. A failure is logged after its call, often in another thread.
ErrorScope = Callable[[], AbstractContextManager[None]]


def new_error_scope() -> ErrorScope:
    """Return a scope with the tags that the application has set for the worker, no breadcrumbs, and a new trace."""
    scope_class: Any = getattr(sys.modules.get("sentry_sdk"), "Scope", None)
    if not hasattr(scope_class, "get_isolation_scope"):  # it was added in version 2
        return nullcontext
    isolation = scope_class.get_isolation_scope().fork()
    current = scope_class.get_current_scope().fork()
    isolation.clear_breadcrumbs()
    current.clear_breadcrumbs()
    isolation.set_new_propagation_context()  # Sentry lists the log records of an error's trace with the error
    return partial(_ActiveScope, scope_class, isolation, current)


class _ActiveScope:
    """Unlike Sentry's own context managers, it passes on exceptions that are frozen dataclasses."""

    def __init__(self, scope_class: Any, isolation: object, current: object) -> None:
        self._class = scope_class
        self._scopes = (isolation, current)

    def __enter__(self) -> None:
        self._previous = (self._class.get_isolation_scope(), self._class.get_current_scope())
        self._activate(*self._scopes)

    def __exit__(self, *_: object) -> None:
        self._activate(*self._previous)

    def _activate(self, isolation: object, current: object) -> None:
        self._class.set_isolation_scope(isolation)
        self._class.set_current_scope(current)
