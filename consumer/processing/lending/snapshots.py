"""Copies of the containers in which applications keep work for their hooks."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

#: Levels of nested dictionaries that are followed.
DEPTH = 4


@dataclass(frozen=True, slots=True, eq=False)
class Snapshot:
    """An object and, for a container, a copy of its content."""

    value: Any
    content: Any = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Snapshot) and self.value is other.value and self.content == other.content


def is_container(value: object) -> bool:
    """Whether a snapshot copies the value's content."""
    return isinstance(value, dict | list | deque | set)


def snapshot(value: Any, depth: int = DEPTH) -> Snapshot:
    if isinstance(value, dict) and depth:
        return Snapshot(value, {key: snapshot(item, depth - 1) for key, item in value.items()})
    if isinstance(value, list | deque):
        return Snapshot(value, list(map(Snapshot, value)))
    if isinstance(value, set):
        return Snapshot(value, set(value))
    return Snapshot(value)
