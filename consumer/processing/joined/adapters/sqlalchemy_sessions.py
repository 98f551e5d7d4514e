"""Follow the Sessions of a handler call: defer their hooks, and find work that they leave behind."""

from __future__ import annotations

import operator
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import Context, copy_context
from functools import cached_property, partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy.exc import IllegalStateChangeError
from sqlalchemy.orm import InstanceState, Session, SessionTransaction

from consumer.processing.joined.hook_state import AttributeHistory, is_container
from consumer.processing.joined.leftovers import STILL_IN_USE
from consumer.processing.joined.loan import Hook, Loan

_SESSION_ATTRIBUTES = frozenset({*vars(Session()), *dir(Session)} - {"info"})
Listeners = list[Callable[..., None]]


class TrackedSession:
    """A Session that has begun a transaction during the call.

    Args:
        hook_scope: Returns the context of each deferred hook.

    Attributes:
        is_separate: It was first used inside `separate_transaction`.
        is_foreign: It uses only another database.
        is_lent: It has used the event's transaction.
        context: Where it last began a transaction.
        rollback_hooks: The calls of its rollback listeners, in case the event fails.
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
        self.context: Context | None = None
        self.rollback_hooks: list[Hook] = []
        self._restores: list[Callable[[], None]] = []  # of the commit hooks since the last rollback hook
        self.history = AttributeHistory(session, lambda name: name not in _SESSION_ATTRIBUTES)
        self._keys_before_commit: set[object] = set()
        self._committed: SessionTransaction | None = None

    @property
    def is_ours(self) -> bool:
        """Whether it may have used the consumer's database, in the event's transaction or apart from it."""
        return self.is_lent or not self.is_foreign

    @property
    def is_joined(self) -> bool:
        """Whether its commits belong to the event's transaction."""
        return self.is_lent or not (self.is_separate or self.is_foreign)

    def before_commit(self) -> None:
        self._keys_before_commit = set(self._session.info)

    def defer_after_commit(self, listeners: Listeners) -> None:
        session = self._session
        savepoint = session.get_nested_transaction()
        self._committed = savepoint or session.get_transaction()
        self._defer(listeners, (), savepoint, self._changed_values())
        # Remove what the commit's listeners have left, or the next commit could not be seen to set it again. After a
        # savepoint, they may still be filling a container for the transaction's hook.
        left_by_listeners = session.info.keys() - self._keys_before_commit
        if removed := [key for key in left_by_listeners if not (savepoint and is_container(session.info[key]))]:
            for key in removed:
                del session.info[key]
            self.history.skip_changes()

    def defer_transaction_end(self, listeners: Listeners, transaction: SessionTransaction) -> bool:
        """Defer the listeners if they follow deferred ones, whose results they often use. Return whether they do."""
        if transaction is self._committed:
            self._defer(listeners, (transaction,), self._session.get_nested_transaction(), {})
        return transaction is self._committed

    def defer_rollback(self) -> None:
        """Prepare to tell the listeners that the event's failure has undone the Session's current transaction."""
        dispatch = self._session.dispatch
        if not (dispatch.after_rollback or dispatch.after_soft_rollback):
            return
        transaction = self._session.get_transaction()
        soft_listeners = list(dispatch.after_soft_rollback)

        def after_soft_rollback(session: Session) -> None:
            for listener in soft_listeners:
                listener(session, transaction)

        call = partial(self._call, [*dispatch.after_rollback, after_soft_rollback], (), None, self._restores)
        self._restores = []
        self.rollback_hooks.append(Hook(call, self.context or copy_context()))

    def abandon(self) -> None:
        """Note that the handler has failed while the Session's transaction was open."""
        self._restores.append(self.history.record())
        self.defer_rollback()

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
        self.context = None
        self.rollback_hooks.clear()

    def _defer(self, listeners: Listeners, arguments: tuple[object, ...], savepoint: Any, values: Any) -> None:
        restores: list[Callable[[], None]] = [self.history.record(), partial(_restore_values, values)]
        self._restores += restores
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


def _restore_values(values: dict[InstanceState[Any], dict[str, Any]]) -> None:
    for state, loaded in values.items():
        state.dict.update(loaded)
