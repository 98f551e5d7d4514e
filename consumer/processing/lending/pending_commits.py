"""Keep the work of a Session's commits from the listeners of its later rollbacks.

In a direct call, a commit's listeners remove their work from ``session.info`` and the Session's attributes. In a
handler they wait for the event's commit, so that work is still there when a later transaction is rolled back or closed.
The listeners for that end cannot wait too, because the next transaction relies on what they discard. They therefore get
stand-ins for the containers, without the items that committed transactions have added. Older items and other values may
be settings, so they stay. Only the application knows which is which, so a doubt causes at most a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from sqlalchemy.orm import Session, SessionTransaction

from consumer.processing.lending.snapshots import Snapshot, is_container, snapshot
from consumer.processing.lending.stand_ins import Substitution, has_stand_in

#: SQLAlchemy's own attributes of a Session.
SESSION_ATTRIBUTES = frozenset({*vars(Session()), *dir(Session)})


@dataclass(frozen=True, slots=True)
class Entry:
    """A key of ``session.info``, or an attribute that the application has added to the Session."""

    name: Any
    is_attribute: bool

    def __str__(self) -> str:
        return f"session.{self.name}" if self.is_attribute else f"session.info[{self.name!r}]"

    def owner(self, session: Session) -> dict[Any, Any]:
        return vars(session) if self.is_attribute else session.info

    def get(self, session: Session) -> Any:
        return self.owner(session).get(self.name)


def entries(session: Session) -> dict[Entry, Any]:
    state = {}
    for name, value in session.info.items():
        state[Entry(name, is_attribute=False)] = value
    if SESSION_ATTRIBUTES.issuperset(vars(session)):
        return state
    for name, value in vars(session).items():
        if name not in SESSION_ATTRIBUTES:
            state[Entry(name, is_attribute=True)] = value
    return state


def containers_of(session: Session) -> dict[Entry, Snapshot]:
    return {entry: snapshot(value) for entry, value in entries(session).items() if has_stand_in(value)}


def is_unset(value: object) -> bool:
    return value is None or value is False


class _Value:
    """A value that has no stand-in, and the items that it had at a commit."""

    def __init__(self, value: object) -> None:
        self.value = value
        self._items = _items(value)

    @property
    def has_changed(self) -> bool:
        return _items(self.value).keys() != self._items.keys()


@dataclass(frozen=True, slots=True)
class _Commit:
    """A Session's state at a commit."""

    containers: dict[Entry, Snapshot]
    values: dict[Entry, _Value]


class PendingCommits:
    """The commits of a Session whose listeners have yet to run.

    Args:
        advise: Called with the cause and the text of a warning.
        initial: The Session's `containers_of` when its first transaction began. Their items belong to no commit.
    """

    def __init__(self, advise: Callable[[str, str], None], initial: dict[Entry, Snapshot]) -> None:
        self._advise = advise
        self._initial = initial
        #: The last commit directly inside each transaction, and under None the last of a whole transaction.
        self._commits: dict[SessionTransaction | None, _Commit] = {}
        self._running: list[ExitStack] = []  # ends the substitutions for each running listener

    def add(self, session: Session, parent: SessionTransaction | None) -> None:
        """Note a commit, which only the rollback of `parent` or of a transaction around it can undo."""
        state = entries(session)
        open_transactions = _outwards(parent)
        self._commits = {each: commit for each, commit in self._commits.items() if each in open_transactions}
        self._commits[parent] = _Commit(
            containers=containers_of(session),
            values={entry: _Value(value) for entry, value in state.items() if not has_stand_in(value)},
        )

    def call(self, listeners: Iterable[Callable[..., object]], session: Session, *ended: SessionTransaction) -> None:
        """Call the listeners for a transaction that ends without a commit: `ended`, or else the current one."""
        transaction = ended[0] if ended else session.get_nested_transaction()
        for listener in listeners:
            with ExitStack() as stack:
                self._running.append(stack)
                stack.callback(self._running.pop)
                if commit := self._last_outside(transaction):
                    stack.enter_context(self._substitute(session, commit))
                    stack.enter_context(self._observe(session, commit))
                listener(session, *ended)

    def restore_state(self) -> None:
        """Give the Session its real state before a commit, because a rollback listener may be committing it."""
        while self._running:
            self._running[-1].close()

    @contextmanager
    def _substitute(self, session: Session, commit: _Commit) -> Iterator[None]:
        state = entries(session)
        substitution = Substitution(state, commit.containers, self._initial)
        _write(session, state)
        try:
            yield
        finally:
            state = entries(session)
            substitution.end(state)
            _write(session, state)

    @contextmanager
    def _observe(self, session: Session, commit: _Commit) -> Iterator[None]:
        """Warn if a listener takes an object that may have collected the work of both transactions."""
        values = {entry: old for entry, old in commit.values.items() if entry.get(session) is old.value}
        items = {entry: _items(old.value) for entry, old in values.items()}
        try:
            yield
        finally:
            for entry, old in values.items():
                is_removed = is_unset(entry.get(session))
                is_emptied = not items[entry].keys() <= _items(old.value).keys()
                if (is_removed or is_emptied) and old.has_changed:
                    self._warn_of_shared_object(entry, old.value)

    def _last_outside(self, ended: SessionTransaction | None) -> _Commit | None:
        while ended and ended.parent and not ended.nested:  # a failed flush rolls back the transaction around it
            ended = ended.parent
        for transaction in _outwards(ended and ended.parent):
            if transaction in self._commits:
                return self._commits[transaction]
        return None

    def _warn_of_shared_object(self, entry: Entry, value: object) -> None:
        self._advise(
            type(value).__qualname__,
            f"at a rollback or close, a listener took {entry} ({type(value).__name__}), which may also hold the work "
            "of an earlier commit whose after_commit listeners wait for the event's commit. If it does, keep the work "
            "in a list, set or dict, or use a new Session after the commit",
        )


def _outwards(transaction: SessionTransaction | None) -> list[SessionTransaction | None]:
    """Return the transaction, those around it, and None."""
    if transaction is None:
        return [None]
    return [transaction, *_outwards(transaction.parent)]


def _write(session: Session, values: dict[Entry, Any]) -> None:
    for entry, value in values.items():
        entry.owner(session)[entry.name] = value


def containers_in(value: object) -> list[Any]:
    """Return the containers among an object and its attributes."""
    state: Any = object.__getstate__(value)  # None, its __dict__, or that and its slots
    candidates = [value]
    for attributes in state if isinstance(state, tuple) else [state]:
        candidates += (attributes or {}).values()
    return list(filter(is_container, candidates))


def _items(value: object) -> dict[int, object]:
    """Return the items of `containers_in` by their identity."""
    return {id(item): item for container in containers_in(value) for item in list(container)}
