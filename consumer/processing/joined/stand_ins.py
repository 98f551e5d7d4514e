"""Replace containers for a while with stand-ins that hold only the items added since a snapshot.

The originals change only if their stand-ins do, because other threads may be reading them.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

from consumer.processing.snapshots import Snapshot, snapshot


class _StandIn:
    """The base class of a stand-in, whose ``clear()`` also removes the hidden items."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.hidden: Any = {}
        self.was_listed = False
        super().__init__(*arguments, **options)

    def __iter__(self) -> Any:
        self.was_listed = True
        return super().__iter__()  # type: ignore[misc]  # the container's

    def clear(self: Any) -> None:
        self.hidden.clear()
        super().clear()  # type: ignore[misc]  # the container's


class _DictStandIn(_StandIn, dict[Any, Any]):
    """Still finds a hidden entry by its key, because the dictionary may hold settings."""

    def items(self) -> Any:
        self.was_listed = True
        return super().items()

    def values(self) -> Any:
        self.was_listed = True
        return super().values()

    def keys(self) -> Any:
        self.was_listed = True
        return super().keys()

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
        return self[key] if key in self else default  # noqa: SIM401  # this is get()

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
    """Puts stand-ins into `entries` for the containers that are also in `earlier`."""

    def __init__(self, entries: dict[Any, Any], earlier: dict[Any, Snapshot]) -> None:
        self._splits: dict[Any, _Split] = {}
        for key, old in earlier.items():
            if old.content and entries.get(key) is old.value and has_stand_in(old.value):
                self._splits[key] = _Split(old)
                entries[key] = self._splits[key].stand_in

    def read_and_left(self, entries: dict[Any, Any]) -> list[Any]:
        """Return the keys whose stand-ins were iterated over but not emptied, so their hidden items were missed."""
        return [key for key, split in self._splits.items() if entries.get(key) is split.stand_in and split.was_missed]

    def end(self, entries: dict[Any, Any], *, keep_hidden: bool) -> None:
        """Put the originals back, with the changes to their stand-ins.

        Args:
            keep_hidden: Keep the hidden items even if their container was cleared, replaced or removed.
        """
        for key, split in self._splits.items():
            current = entries.get(key)
            if current is not split.stand_in:
                if not keep_hidden:
                    continue
                split.stand_in.clear()
                if isinstance(current, type(split.original)):
                    _fill(split.stand_in, current)
            split.merge(keep_hidden=keep_hidden)
            entries[key] = split.original


class _Split:
    """A container, divided into the items that are in a snapshot and a stand-in with the others."""

    def __init__(self, earlier: Snapshot) -> None:
        self.original = earlier.value
        self.stand_in = _CLASSES[type(self.original)]()
        self._nested: Substitution | None = None
        self._hidden: Any
        if isinstance(self.original, dict):
            self._split_dict(earlier.content)
        elif isinstance(self.original, set):
            self._hidden = self.original & earlier.content
            self.stand_in.update(self.original - earlier.content)
        else:
            self._split_sequence(earlier.content)
        self.stand_in.hidden = self._hidden.copy()
        self._initial = snapshot(self.stand_in, 1)
        self.stand_in.was_listed = False

    @property
    def was_missed(self) -> bool:
        is_emptied = bool(self._initial.content) and not self.stand_in
        return bool(self.stand_in.was_listed and self.stand_in.hidden and not is_emptied)

    def merge(self, *, keep_hidden: bool) -> None:
        hidden = self._hidden if keep_hidden else self.stand_in.hidden
        is_changed = len(hidden) < len(self._hidden) or snapshot(self.stand_in, 1) != self._initial
        merged = hidden.copy()
        _fill(merged, self.stand_in)
        if self._nested:
            self._nested.end(merged, keep_hidden=keep_hidden)
        if is_changed:
            self.original.clear()
            _fill(self.original, merged)

    def _split_dict(self, earlier: dict[Any, Snapshot]) -> None:
        entries = dict(self.original)
        self._nested = Substitution(entries, earlier)
        self._hidden = {}
        if isinstance(self.original, defaultdict):
            self.stand_in.default_factory = self.original.default_factory
        for key, value in entries.items():
            if _is_old(value, earlier.get(key)):
                self._hidden[key] = value
            else:
                self.stand_in[key] = value

    def _split_sequence(self, earlier: list[Snapshot]) -> None:
        remaining = Counter(id(item.value) for item in earlier)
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
