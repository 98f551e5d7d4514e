"""Map the application's transactions, which overlap freely, onto the nested savepoints of one transaction.

Any statement may write, whatever its text. A transaction that runs alone needs no more knowledge: its commit keeps
everything, and its rollback undoes everything. The server is asked when other work follows an open one's.

Invariants:

* A statement runs after a savepoint that can undo it without undoing anything earlier than its own `Work`.
* A rollback never undoes another transaction's writes, or the locks and session settings of one that is still open.
* After `Savepoints.keep_advisory_locks`, neither an error nor a rollback releases those locks, even for a moment.
* Savepoints that nobody can roll back to are released, because each open one holds a lock in shared memory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from consumer.ledger import advisory_locks
from consumer.processing.lending.local_settings import Applied, LocalSettings, Values
from consumer.processing.sql.text import Effect

FIRST_SAVEPOINT = "SAVEPOINT consumer_0"
RELEASE_FIRST = f"RELEASE {FIRST_SAVEPOINT}"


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
        is_idle: For a transaction, only its driver connection was taken, so a real connection would be idle.
    """

    def __init__(self, parent: Work | None = None, name: str = "") -> None:
        self.parent = parent
        self.name = name
        self.root: Work = parent.root if parent else self
        self.effect = Effect.NONE
        self.summary = ""
        self.savepoint: _Savepoint | None = None
        self.settings: Values = parent.settings if parent else {}
        self.dropped_at_commit: tuple[str, ...] = ()
        self.is_open = True
        self.is_idle = False
        self.was_rolled_back = False

    @property
    def is_undone(self) -> bool:
        return self.was_rolled_back or (self.parent is not None and self.parent.is_undone)

    @property
    def first_write(self) -> str:
        """The first write of this work or of the work that encloses it, or an empty string."""
        if self.parent and (write := self.parent.first_write):
            return write
        return self.summary if self.effect is Effect.WRITE else ""

    @property
    def levels(self) -> list[Work]:
        """This work and the work that encloses it."""
        return [self, *(self.parent.levels if self.parent else ())]

    def add(self, effect: Effect, summary: str) -> None:
        if effect > self.effect:
            self.effect = effect
            self.summary = summary


@dataclass(slots=True, eq=False)
class _Savepoint:
    """A savepoint on the server. Any work can use it as long as it `covers` nothing.

    Attributes:
        covers: The work that has executed statements since this savepoint, and their strongest effect.
        covers_kept_locks: Rolling back to it would release advisory locks that must last until the event ends.
    """

    name: str
    settings: Applied
    owner: Work | None = None
    covers: dict[Work, Effect] = field(default_factory=dict)
    covers_kept_locks: bool = False

    def is_needed(self, ending: Work | None) -> bool:
        """Whether any work other than `ending` can still roll back to it."""
        return self.owner is not None and self.owner is not ending and self.owner.savepoint is self

    def is_written_by(self, work: Work) -> bool:
        return any(each.root is work.root and effect >= Effect.POSSIBLE_WRITE for each, effect in self.covers.items())

    def conflict_with(self, work: Work) -> Work | None:
        """Return work of another transaction that a rollback must not undo."""
        for other, effect in self.covers.items():
            is_needed = effect >= Effect.ROW_LOCK or (effect is Effect.STATE and other.root.is_open)
            if other.root is not work.root and is_needed and not other.is_undone:
                return other
        return None


