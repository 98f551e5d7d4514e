"""Observe how SQLAlchemy's Sessions and Connections end their transactions, where SQLAlchemy does not report it.

* They do not remember a commit, and the first event may follow one. Their commits are therefore noted from the import
  of this package. A listener on all engines would slow every statement, so the transactions' ``commit`` is wrapped.
* An async close runs in another greenlet or task, which cannot see the exception that its caller is handling.
* No event precedes ``close()``, so that method of a single object is wrapped.

SQLAlchemy is slow to import, and many producers do not use it. Its classes are wrapped when the application imports it.
"""

from __future__ import annotations

import importlib
import sys
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

_committed: weakref.WeakSet[Session | Connection] = weakref.WeakSet()
_is_async_caller_failing: ContextVar[bool] = ContextVar("is_async_caller_failing", default=False)


def has_committed(owner: Session | Connection) -> bool:
    """Return whether a transaction of this object has ever committed. A savepoint does not count."""
    return owner in _committed


def is_caller_failing() -> bool:
    """Return whether the code that is closing a Session or Connection is handling an exception."""
    return sys.exception() is not None or _is_async_caller_failing.get()


def before_close(owner: Session | Connection) -> dict[str, Callable[[Any], None]]:
    """Return the functions, by name, that ``owner.close()`` first calls with `owner`. It closes even if one raises."""
    close = vars(owner).setdefault("close", _Close(owner))
    return close.steps if isinstance(close, _Close) else {}  # other code has wrapped it


class _Close:
    """Replaces ``close()``. Its reference is weak, because a cycle would keep a connection out of the pool."""

    def __init__(self, owner: Session | Connection) -> None:
        self._owner = weakref.ref(owner)
        self.steps: dict[str, Callable[[Any], None]] = {}

    def __call__(self) -> None:
        owner: Any = self._owner()
        if owner is None:
            return
        try:
            for step in list(self.steps.values()):
                step(owner)
        finally:
            type(owner).close(owner)


def _note_commits(transaction_class: Any, owner_of: Callable[[Any], Any]) -> None:
    commit = transaction_class.commit

    @wraps(commit)
    def commit_and_note(transaction: Any, *arguments: Any, **options: Any) -> None:
        commit(transaction, *arguments, **options)
        if (owner := owner_of(transaction)) is not None:
            _committed.add(owner)

    transaction_class.commit = commit_and_note


def _note_callers_failure(method: Any) -> Any:
    @wraps(method)
    async def note_and_call(*arguments: Any, **options: Any) -> Any:
        token = _is_async_caller_failing.set(is_caller_failing())
        try:
            return await method(*arguments, **options)
        finally:
            _is_async_caller_failing.reset(token)

    return note_and_call


def _wrap_core(module: ModuleType) -> None:
    _note_commits(module.RootTransaction, lambda transaction: transaction.connection)


def _wrap_orm(module: ModuleType) -> None:
    _note_commits(module.SessionTransaction, lambda transaction: None if transaction.parent else transaction.session)


def _wrap_asyncio(module: ModuleType) -> None:
    for owner_class in module.AsyncSession, module.AsyncConnection:
        owner_class.close = _note_callers_failure(owner_class.close)
        owner_class.__aexit__ = _note_callers_failure(owner_class.__aexit__)


_WRAPPERS = {"sqlalchemy": _wrap_core, "sqlalchemy.orm": _wrap_orm, "sqlalchemy.ext.asyncio": _wrap_asyncio}


class _ImportHook:
    """A finder that leaves the search to the later finders, and adds a `_WrappingLoader` to their result."""

    def find_spec(self, name: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _WRAPPERS or target is not None:  # a reloaded package keeps its classes
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                spec.loader = _WrappingLoader(spec.loader)  # type: ignore[assignment]  # a proxy
                return spec
        return None


class _WrappingLoader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader  # some tools look at its class
        self._loader.exec_module(module)
        _WRAPPERS[module.__name__](module)


def install() -> None:
    """Wrap the classes that have been imported, and arrange that for the others. Called once, by `outbox`."""
    for name, wrap in _WRAPPERS.items():
        if sys.modules.get(name):
            wrap(importlib.import_module(name))  # which waits for an import in another thread
    sys.meta_path.insert(0, _ImportHook())
