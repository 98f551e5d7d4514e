"""Find objects in the test process's heap."""

from __future__ import annotations

import gc
from typing import Any


def instances_of(kind: type) -> list[Any]:
    """Return the tracked instances of `kind`. `isinstance` would raise ReferenceError for a dead weak proxy."""
    return [each for each in gc.get_objects() if issubclass(type(each), kind)]
