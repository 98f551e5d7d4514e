"""Replace containers for a while with stand-ins that lack some of their items.

The originals change only if their stand-ins do, because other threads may be reading them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

from consumer.processing.lending.snapshots import Snapshot, snapshot


class _StandIn:
    """The base class of a stand-in, whose ``clear()`` also removes the hidden items."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.hidden: Any = {}
        super().__init__(*arguments, **options)

    def clear(self: Any) -> None:
        self.hidden.clear()
        super().clear()  # type: ignore[misc]  # the container's


class _DictStandIn(_StandIn, dict[Any, Any]):
    """Still finds a hidden entry by its key, because the dictionary may hold settings."""

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or key in self.hidden

    def __getitem__(self, key: Any) -> Any:
        if key in self.hidden and not super().__contains__(key):
            return self.hidden[key]
        return super().__getitem__(key)

    def __delitem__(self, key: Any) -> None:
        self._reveal(key)
        super().__delitem__(key)

    def get(self, key: Any, default: Any = None) -> Any:
        return self[key] if key in self else default

    def pop(self, key: Any, *default: Any) -> Any:
        if default:
            self.hidden.pop(key, None)
        else:
            self._reveal(key)
        return super().pop(key, *default)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        self._reveal(key)
        return super().setdefault(key, default)

    def _reveal(self, key: Any) -> None:
        if key in self.hidden:
            self[key] = self[key]
            del self.hidden[key]


#: The class of each container's stand-in. Other subclasses have none, because filling one could have side effects.
_CLASSES: dict[type, type] = {
    **{kind: type(kind.__name__, (_StandIn, kind), {}) for kind in (list, deque, set)},
    **{kind: type(kind.__name__, (_DictStandIn, kind), {}) for kind in (defaultdict, OrderedDict, Counter)},
    dict: _DictStandIn,
}


def has_stand_in(value: object) -> bool:
    return type(value) in _CLASSES


class Substitution:
    """Puts stand-ins into `entries`, which hide the items that are in `earlier` but not in `initial`."""

    def __init__(self, entries: dict[Any, Any], earlier: dict[Any, Snapshot], initial: dict[Any, Snapshot]) -> None:
        self._splits: dict[Any, _Split] = {}
        for key, old in earlier.items():
            if old.content and entries.get(key) is old.value and has_stand_in(old.value):
                self._splits[key] = _Split(old, initial.get(key))
                entries[key] = self._splits[key].stand_in

    def end(self, entries: dict[Any, Any]) -> None:
        """Put the originals back, with the changes to their stand-ins."""
        for key, split in self._splits.items():
            if entries.get(key) is split.stand_in:
                split.merge()
                entries[key] = split.original


class _Split:
    """A container, divided into the items that were added between two snapshots, and a stand-in with the others."""

    def __init__(self, earlier: Snapshot, initial: Snapshot | None) -> None:
        self.original = earlier.value
        self.stand_in = _CLASSES[type(self.original)]()
        self._nested: Substitution | None = None
        self._hidden: Any
        initial_items: Any = initial.content if initial and initial.value is self.original else None
        self._initial_count = len(initial_items or ())
        if isinstance(self.original, dict):
            self._split_dict(earlier.content, initial_items or {})
        elif isinstance(self.original, set):
            added = earlier.content - (initial_items or set())
            self._hidden = self.original & added
            self.stand_in.update(self.original - added)
        else:
            self._split_sequence(earlier.content, initial_items or [])
        self.stand_in.hidden = self._hidden.copy()
        self._shown = snapshot(self.stand_in, 1)

    def merge(self) -> None:
        hidden = self.stand_in.hidden
        is_changed = len(hidden) < len(self._hidden) or snapshot(self.stand_in, 1) != self._shown
        if isinstance(hidden, list):
            merged: Any = list(self.stand_in)
            merged[self._initial_count : self._initial_count] = hidden
        else:
            merged = hidden.copy()
            _fill(merged, self.stand_in)
        if self._nested:
            self._nested.end(merged)
        if is_changed:
            self.original.clear()
            _fill(self.original, merged)

    def _split_dict(self, earlier: dict[Any, Snapshot], initial: dict[Any, Snapshot]) -> None:
        entries = dict(self.original)
        self._nested = Substitution(entries, earlier, initial)
        self._hidden = {}
        if isinstance(self.original, defaultdict):
            self.stand_in.default_factory = self.original.default_factory
        for key, value in entries.items():
            if key not in initial and _is_old(value, earlier.get(key)):
                self._hidden[key] = value
            else:
                self.stand_in[key] = value

    def _split_sequence(self, earlier: list[Snapshot], initial: list[Snapshot]) -> None:
        remaining = Counter(id(item.value) for item in earlier)
        remaining -= Counter(id(item.value) for item in initial)
        self._hidden = []
        for item in list(self.original):
            if remaining[id(item)]:
                remaining[id(item)] -= 1
                self._hidden.append(item)
            else:
                self.stand_in.append(item)


def _is_old(value: object, earlier: Snapshot | None) -> bool:
    """Whether the value of an entry has nothing that its snapshot lacks."""
    if isinstance(value, _StandIn):
        return not value
    if earlier is None or earlier.value is not value:
        return False
    was_empty = has_stand_in(value) and earlier.content is not None  # or else it would have a stand-in
    return not (was_empty and value)


def _fill(container: Any, items: Any) -> None:
    if isinstance(container, dict):
        for key, value in items.items():
            container[key] = value
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
