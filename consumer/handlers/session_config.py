"""The class and options of a handler's Session, from ``session_factory`` and the handler's annotation."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Any, get_args, get_origin

from sqlalchemy import Engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from outbox.errors import SettingsError


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """The classes and options of a handler's Session.

    The sessionmaker is read at each use, because applications call its ``configure()`` as late as in the lifespan.

    Attributes:
        maker: The application's sessionmaker or async_sessionmaker.
        sync_classes, async_classes: The Session and AsyncSession classes that ``configure()`` cannot change.
        framework_options, framework_engine: A framework's values, which take precedence over the sessionmaker's.
        scoped: A scoped_session that refers to the handler's Session during the call.
        outer_wrapper: A framework's context for the call. It takes the application's ``around`` wrapper (or None),
            followed by that wrapper's arguments.
    """

    maker: Any = None
    sync_classes: tuple[type, ...] = ()
    async_classes: tuple[type, ...] = ()
    framework_options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    framework_engine: Engine | None = None
    scoped: scoped_session[Any] | None = None
    outer_wrapper: Callable[[Any, Any, Any], Iterator[None]] | None = None

    @property
    def classes(self) -> tuple[type, ...]:
        """The Session classes to derive from."""
        kind: Any = self._keywords.get("sync_session_class")
        kind = kind.class_ if isinstance(kind, sessionmaker) else kind
        return (kind, *self.sync_classes) if Session in getattr(kind, "__mro__", ()) else self.sync_classes

    @property
    def options(self) -> dict[str, Any]:
        """Keyword arguments of the Session."""
        options = {**self._keywords, **self.framework_options}
        for name in ("bind", "binds", "sync_session_class"):
            options.pop(name, None)
        return options

    @property
    def engine(self) -> Engine | None:
        """The factory's engine. Only its settings are used. Raises SettingsError if the factory spans several."""
        return self.framework_engine or _only_engine(self._keywords)

    @property
    def _keywords(self) -> Mapping[str, Any]:
        return self.maker.kw if self.maker else {}

    def wrap(self, around: Callable[[Any, Any], Any] | None) -> Callable[[Any, Any], Any] | None:
        """Return the application's ``around`` wrapper, nested inside the framework's `outer_wrapper` if that is set."""
        return partial(self.outer_wrapper, around) if self.outer_wrapper else around

    @classmethod
    def from_factory(cls, factory: Any) -> SessionConfig:
        """Read a sessionmaker, async_sessionmaker, scoped_session or Session subclass.

        Raises:
            SettingsError: The factory is none of these, or spans several engines.
        """
        if factory is None:
            return cls()
        if isinstance(factory, scoped_session):
            if _is_flask_sqlalchemy(factory):
                raise SettingsError(
                    "session_factory is Flask-SQLAlchemy's db.session, which needs an app context; pass "
                    "database=db instead"
                )
            return replace(cls.from_factory(factory.session_factory), scoped=factory)
        if isinstance(factory, type) and (config := cls().with_class(factory)).classes:
            return config
        if not isinstance(factory, (sessionmaker, _asyncio_class("async_sessionmaker"))):
            raise SettingsError(
                "session_factory must be a sessionmaker, async_sessionmaker, scoped_session or Session subclass, "
                f"not {type(factory).__name__}"
            )
        _only_engine(factory.kw)
        return cls(factory).with_class(factory.class_)

    def with_class(self, kind: Any) -> SessionConfig:
        """Add `kind` if it is a Session or AsyncSession class; ignore any other annotation."""
        if get_origin(kind) is Annotated:
            kind = get_args(kind)[0]
        ancestors = getattr(kind, "__mro__", ())
        if Session in ancestors:
            return replace(self, sync_classes=(*self.sync_classes, kind))
        if _asyncio_class("AsyncSession") in ancestors:
            return replace(self, async_classes=(*self.async_classes, kind)).with_class(kind.sync_session_class)
        return self


def _only_engine(keywords: Mapping[str, Any]) -> Engine | None:
    """Return the engine in a sessionmaker's keywords. Raises SettingsError unless it would use one transaction."""
    engines = {keywords.get("bind"), *(keywords.get("binds") or {}).values()} - {None}
    if len(engines) > 1 or keywords.get("twophase"):
        raise SettingsError(
            "session_factory uses several engines or two-phase commit, but a handler has one transaction in the "
            "consumer's database; pass a sessionmaker for that database only"
        )
    bind: Any = engines.pop() if engines else None
    return None if bind is None else getattr(bind, "sync_engine", bind.engine)


def _is_flask_sqlalchemy(scoped: scoped_session[Any]) -> bool:
    extension = getattr(sys.modules.get("flask_sqlalchemy"), "SQLAlchemy", ())
    return isinstance(getattr(scoped.session_factory, "kw", {}).get("db"), extension)


def _asyncio_class(name: str) -> Any:
    """Return a class of `sqlalchemy.ext.asyncio`, or () if that is not loaded. Importing it would require greenlet."""
    return getattr(sys.modules.get("sqlalchemy.ext.asyncio"), name, ())
