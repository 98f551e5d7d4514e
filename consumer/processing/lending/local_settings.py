"""Confine each ``SET LOCAL`` to the application's transaction. PostgreSQL would apply it to the rest of the event."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from consumer.ledger.statements import with_literals

#: Values by setting name. None is a setting that does not exist yet.
Values = Mapping[str, str | None]


class Applied(NamedTuple):
    """The local settings on the server, and the values that they hide."""

    current: Values
    hidden: Values


class LocalSettings:
    """Gives the connection the local settings of one transaction at a time.

    Attributes:
        applied: It is replaced instead of changed, so that a savepoint can keep it for a rollback.
    """

    def __init__(self, read: Callable[[str], str | None], send: Callable[..., None]) -> None:
        self._read = read
        self._send = send
        self.applied = Applied({}, {})

    def switch(self, wanted: Values) -> None:
        """Replace the applied settings."""
        current, hidden = self.applied
        if wanted != current:
            to_hide = {name: hidden[name] if name in hidden else self._read(name) for name in wanted}
            # In reverse, because a role that was set last may lack the privilege to restore the others.
            changes = [*reversed(list(hidden.items())), *wanted.items()]
            self._send(*(with_literals("SELECT set_config(%s, %s, true)", change) for change in changes))
            self.applied = Applied(wanted, to_hide)

    def read(self, names: Iterable[str]) -> Values:
        return {name: self._read(name) for name in names}

    def adopt(self, before: Values) -> Values:
        """Record the settings that a statement has changed, and return all local settings of its transaction.

        Args:
            before: The result of `read` before the statement.
        """
        current, hidden = self.applied
        changed = {name: value for name, value in self.read(before).items() if value != before[name]}
        if changed:
            newly_hidden = {name: before[name] for name in changed if name not in hidden}
            self.applied = Applied({**current, **changed}, {**hidden, **newly_hidden})
        return self.applied.current

    def keep(self, wanted: Values) -> None:
        """Apply settings to all transactions until the event ends."""
        self.switch(wanted)
        self.applied = Applied({}, {})
