"""Give each deferred hook the state that it would have found at the application's commit.

Applications keep work for a hook in attributes of a Session or connection, and the hook usually removes what it has
done. Deferred hooks remove nothing while the handler runs, so the work accumulates. Each hook therefore gets what the
previous hook left, plus the changes between their two commits. Other objects than containers are not copied, so a hook
sees their final state.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

from consumer.processing.lending.snapshots import DEPTH, Snapshot, snapshot


class AttributeHistory:
    """The states of the attributes of `target` that `is_tracked` selects by name."""

    def __init__(self, target: object, is_tracked: Callable[[str], bool]) -> None:
        self._attributes = vars(target)
        self._is_tracked = is_tracked
        self._recorded: dict[str, Snapshot] | None = None
        self._final: dict[str, Snapshot] | None = None

    def record(self) -> Callable[[], None]:
        """Return a function that brings back the current state. Call these functions in order."""
        previous = self._recorded
        self._recorded = self._take()
        return partial(self._replay, previous, self._recorded)

    def skip_changes(self) -> None:
        """Leave the changes since `record` out of the replay."""
        self._recorded = self._take()

    def finish(self) -> None:
        """Replay the changes after the last `record`."""
        if self._final is not None:
            self._replay(self._recorded, self._final)

    def _take(self) -> dict[str, Snapshot]:
        return {name: snapshot(value) for name, value in self._attributes.items() if self._is_tracked(name)}

    def _replay(self, previous: dict[str, Snapshot] | None, wanted: dict[str, Snapshot]) -> None:
        if previous is None:
            previous = self._take()
            self._final = previous
        _apply_to_dict(self._attributes, previous, wanted, DEPTH)


def _apply_to_dict(live: dict[Any, Any], old: dict[Any, Snapshot], new: dict[Any, Snapshot], depth: int) -> None:
    """Make the changes between two snapshots in `live`."""
    for key in old.keys() - new.keys():
        live.pop(key, None)
    for key, after in new.items():
        before = old.get(key)
        if before is None or before.value is not after.value:
            before = snapshot(after.value, depth)
            live[key] = after.value
        if before == after:
            continue
        if not isinstance(live.get(key), type(after.value)):  # a hook has removed the container
            live[key] = copy.copy(after.value)
            live[key].clear()
        _apply(live[key], before.content, after.content, depth)


def _apply(live: Any, old: Any, new: Any, depth: int) -> None:
    if isinstance(new, dict):
        _apply_to_dict(live, old, new, depth - 1)
    elif isinstance(new, set):
        live -= old - new
        live |= new - old
    elif new[: len(old)] == old:  # items were only appended
        live.extend(item.value for item in new[len(old) :])
    else:
        live.clear()
        live.extend(item.value for item in new)
