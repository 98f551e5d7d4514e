"""Run handlers in a Flask app context, with Flask-SQLAlchemy's ``db.session`` in the event's transaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any

from flask import Flask, appcontext_pushed, g, has_app_context
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.session import Session as ExtensionSession
from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session

from consumer.handlers import Consumer
from consumer.handlers.session_config import SessionConfig
from consumer.handlers.table import Wrapper
from consumer.processing.calls.wrapper import Wrapped
from consumer.processing.own.sessions import HandlerSession, before_commit, is_select, mark_committed
from outbox.errors import HandlerMisuse, SettingsError
from outbox.postgres import drivers

__all__ = ["init_app"]

_current: ContextVar[_AppBinding | None] = ContextVar("flask_binding", default=None)


def init_app(consumer: Consumer, app: Flask) -> None:
    """Give each of the consumer's handler calls a new app context, in which ``db.session`` is the handler's Session.

    Teardown functions run after the handler, inside the event's transaction. Models with another ``__bind_key__`` can
    be read, but writing them fails the event. Handlers may be registered before or after this call. A later call
    replaces the app, and any ``session_factory``.

    Args:
        app: An app on which ``db.init_app`` has been called. Its default database must be the consumer's.

    Raises:
        SettingsError: The app does not use Flask-SQLAlchemy, or has no default database.
    """
    if consumer.database is not None:
        raise SettingsError(f"consumer {consumer.name}: database replaces init_app; remove this call")
    db = app.extensions.get("sqlalchemy")
    if not isinstance(db, SQLAlchemy):
        raise SettingsError(f"Flask app {app.name!r} has no Flask-SQLAlchemy extension; call db.init_app(app) first")
    with app.app_context():
        engine = db.engines.get(None)
    if engine is None:
        raise SettingsError(f"Flask app {app.name!r} has no default database; set SQLALCHEMY_DATABASE_URI")
    registry = db.session.registry
    if not isinstance(registry.createfunc, _SessionFactory):
        registry.createfunc = _SessionFactory(db.session, registry.createfunc)
    appcontext_pushed.connect(_on_push)
    config = SessionConfig.from_factory(db.session.session_factory).with_class(_FlaskSession)
    config = replace(config, framework_options={"flask_app": app}, framework_engine=engine)
    wrapper = partial(_in_app_context, app, db.session)
    consumer.set_session_config(replace(config, outer_wrapper=wrapper))


def _in_app_context(
    app: Flask, scoped: scoped_session[Any], wrapper: Wrapper | None, argument: object, session: _FlaskSession | None
) -> Iterator[None]:
    """Wrap a handler call and the application's own wrapper. `session` is None for a job without a transaction."""
    with app.app_context() if session is None else _AppBinding(app, scoped, session):
        with Wrapped(wrapper, argument, session) if wrapper else nullcontext():
            yield
        if session is not None:
            before_commit(session)  # the wrapper's changes, which Flask-SQLAlchemy's teardown would discard
            mark_committed(session)
            session.is_tearing_down = True


class _FlaskSession(HandlerSession):
    """A handler's Session that all app contexts of the call share."""

    is_tearing_down = False

    def __init__(self, *, flask_app: Flask, **options: Any) -> None:
        super().__init__(**options)
        self._flask_app = flask_app

    def hook_context(self) -> AbstractContextManager[object]:
        return self._flask_app.app_context()

    def rollback(self) -> None:
        """Teardown functions may roll back unconditionally, which in a view does not undo committed work."""
        if not self.is_tearing_down or self.has_uncommitted_work or not self.is_active:
            super().rollback()

    def close(self) -> None:
        """Keep the objects attached: a nested app context ends with this call, and the handler may still use them."""
        if self.has_uncommitted_work:
            self.rollback()

    def accept_work(self) -> None:
        """Flush, so that the end of a nested app context discards only the work done in it."""
        if self.is_active:
            drivers.flush(self)
            self._may_have_written = self._commit_called = False

    def connection(self, bind_arguments: Any = None, execution_options: Any = None) -> Connection:
        """Route an explicit ``bind`` too, which the inherited method would use without calling `get_bind`."""
        return super().connection({"bind": self.get_bind(**(bind_arguments or {}))}, execution_options)

    def other_engine(self, mapper: Any, clause: Any, bind: Any) -> Engine | None:
        if not has_app_context() or len(engines := self._flask_app.extensions["sqlalchemy"].engines) == 1:
            return None
        # Not an override's routing: a read replica of the default database would leave the transaction.
        engine = ExtensionSession.get_bind(self, mapper, clause, bind).engine  # type: ignore[arg-type]  # a sibling base
        key = next((key for key, each in engines.items() if each is engine), None)
        if key is None:
            return None
        if not is_select(clause):
            raise HandlerMisuse(
                f"db.session cannot write to bind {key!r} in a handler, because the event's transaction covers only "
                f"the default database. Use Session(db.engines[{key!r}]), and make the write safe to repeat"
            )
        return engine


class _AppBinding:
    """The app context of one handler call, in which `scoped` refers to `session`."""

    def __init__(self, app: Flask, scoped: scoped_session[Any], session: _FlaskSession) -> None:
        self.scoped, self.session = scoped, session
        self.is_open = False
        self._context = app.app_context()
        self._is_pushed = False
        #: The registry's keys during the call, and the Session that each had before.
        self._previous: dict[object, Session | None] = {}

    def __enter__(self) -> None:
        self._token, self.is_open = _current.set(self), True
        try:
            self._context.push()
        except BaseException as error:  # from a signal receiver; the context is pushed nevertheless
            self.__exit__(None, error, None)
            raise
        self._is_pushed = True

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        try:
            self._context.pop(error)
        finally:
            self.is_open = False  # tasks that the handler started keep a copy of the context
            _current.reset(self._token)
            # A teardown function that raises, or that runs after Flask-SQLAlchemy's, leaves an entry behind.
            sessions = self.scoped.registry.registry
            for key, previous in self._previous.items():
                if previous is not None:
                    sessions[key] = previous
                elif sessions.get(key) is self.session:
                    del sessions[key]

    @property
    def is_current(self) -> bool:
        """Whether the call's app context is the current one. It remains so in threads and tasks that outlive it."""
        return has_app_context() and g == self._context.g

    def join(self) -> None:
        """Bind the app context that was just pushed."""
        registry = self.scoped.registry
        previous = registry() if registry.has() else None
        self._previous.setdefault(registry.scopefunc(), None if previous is self.session else previous)
        registry.set(self.session)
        if self._is_pushed:  # a nested context
            self.session.accept_work()


class _SessionFactory:
    """Returns the handler's Session again after ``db.session.remove()``, and refuses a new one after the call."""

    def __init__(self, scoped: scoped_session[Any], create: Callable[[], Session]) -> None:
        self._scoped, self._create = scoped, create

    def __call__(self) -> Any:
        binding = _current.get()
        if binding is None or binding.scoped is not self._scoped:
            return self._create()
        if binding.is_open:
            return binding.session
        if binding.is_current:  # a new Session would commit work that the event's retry repeats
            raise HandlerMisuse("db.session was used by a thread or task after its handler had ended")
        return self._create()


def _on_push(_app: Flask, **_: object) -> None:
    if (binding := _current.get()) and binding.is_open:
        binding.join()
