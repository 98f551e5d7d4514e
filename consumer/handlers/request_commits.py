"""Remember which Sessions have committed in a Flask request. SQLAlchemy does not, and ``delay`` may follow the commit.

Only a request's Session gets an ``after_commit`` listener, because a worker must defer such listeners, at a cost.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session, sessionmaker

from consumer.handlers import separate_commit
from outbox.postgres.discarded import flask_in_request

_followed: WeakSet[type[Session]] = WeakSet()
_has_committed: WeakKeyDictionary[Session, bool] = WeakKeyDictionary()


def follow(scoped: scoped_session[Any]) -> None:
    """Listen to the Sessions of a consumer's ``database``."""
    factory: object = scoped.session_factory
    session_class = factory.class_ if isinstance(factory, sessionmaker) else Session  # a function may return any
    if session_class not in _followed:
        _followed.add(session_class)
        event.listen(session_class, "after_begin", on_begin)


def has_committed(session: Session) -> bool:
    """Return whether the Session has committed in a request. A savepoint does not count."""
    return _has_committed.get(session, False)


def on_begin(session: Session, _transaction: SessionTransaction, connection: Connection) -> None:
    """The listener that `follow` adds. It does nothing in a handler."""
    if flask_in_request() and session not in _has_committed and not separate_commit.is_lent(connection):
        _has_committed[session] = False
        event.listen(session, "after_commit", _on_commit)


def _on_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        _has_committed[session] = True
