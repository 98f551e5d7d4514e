"""Follow the Sessions of a handler call: defer their hooks, and find work that they leave behind."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from functools import cached_property, partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection
from sqlalchemy.exc import IllegalStateChangeError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from consumer.processing.lending.hook_state import AttributeHistory
from consumer.processing.lending.leftovers import STILL_IN_USE
from consumer.processing.lending.loan import Hook, Loan
from consumer.processing.lending.pending_commits import (
    SESSION_ATTRIBUTES,
    Entry,
    PendingCommits,
    containers_in,
    containers_of,
    entries,
    is_unset,
)
from consumer.processing.lending.snapshots import Snapshot, is_container
from outbox.errors import HandlerMisuse
from outbox.loggers import Logger
from outbox.postgres.discarded import has_unflushed_changes, writes_of
from outbox.postgres.session_connections import open_connections

_log = Logger("consumer.process")

_ABSENT = object()
#: The causes of the warnings that this process has logged.
_reported: set[str] = set()
Listeners = list[Callable[..., None]]


class TrackedSession:
    """A Session that has begun a transaction during the call.

    Args:
        hook_scope: Returns the context of each deferred hook.

    Attributes:
        is_separate: It was first used inside `separate_transaction`.
        is_foreign: It uses only another database.
        is_lent: It has used the event's transaction.
        other_connections: Those of other engines, on which it has begun a transaction.
        context: Where it last began a transaction.
        rollback_hooks: The calls of its rollback listeners, in case the event fails.
        pending: Its commits, once the listeners of one have been deferred.
    """

    def __init__(
        self, session: Session, loan: Loan, hook_scope: Callable[[], AbstractContextManager[object]], is_separate: bool
    ) -> None:
        self._session = session
        self._loan = loan
        self._hook_scope = hook_scope
        self.is_separate = is_separate
        self.is_foreign = False
        self.is_lent = False
        self.other_connections: list[Connection] = []
        self.context: Context | None = None
        self.rollback_hooks: list[Hook] = []
        self._restores: list[Callable[[], None]] = []  # of the commit hooks since the last rollback hook
        self.history = AttributeHistory(session, lambda name: name == "info" or name not in SESSION_ATTRIBUTES)
        self.pending: PendingCommits | None = None
        self._initial: dict[Entry, Snapshot] | None = None  # see `PendingCommits`
        self._committed: SessionTransaction | None = None
        self._listener_state = _ListenerState(session)
        self._advice: dict[str, str] = {}  # by cause. It waits for `finish`, because a log handler may use the Session

    @property
    def is_ours(self) -> bool:
        """Whether it may have used the consumer's database, in the event's transaction or apart from it."""
        return self.is_lent or not self.is_foreign

    @property
    def is_joined(self) -> bool:
        """Whether its commits belong to the event's transaction."""
        return self.is_lent or not (self.is_separate or self.is_foreign)

    def begin(self) -> None:
        if self._initial is None and self._session.dispatch.after_commit:
            self._initial = containers_of(self._session)

    def before_commit(self, listeners: Iterable[Callable[..., None]]) -> None:
        """Prepare for a commit, whose other ``before_commit`` listeners are `listeners`."""
        if self.pending:
            self.pending.restore_state()
            self._warn_of_repeated_work(list(listeners))
        self._listener_state.before_commit()

    def defer_after_commit(self, listeners: Listeners) -> None:
        session = self._session
        savepoint = session.get_nested_transaction()
        self._committed = savepoint or session.get_transaction()
        self._defer(listeners, (), savepoint, self._changed_values())
        if self._listener_state.unset(is_savepoint=savepoint is not None):
            self.history.skip_changes()
        self.pending = self.pending or PendingCommits(self._advise, self._initial or {})
        self.pending.add(session, savepoint and savepoint.parent)

    def defer_transaction_end(self, listeners: Listeners, transaction: SessionTransaction) -> bool:
        """Defer the listeners if they follow deferred ones, whose results they often use. Return whether they do."""
        if transaction is self._committed:
            self._defer(listeners, (transaction,), self._session.get_nested_transaction(), {})
        return transaction is self._committed

    def defer_rollback(self, *, is_recorded: bool) -> None:
        """Prepare to tell the listeners that the event's failure has undone the Session's current transaction.

        Args:
            is_recorded: A commit hook has recorded the transaction's state.
        """
        dispatch = self._session.dispatch
        if not (dispatch.after_rollback or dispatch.after_soft_rollback):
            return
        if not is_recorded:
            self._restores.append(self.history.record())
        transaction = self._session.get_transaction()
        soft_listeners = list(dispatch.after_soft_rollback)

        def after_soft_rollback(session: Session) -> None:
            for listener in soft_listeners:
                listener(session, transaction)

        call = partial(self._call, [*dispatch.after_rollback, after_soft_rollback], (), None, self._restores)
        self._restores = []
        self.rollback_hooks.append(Hook(call, self.context or copy_context()))

    def release(self) -> None:
        """Return the Session's connections, so that it can be used after the call. Its objects stay loaded."""
        try:
            while transaction := self._session.get_nested_transaction() or self._session.get_transaction():
                transaction.close()
        except IllegalStateChangeError:  # a leftover is in one of its methods; raising would hide the handler's error
            self._loan.fail(STILL_IN_USE)

    def finish(self) -> None:
        """Restore the Session's final state, and drop the contexts, whose reference cycles would keep it in memory."""
        self.history.finish()
        self._listener_state.close()
        self.context = None
        self.rollback_hooks.clear()
        for cause, text in self._advice.items():
            if cause not in _reported:
                _reported.add(cause)
                _log.warning("%s", text, extra={"action": "handler_advice"})

    def _advise(self, cause: str, text: str) -> None:
        self._advice[cause] = text

    def _warn_of_repeated_work(self, listeners: Listeners) -> None:
        if not listeners:
            return
        names = ", ".join(map(_function_name, listeners))
        self._advise(
            names,
            f"a Session with before_commit listeners ({names}) committed again while its after_commit listeners were "
            "waiting for the event's commit. If an after_commit listener clears what a before_commit listener writes, "
            "the earlier commit's work was written twice: clear it in before_commit, commit only once, or use a new "
            "Session after each commit",
        )

    def _defer(self, listeners: Listeners, arguments: tuple[object, ...], savepoint: Any, values: Any) -> None:
        restores: list[Callable[[], None]] = [self.history.record(), partial(_restore_values, values)]
        self._restores += restores
        listeners = [*listeners, refuse_uncommitted]
        self._loan.hooks.append(Hook(partial(self._call, listeners, arguments, savepoint, restores)))

    def _call(
        self,
        listeners: Listeners,
        arguments: tuple[object, ...],
        savepoint: SessionTransaction | None,
        restores: list[Callable[[], None]],
    ) -> None:
        session = self._session
        for restore in restores:
            restore()
        session._nested_transaction = savepoint  # listeners ask in_nested_transaction()
        try:
            with self._hook_scope():
                for listener in listeners:
                    listener(session, *arguments)
        finally:
            session._nested_transaction = None
            self.release()

    @cached_property
    def _values(self) -> WeakKeyDictionary[InstanceState[Any], dict[str, Any]]:
        """The attributes that `_changed_values` last returned for each object."""
        return WeakKeyDictionary()

    def _changed_values(self) -> dict[InstanceState[Any], dict[str, Any]]:
        """Copy the objects' loaded attributes. Hooks read them, but run after they were expired and detached."""
        changed = {}
        for state in self._session.identity_map.all_states():
            loaded = state.dict
            known = self._values.get(state, {})
            if not all(map(operator.is_, loaded.values(), map(known.get, loaded))):
                changed[state] = self._values[state] = dict(loaded)
        return changed


