"""Fail an event whose handler leaves work in a Flask-SQLAlchemy session that is outside the event's transaction.

Without `consumer.flask`, ``db.session`` belongs to an app context that the application pushed itself. Flask-SQLAlchemy
discards its uncommitted work silently, and the event would count as applied.
Flask is imported only if the application has loaded Flask-SQLAlchemy.
"""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from consumer.processing.own.sessions import HandlerSession
from outbox.errors import HandlerMisuse

_current: ContextVar[_LostWorkCheck | None] = ContextVar("lost_work_check", default=None)


def refuse_lost_work(uncommitted: set[Connection]) -> AbstractContextManager[None]:
    """Return the context for a handler call. `uncommitted` is the live set of its `OtherConnections`."""
    if "flask_sqlalchemy" not in sys.modules:
        return nullcontext()
    return _LostWorkCheck(uncommitted)


class _LostWorkCheck:
    def __init__(self, uncommitted: set[Connection]) -> None:
        self._uncommitted = uncommitted
        self._sessions: dict[Session, list[Engine]] = {}
        self._is_lost = False
        self.is_running = False

    def __enter__(self) -> None:
        import flask

        if _on_push not in flask.appcontext_pushed.receivers.values():
            flask.appcontext_pushed.connect(_on_push, weak=False)
        if flask.has_app_context():
            self.watch(flask.current_app)
        self.is_running = True
        self._token = _current.set(self)

    def __exit__(self, kind: object, *_: object) -> None:
        self.is_running = False
        _current.reset(self._token)
        for session, engines in self._sessions.items():
            vars(session).pop("close", None)
            if has_unflushed_work(session) or any(each.engine in engines for each in self._uncommitted):
                session.rollback()  # the context outlives the call, and a later handler must not commit this work
                self._is_lost = True
        if self._is_lost and kind is None:
            raise HandlerMisuse(
                "the handler left uncommitted work in Flask-SQLAlchemy's db.session, which is outside the event's "
                "transaction: pass Consumer(database=db)"
            )

    def watch(self, app: Any) -> None:
        """Observe the session of the current app context, unless it holds work from before the call."""
        db = app.extensions.get("sqlalchemy")
        if not hasattr(type(db), "engines"):  # absent, or another extension with that key
            return
        session = db.session()
        if not (isinstance(session, HandlerSession) or session in self._sessions or has_unflushed_work(session)):
            self._sessions[session] = list(db.engines.values())
            session.close = partial(self._close, session)  # no event precedes close(), which forgets the changes

    def _close(self, session: Session) -> None:
        unflushed = has_unflushed_work(session)
        open_before = len(self._uncommitted)
        type(session).close(session)
        is_unwinding = sys.exc_info()[0] is not None  # an exception discards the work on purpose
        if not is_unwinding and (unflushed or len(self._uncommitted) < open_before):
            self._is_lost = True


def _on_push(app: Any, **_: object) -> None:
    check = _current.get()
    if check and check.is_running:
        check.watch(app)


def has_unflushed_work(session: Session) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))
