"""The keys that a snapshot has listed, in the runner's memory, so that an equal row costs the database no write."""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

#: A lookup scans one bucket.
_KEYS_PER_BUCKET: Final = 32
_pack: Final = struct.Struct("q").pack


class ListedKeys:
    """A set of 64-bit hashes, which takes about 13 bytes per key. A `set` of the keys would take seven times as much.

    A collision can only hide an extra row from one resync. It never makes a listed row seem extra.

    Attributes:
        count: The number of keys that were added.
    """

    def __init__(self, expected: int) -> None:
        self._size = expected // _KEYS_PER_BUCKET + 1
        self._buckets: dict[int, bytearray] = defaultdict(bytearray)
        self.count = 0

    def add(self, keys: Collection[str]) -> None:
        for code in map(hash, keys):
            self._buckets[code % self._size] += _pack(code)
        self.count += len(keys)

    def others(self, keys: Iterable[str]) -> list[str]:
        """Return those of the keys that were not added."""
        if not self.count:
            return list(keys)
        return [key for key in keys if self._buckets[hash(key) % self._size].find(_pack(hash(key))) < 0]
