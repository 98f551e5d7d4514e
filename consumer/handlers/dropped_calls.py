"""Fail a Flask request that would succeed although closing its Session has dropped a call of ``delay``.

A teardown function may still commit, so a call is known to be dropped only when its Session is closed. Flask tears a
request down before the server sends the response. A rollback states that the application wants to drop the call.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from outbox.errors import NoTransaction
from outbox.postgres import drivers
from outbox.postgres.discarded import FIRST_ERROR_STATUS, flask_in_request
from outbox.postgres.session_connections import entries, listen, open_connections
from outbox.postgres.sqlalchemy_endings import before_close

if TYPE_CHECKING:
    from flask import Response

#: The key of the WSGI environment with the `_Request`.
_REQUEST = "consumer.request"
#: The attribute of ``flask.g`` with each `_Request` that has made a call. Tests share one application context.
_REQUESTS = "_consumer_requests_with_calls"

_by_session: WeakKeyDictionary[Session, _JoinedCalls] = WeakKeyDictionary()


@dataclass(eq=False)
class _Request:
    has_failed: bool = False
    dropped_task: str | None = None


class RequestCall(NamedTuple):
    """A call of ``delay``, and the request that made it."""

    task: str
    request: _Request

    def note_dropped(self) -> None:
        self.request.dropped_task = self.task


def new_call(task: str) -> RequestCall:
    """Return a call of the current request."""
    flask = flask_in_request()
    flask.request_finished.connect(_on_response, weak=False)
    flask.request_tearing_down.connect(_on_request_end, weak=False)
    flask.appcontext_tearing_down.connect(_refuse_dropped, weak=False)
    request = flask.request.environ.setdefault(_REQUEST, _Request())
    flask.g.setdefault(_REQUESTS, set()).add(request)
    return RequestCall(task, request)


def follow(session: Session, call: RequestCall) -> None:
    """Note that the call depends on the commit of the Session's open transaction."""
    if session not in _by_session:
        _by_session[session] = _JoinedCalls(session)
    joined = _by_session[session]
    joined.calls.append(call)
    connections = open_connections(session)
    if len(connections) == 1:  # of several, one that has only read may fail without harm
        listen(connections.pop(), "commit", joined.on_commit)


def _on_response(app: object, response: Response, **_: object) -> None:
    if response.status_code >= FIRST_ERROR_STATUS:
        _note_failure()
    else:
        _refuse_dropped(app)


def _on_request_end(app: object, exc: BaseException | None = None, **_: object) -> None:
    if exc is not None:
        _note_failure()
    _refuse_dropped(app, exc)


def _note_failure() -> None:
    """A teardown function may yet make the request's first call."""
    from flask import request

    request.environ.setdefault(_REQUEST, _Request()).has_failed = True


def _refuse_dropped(_app: object, exc: BaseException | None = None, **_: object) -> None:
    from flask import g

    if exc is not None:
        return
    for request in g.get(_REQUESTS, ()):
        if request.dropped_task and not request.has_failed:
            request.has_failed = True
            raise NoTransaction(
                f"task {request.dropped_task}: the call of delay was dropped, because it belongs to a transaction that "
                "the request did not commit. Any uncommitted change of the Session counts, even one in a "
                "before_request function: call commit() after delay. To drop the call on purpose, call rollback()"
            )


class _JoinedCalls:
    """The calls in one Session's open transaction. It does not refer to the Session."""

    def __init__(self, session: Session) -> None:
        self.calls: list[RequestCall] = []
        #: The number of calls that precede each savepoint. One that is missing precedes all calls.
        self._earlier: WeakKeyDictionary[SessionTransaction, int] = WeakKeyDictionary()
        event.listen(session, "after_transaction_create", self._on_transaction_create)
        event.listen(session, "after_rollback", self._on_rollback)
        event.listen(session, "after_transaction_end", self._on_transaction_end)
        before_close(session)[__name__] = self._before_close

    def _on_transaction_create(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.nested:
            self._earlier[transaction] = len(self.calls)

    def _on_rollback(self, session: Session) -> None:
        """A failed flush rolls the transaction back too, but only ``rollback()`` or a block's end also ends it."""
        if savepoint := session.get_nested_transaction():
            del self.calls[self._earlier.get(savepoint, 0) :]

    def _on_transaction_end(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self.calls.clear()

    def on_commit(self, connection: Connection) -> None:
        """PostgreSQL answers the commit of a failed transaction with a rollback, and no error."""
        if drivers.has_failed(connection):
            self._note_dropped()

    def _before_close(self, session: Session) -> None:
        if self.calls and _close_rolls_back(session):
            self._note_dropped()

    def _note_dropped(self) -> None:
        for call in self.calls:
            call.note_dropped()


def _close_rolls_back(session: Session) -> bool:
    """It does not in autocommit mode, or if the Session has joined a transaction that other code ends."""
    if not all(is_ended_by_session for _, _, is_ended_by_session, _ in entries(session).values()):
        return False
    try:
        drivers.connection_of(session, "delay")
    except Exception as error:  # any other error comes from a failed transaction
        return not isinstance(error, NoTransaction)
    return True
