"""The Session that a handler receives, and its commit hooks.

Service functions may commit it: that runs the before_commit hooks and flushes. The real COMMIT and the after_commit
hooks follow when the handler returns. SQLAlchemy has no documented way to fire hooks, so this module uses
``Session.dispatch``.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import sqlalchemy
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.orm.exc import FlushError

from consumer.handlers.session_config import SessionConfig
from consumer.processing.own.guard import ABORTED, ROLLED_BACK
from outbox.errors import HandlerMisuse

#: As in Session.commit(): flush hooks may create more changes, but not indefinitely.
_MAX_FLUSHES = 100


class HandlerSession(Session):
    """A Session inside the consumer's transaction."""

    _commit_called = False
    #: Since the start or the last commit(), the connection was used for something other than a SELECT.
    _may_have_written = False
    _work_discarded = False

    def begin(self, nested: bool = False) -> Any:
        return super().begin(nested=True) if nested else _BeginBlock(self)

    def commit(self) -> None:
        """Do everything that precedes a COMMIT, and expire objects, but leave the transaction open."""
        _prepare_commit(self)
        mark_committed(self)
        if self.expire_on_commit:
            self.expire_all()

    def rollback(self) -> None:
        """Roll back. The ledger row is part of the transaction, so the event fails even if the handler returns."""
        self._work_discarded = True
        super().rollback()

    def close(self) -> None:
        """Release the objects. Closing with uncommitted work discards that work, so it is a rollback."""
        if self.has_uncommitted_work:
            self.rollback()
        elif self._commit_called and has_after_commit_hooks(self):
            self.expire_all()  # the hooks have yet to run, and could not load detached objects
        else:
            self.expunge_all()

    def reset(self) -> None:
        self.close()

    def invalidate(self) -> None:
        self.rollback()

    @property
    def has_uncommitted_work(self) -> bool:
        """Whether the handler has written or changed objects since its last commit()."""
        return self._may_have_written or _has_changes(self)

    def hook_context(self) -> AbstractContextManager[object]:
        """Return the context of the hooks that follow the transaction. `consumer.flask` overrides it."""
        return nullcontext()

    def other_engine(self, mapper: Any, clause: Any, bind: Any) -> sqlalchemy.Engine | None:
        """Return the engine of a statement that belongs to another database. `consumer.flask` overrides it."""
        return None


class _BeginBlock:
    """The result of ``session.begin()``: ends with the session's commit() or rollback()."""

    nested = False

    def __init__(self, session: Session) -> None:
        self.session = session
        self.commit = session.commit
        self.rollback = session.rollback

    def __enter__(self) -> _BeginBlock:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.rollback()


class _WithheldListeners(_ListenerCollection[Session]):
    """A Session's after_commit listeners, which only `close_session` runs.

    SQLAlchemy would also run them when a savepoint is released, although the transaction can still roll back.
    """

    __slots__ = ()

    def __call__(self, *_: object, **__: object) -> None:
        pass


class ScopedBinding:
    """A context in which a scoped_session refers to the handler's Session, even after its ``remove()``."""

    _lock = threading.Lock()

    def __init__(self, scoped: scoped_session[Any], session: Session) -> None:
        self._registry = scoped.registry
        self._session = session
        with self._lock:
            create = self._registry.createfunc
            if not isinstance(create, _ScopedFactory):  # the first binding of this scoped_session
                create = _ScopedFactory(create)
            self._factory = create
            self._registry.createfunc = self._factory

    def __enter__(self) -> None:
        self._previous = self._registry() if self._registry.has() else None
        self._registry.set(self._session)
        self._factory.session = self._session

    def __exit__(self, *_: object) -> None:
        self._factory.session = None
        self._registry.clear()
        if self._previous:
            self._registry.set(self._previous)


class _ScopedFactory(threading.local):
    """Returns the Session of the handler running in this thread, or else a new one from the application's factory."""

    session: Session | None = None

    def __init__(self, create: Callable[[], Session]) -> None:
        self._create = create

    def __call__(self) -> Session:
        return self.session or self._create()


def open_session(config: SessionConfig, connection: sqlalchemy.Connection) -> HandlerSession:
    """Create a Session that joins the connection's transaction."""
    engine = config.engine
    if engine and (schemas := engine.get_execution_options().get("schema_translate_map")):
        connection.execution_options(schema_translate_map=schemas)
    # close_resets_only: a reference that outlives the handler must not reach the next event's transaction.
    ours = {"bind": connection, "join_transaction_mode": "rollback_only", "autobegin": True, "close_resets_only": False}
    session = _session_class(config.classes)(**{**config.options, **ours})
    # In place, because SQLAlchemy's registry refers to the collection of a listener that the constructor added.
    session.dispatch.after_commit.for_modify(session.dispatch).__class__ = _WithheldListeners
    return session