class _ListenerState:
    """What listeners have set in a Session while it flushed or committed.

    A commit's listeners would remove it. If it stayed, the next transaction would add its work to the same object, or
    its commit could not be seen to set the same key again.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._before_commit: dict[Entry, Any] = {}
        self._earlier: dict[Entry, Any] = {}  # for each entry that a flush has set, the value that it replaced
        self._wraps_flush = bool(session.dispatch.after_commit) and "flush" not in vars(session)
        if self._wraps_flush:  # no event marks the end of every flush
            vars(session)["flush"] = partial(self._flush, session.flush)

    def before_commit(self) -> None:
        self._before_commit = entries(self._session)

    def unset(self, *, is_savepoint: bool) -> bool:
        """Remove what belongs to the commit that has just ended. Return whether there was anything."""
        self._note_changes(self._before_commit)
        removed = [entry for entry, value in entries(self._session).items() if self._ends(entry, value, is_savepoint)]
        for entry in removed:
            earlier = self._earlier.pop(entry)
            if earlier is _ABSENT:
                del entry.owner(self._session)[entry.name]
            else:
                entry.owner(self._session)[entry.name] = earlier
        if not is_savepoint:
            self._earlier.clear()
        return bool(removed)

    def close(self) -> None:
        if self._wraps_flush:
            vars(self._session).pop("flush", None)

    def _ends(self, entry: Entry, value: object, is_savepoint: bool) -> bool:
        if entry not in self._earlier:
            return False
        is_new_key = not entry.is_attribute and entry not in self._before_commit
        if is_savepoint:  # listeners may ignore it, and still be collecting work for the transaction
            return is_new_key and not containers_in(value)
        # The history can divide a container, and a counter or flag may be meant to outlast the transaction.
        return is_new_key or (not is_container(value) and bool(containers_in(value)))

    def _flush(self, flush: Callable[..., None], *arguments: Any, **options: Any) -> None:
        before = entries(self._session)
        try:
            flush(*arguments, **options)
        finally:
            self._note_changes(before)

    def _note_changes(self, before: dict[Entry, Any]) -> None:
        for entry, value in entries(self._session).items():
            earlier = before.get(entry, _ABSENT)
            if value is not earlier and (earlier is _ABSENT or is_unset(earlier)):
                self._earlier[entry] = earlier


def _restore_values(values: dict[InstanceState[Any], dict[str, Any]]) -> None:
    for state, loaded in values.items():
        state.dict.update(loaded)


def has_unflushed_work(session: Session) -> bool:
    if session.new:
        return True
    if not session.identity_map:  # as after close(). The other collections are slow to build
        return False
    return has_unflushed_changes(session)


def refuse_uncommitted(session: Session, *_: object) -> None:
    """Fail a deferred commit hook that has left writes in a Session, which is about to be released."""
    if has_unflushed_work(session) or any(any(writes_of(each)) for each in open_connections(session)):
        raise HandlerMisuse(
            "a listener wrote through a session after the event's commit, and that write was discarded: write in a "
            "before_commit listener, or commit a new session"
        )


def _function_name(function: Any) -> str:
    function = getattr(function, "func", function)  # a partial
    named = function if hasattr(function, "__qualname__") else type(function)
    return f"{named.__module__}.{named.__qualname__}"