class Savepoints:
    """The savepoints of a handler call that follows `FIRST_SAVEPOINT`.

    Args:
        send: Executes statements in one round trip.
        has_written: Asks the server whether the innermost of this many savepoints has written or locked a row.
        has_only_locked: Asks whether no query of the event can have written to a table of the application.

    Attributes:
        is_bypassed: Statements may arrive unobserved, so a write that the server reports has no known author.
    """

    def __init__(
        self,
        send: Callable[..., None],
        has_written: Callable[[int], bool],
        has_only_locked: Callable[[], bool],
        settings: LocalSettings,
    ) -> None:
        self._send = send
        self._settings = settings
        self._has_written = has_written
        self._has_only_locked = has_only_locked
        self._stack = [_Savepoint("consumer_0", settings.applied)]
        self._unverified: Work | None = None  # it may have written since the last savepoint, and nobody else has
        self.is_bypassed = False

    @property
    def closing(self) -> list[str]:
        """Statements that fail if the transaction was aborted or ended without this object's knowledge."""
        return [RELEASE_FIRST]

    def verify(self) -> None:
        """Ask the server whether the latest statements have written, unless that is known."""
        work = self._unverified
        self._unverified = None
        if work is None or self.is_bypassed or not self._has_written(len(self._stack)):
            return
        if work.effect in (Effect.NONE, Effect.WRITE):
            self.record(work, Effect.WRITE, "a query")
        elif self._has_only_locked():
            self.record(work, Effect.ROW_LOCK, "a query")
        else:
            self.record(work, Effect.POSSIBLE_WRITE, "a query")
        self._unverified = None

    def switch_to(self, work: Work | None) -> None:
        """Verify any other work. Other transactions that have only read give up their savepoints."""
        if self._unverified not in (None, work):
            self.verify()
        for savepoint in self._stack:
            owner = savepoint.owner
            if owner and owner.effect is Effect.NONE and owner.root is not (work and work.root):
                owner.savepoint = None

    def prepare(self, work: Work, effect: Effect) -> None:
        """After `switch_to`, make sure that the next statement can be undone, and verified unless it is a write."""
        if work.effect < Effect.POSSIBLE_WRITE and work.savepoint and work.savepoint.conflict_with(work):
            work.savepoint = None
        last = self._stack[-1]
        if not last.covers:  # it is unused, as before an event's first statement
            return
        is_shared = effect is not Effect.WRITE and any(each.root is not work.root for each in last.covers)
        if work.savepoint is None or (is_shared and not last.is_written_by(work)):
            self.renew()

    def renew(self, *first: str, ending: Work | None = None) -> None:
        """Execute `first`, and leave an unused savepoint on top. `ending` no longer needs its own."""
        self.verify()
        stack = self._stack
        statements = list(first)
        if not (stack[-1].covers or statements):  # `first` may lock rows, so it too needs a savepoint after it
            return
        kept = len(stack)
        while kept and not stack[kept - 1].is_needed(ending):
            kept -= 1
        statements += [f"RELEASE SAVEPOINT {each.name}" for each in stack[kept : kept + 1]]
        added = _Savepoint(f"consumer_{kept}", self._settings.applied)
        self._send(*statements, f"SAVEPOINT {added.name}")
        stack[kept:] = [added]

    def keep_advisory_locks(self) -> None:
        """Hold the session's advisory locks until the event ends, even if the application unlocks them.

        An error releases the locks of the innermost savepoint at once, so a new one follows them.
        """
        self.renew(advisory_locks.LOCK_FOR_TRANSACTION)
        for savepoint in self._stack[:-1]:
            savepoint.covers_kept_locks = True

    def release_session_locks(self) -> None:
        """Undo the whole call, which may have aborted the transaction, and release the session's advisory locks."""
        self._send(f"ROLLBACK TO SAVEPOINT {self._stack[0].name}", advisory_locks.UNLOCK_ALL)

    def record(self, work: Work, effect: Effect, summary: str) -> None:
        """Note a statement that followed `prepare`, and had at least `effect`."""
        last = self._stack[-1]
        work.root.is_idle = False
        if work.savepoint is None:
            work.savepoint = last
            if not last.covers:
                last.owner = work
        work.add(effect, summary)
        self.cover(work, effect)
        is_known = effect >= Effect.POSSIBLE_WRITE or last.is_written_by(work)
        self._unverified = None if is_known else work

    def cover(self, work: Work, effect: Effect) -> None:
        """Note that `work` has had an effect after all current savepoints."""
        for savepoint in self._stack:
            savepoint.covers[work] = max(effect, savepoint.covers.get(work, effect))

    def release(self, work: Work) -> Work:
        """Merge one of the application's savepoints into its parent, and return that."""
        parent = work.parent
        assert parent is not None
        self.verify()
        has_written = parent.effect >= Effect.POSSIBLE_WRITE
        keeps_own = parent.savepoint and (has_written or not parent.savepoint.conflict_with(parent))
        if work.savepoint and not keeps_own:
            parent.savepoint = work.savepoint
            parent.savepoint.owner = parent
        parent.add(work.effect, work.summary)
        parent.settings = work.settings
        work.savepoint = None
        return parent

    def commit(self, transaction: Work) -> None:
        """Assume that a transaction has written, unless that could keep another one from rolling back."""
        if self._unverified is not transaction:
            return
        if any(savepoint.is_needed(transaction) for savepoint in self._stack):
            self.verify()
        else:
            self.record(transaction, Effect.POSSIBLE_WRITE, "a query")

    def undo(self, work: Work, *, is_aborted: bool = False) -> Work | None:
        """Roll back `work`. If that would undo another transaction's work, return that instead.

        Args:
            is_aborted: Its latest statement failed, and the server accepts nothing but a rollback.
        """
        if self.is_bypassed and work.effect is Effect.NONE and not is_aborted:
            work.savepoint = None
        if work.savepoint:
            self.switch_to(work)
        savepoint = work.savepoint
        if savepoint is None and is_aborted:
            savepoint = self._stack[-1]
        other = savepoint.conflict_with(work) if savepoint else None
        if other and (is_aborted or work.effect >= Effect.POSSIBLE_WRITE):
            return other
        if savepoint and not other:  # otherwise its locks remain until the event ends
            self._roll_back_to(savepoint)
        work.savepoint = None
        work.was_rolled_back = True
        return None

    def undo_if_written(self) -> bool:
        """Undo the only statement since `renew`, before it is recorded, if it has written. Return whether it had."""
        if has_written := not self.is_bypassed and self._has_written(len(self._stack)):
            self._roll_back_to(self._stack[-1])
        return has_written

    def _roll_back_to(self, savepoint: _Savepoint) -> None:
        if savepoint.covers_kept_locks:
            self._roll_back_keeping_locks(savepoint)
        else:
            self._send(f"ROLLBACK TO SAVEPOINT {savepoint.name}")
        self._settings.applied = savepoint.settings
        self._unverified = None
        while self._stack[-1] is not savepoint:
            if (destroyed := self._stack.pop()).owner and destroyed.is_needed(None):
                destroyed.owner.savepoint = None  # it has only read since
        savepoint.owner = None
        savepoint.covers = {}

    def _roll_back_keeping_locks(self, savepoint: _Savepoint) -> None:
        """Hold the advisory locks as session locks during the rollback, and then move them before the savepoint."""
        self._send(
            f"ROLLBACK TO SAVEPOINT {self._stack[-1].name}",  # the transaction may be aborted
            advisory_locks.LOCK_FOR_SESSION,
            f"ROLLBACK TO SAVEPOINT {savepoint.name}",
            advisory_locks.LOCK_FOR_TRANSACTION,
            advisory_locks.UNLOCK_FOR_SESSION,
            f"RELEASE SAVEPOINT {savepoint.name}",
            f"SAVEPOINT {savepoint.name}",
        )
        savepoint.covers_kept_locks = False