def before_commit(session: HandlerSession) -> None:
    """Run the before_commit hooks and flush, unless the handler's own commit() has left nothing to do.

    Raises:
        HandlerMisuse: The handler discarded its work or left the transaction aborted.
    """
    pending = not session._commit_called or session.has_uncommitted_work
    if pending and session.is_active and not session._work_discarded:
        _prepare_commit(session)
    if session._work_discarded:
        raise HandlerMisuse(ROLLED_BACK)
    if not session.is_active:
        raise HandlerMisuse(ABORTED)


def mark_committed(session: HandlerSession) -> None:
    """Record that all work has been flushed for the commit, so that closing the Session now discards nothing."""
    session._commit_called = True
    session._may_have_written = False


def has_after_commit_hooks(session: Session) -> bool:
    return bool(session.dispatch.after_commit or session.dispatch.after_transaction_end)


def close_session(session: HandlerSession, *, committed: bool | None) -> None:
    """Run the hooks that follow a COMMIT or ROLLBACK (neither if `committed` is None), and close the Session."""
    hooks = session.dispatch
    try:
        if committed and hooks.after_commit:
            with session.hook_context():
                for hook in hooks.after_commit:
                    hook(session)
        elif committed is False and (transaction := session.get_transaction()):
            has_rollback_hooks = hooks.after_rollback or hooks.after_soft_rollback
            with session.hook_context() if has_rollback_hooks else nullcontext():
                if session.is_active:  # a failed flush has already run this hook
                    hooks.after_rollback(session)
                hooks.after_soft_rollback(session, transaction)
    finally:
        Session.close(session)


def most_derived(*classes: type) -> tuple[type, ...]:
    """Return the classes without repeats and without ancestors of the others, for use as base classes."""
    unique = dict.fromkeys(classes)
    return tuple(kind for kind in unique if not any(other is not kind and issubclass(other, kind) for other in unique))


@cache
def _session_class(classes: tuple[type, ...]) -> type[HandlerSession]:
    def get_bind(self: HandlerSession, mapper: Any = None, clause: Any = None, bind: Any = None, **_: object) -> object:
        if engine := self.other_engine(mapper, clause, bind):
            return engine
        if not is_select(clause):
            self._may_have_written = True
        return self.bind  # a routing Session must not leave the transaction

    # HandlerSession comes last, so that an overridden commit() runs and reaches it through super().
    return type("HandlerSession", most_derived(*classes, HandlerSession), {"get_bind": get_bind})


def is_select(clause: object) -> bool:
    if isinstance(clause, sqlalchemy.TextClause):
        return clause.text.lstrip()[:6].lower() == "select"
    return getattr(clause, "is_select", False)


def _prepare_commit(session: Session) -> None:
    session.dispatch.before_commit(session)  # before the flush: hooks inspect session.new and session.dirty
    while savepoint := session.get_nested_transaction():
        savepoint.commit()
    for _ in range(_MAX_FLUSHES):
        session.flush()
        if not (session.dispatch.after_flush or session.dispatch.after_flush_postexec) or not _has_changes(session):
            return
    raise FlushError(
        f"flush hooks still create changes after {_MAX_FLUSHES} flushes; check for a hook that always modifies objects"
    )


def _has_changes(session: Session) -> bool:
    return bool(session.new or session.dirty or session.deleted)


def has_statement_listeners(session: Session, connection: sqlalchemy.Connection) -> bool:
    """Return whether bypassing SQLAlchemy would hide a statement from a listener, a subclass or the log."""
    # SQLAlchemy has no documented way to ask whether an event has listeners.
    orm = session.dispatch
    core = connection.dispatch
    return bool(
        type(session).execute is not Session.execute
        or (orm.do_orm_execute or orm.after_transaction_end)
        or any(map(_is_application_listener, (*orm.after_begin, *orm.after_transaction_create)))
        or (orm.after_rollback or orm.after_soft_rollback)
        or (core.before_execute or core.after_execute or core.before_cursor_execute or core.after_cursor_execute)
        or connection.engine.echo
    )


def _is_application_listener(listener: object) -> bool:
    """Return whether the application added the listener. `consumer.processing.joined` adds its own to every Session."""
    return not str(getattr(listener, "__module__", "")).startswith("consumer.processing.")
