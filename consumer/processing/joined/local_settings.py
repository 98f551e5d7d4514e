"""End the application's ``SET LOCAL`` settings with its transaction. PostgreSQL would keep them for the whole event."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from consumer.ledger.statements import with_literals
from consumer.processing.joined.savepoints import Work


@dataclass(slots=True)
class _Change:
    transaction: Work
    previous: str | None


class LocalSettings:
    """The settings that open transactions have changed, each with its changes in order."""

    def __init__(self, read: Callable[[str], str | None]) -> None:
        self._read = read
        self._changes: dict[str, list[_Change]] = defaultdict(list)

    def remember(self, transaction: Work, names: Iterable[str]) -> None:
        """Read the settings that a statement is about to change."""
        for name in names:
            if all(change.transaction is not transaction for change in self._changes[name]):
                self._changes[name].append(_Change(transaction, self._read(name)))

    def end(self, transaction: Work) -> list[str]:
        """Return the statements that restore what the transaction changed, except where a later one still applies."""
        statements = []
        for name, changes in self._changes.items():
            index = next((n for n, change in enumerate(changes) if change.transaction is transaction), None)
            if index is None:
                continue
            previous = changes.pop(index).previous
            if index < len(changes):
                changes[index].previous = previous
            else:
                statements.append(with_literals("SELECT set_config(%s, %s, true)", (name, previous)))
        return statements

    def keep(self) -> None:
        """Let the current values last until the event ends."""
        self._changes.clear()
