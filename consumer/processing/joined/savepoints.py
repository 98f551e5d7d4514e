"""Map the application's transactions, which overlap freely, onto the nested savepoints of one transaction.

Invariants:

* A statement runs after a savepoint that can undo it without undoing anything earlier than its own `Work`.
* A rollback never undoes another transaction's writes, or the locks and session settings of one that is still open.
* Savepoints that nobody can roll back to are released, because each open one holds a lock in shared memory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from consumer.processing.joined.local_settings import Applied, LocalSettings, Values
from consumer.processing.session.sql_text import Effect

FIRST_SAVEPOINT = "SAVEPOINT consumer_0"


class Work:
    """A transaction of the application, or one of its savepoints, which has a `name` and a `parent`.

    Attributes:
        root: The transaction.
        effect: The strongest effect of its statements and of its released savepoints.
        summary: The statement that first had that effect.
        savepoint: Rolling back to it undoes this work. None if there is nothing to undo.
        settings: The local settings that apply to its statements.
        dropped_at_commit: For a transaction, its temporary tables that must not outlive it.
        is_open: For a transaction, whether it has yet to end.
    """

    def __init__(self, parent: Work | None = None, name: str = "") -> None:
        self.parent, self.name = parent, name
        self.root: Work = parent.root if parent else self
        self.effect, self.summary = Effect.NONE, ""
        self.savepoint: _Savepoint | None = None
        self.settings: Values = parent.settings if parent else {}
        self.dropped_at_commit: tuple[str, ...] = ()
        self.is_open, self.was_rolled_back = True, False

    @property
    def is_undone(self) -> bool:
        return self.was_rolled_back or (self.parent is not None and self.parent.is_undone)

    @property
    def first_write(self) -> str:
        """The first write of this work or of the work that encloses it, or an empty string."""
        return (self.parent.first_write if self.parent else "") or (self.summary if self.effect is Effect.WRITE else "")

    @property
    def levels(self) -> list[Work]:
        """This work and the work that encloses it."""
        return [self, *(self.parent.levels if self.parent else ())]

    def add(self, effect: Effect, summary: str) -> None:
        if effect > self.effect:
            self.effect, self.summary = effect, summary


@dataclass(slots=True, eq=False)
class _Savepoint:
    """A savepoint on the server. Any work can use it as long as it `covers` nothing."""

    name: str
    settings: Applied
    owner: Work | None = None
    covers: set[Work] = field(default_factory=set)

    def is_needed(self, ending: Work | None) -> bool:
        """Whether any work other than `ending` can still roll back to it."""
        return self.owner is not None and self.owner is not ending and self.owner.savepoint is self

    def conflict_with(self, work: Work) -> Work | None:
        """Return work of another transaction that a rollback must not undo."""
        for other in self.covers:
            is_needed = other.effect is Effect.WRITE or other.root.is_open
            if other.root is not work.root and is_needed and not other.is_undone:
                return other
        return None


class Savepoints:
    """The savepoints of a handler call that follows `FIRST_SAVEPOINT`. `send` takes one round trip."""

    def __init__(self, send: Callable[..., None], settings: LocalSettings) -> None:
        self._send, self._settings = send, settings
        self._stack = [_Savepoint("consumer_0", settings.applied)]

    @property
    def closing(self) -> list[str]:
        """Statements that fail if the transaction was aborted or ended without this object's knowledge."""
        return [f"RELEASE SAVEPOINT {self._stack[0].name}"]

    def prepare(self, work: Work) -> None:
        """Make sure that the next statement of `work` can be undone."""
        if work.effect is not Effect.WRITE and (work.savepoint is None or work.savepoint.conflict_with(work)):
            work.savepoint = None
            self.renew()

    def renew(self, *first: str, ending: Work | None = None) -> None:
        """Execute `first`, and leave an unused savepoint on top. `ending` no longer needs its own."""
        stack, statements = self._stack, list(first)
        if not stack[-1].covers:
            if statements:
                self._send(*statements)
            return
        kept = len(stack)
        while kept and not stack[kept - 1].is_needed(ending):
            kept -= 1
        statements += [f"RELEASE SAVEPOINT {each.name}" for each in stack[kept : kept + 1]]
        added = _Savepoint(f"consumer_{kept}", self._settings.applied)
        self._send(*statements, f"SAVEPOINT {added.name}")
        stack[kept:] = [added]

    def record(self, work: Work, effect: Effect, summary: str) -> None:
        """Note a statement that followed `prepare`."""
        if effect is Effect.NONE:
            return
        if work.savepoint is None:
            work.savepoint = self._stack[-1]
            work.savepoint.owner = work.savepoint.owner if work.savepoint.covers else work
        work.add(effect, summary)
        self.cover(work)

    def cover(self, work: Work) -> None:
        """Note that `work` has changed something after all current savepoints."""
        for savepoint in self._stack:
            savepoint.covers.add(work)

    def release(self, work: Work) -> Work:
        """Merge one of the application's savepoints into its parent, and return that."""
        parent = work.parent
        assert parent is not None
        keeps_own = parent.savepoint and (parent.effect is Effect.WRITE or not parent.savepoint.conflict_with(parent))
        if work.savepoint and not keeps_own:
            parent.savepoint, work.savepoint.owner = work.savepoint, parent
        parent.add(work.effect, work.summary)
        parent.settings, work.savepoint = work.settings, None
        return parent

    def undo(self, work: Work, *, is_aborted: bool = False) -> Work | None:
        """Roll back `work`. If that would undo another transaction's work, return that instead.

        Args:
            is_aborted: Its latest statement failed, and the server accepts nothing but a rollback.
        """
        savepoint = work.savepoint or (self._stack[-1] if is_aborted else None)
        other = savepoint.conflict_with(work) if savepoint else None
        if other and (is_aborted or work.effect is Effect.WRITE):
            return other
        if savepoint and not other:  # otherwise its locks remain until the event ends
            self._send(f"ROLLBACK TO SAVEPOINT {savepoint.name}")
            self._settings.applied = savepoint.settings
            del self._stack[self._stack.index(savepoint) + 1 :]
            savepoint.owner, savepoint.covers = None, set()
        work.savepoint, work.was_rolled_back = None, True
        return None
