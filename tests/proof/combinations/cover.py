"""The dimensions, and cases in which every valid pair of their values occurs."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from itertools import chain, combinations, product
from typing import NamedTuple

DJANGO_TASKS = ("django_task", "django_autocommit_task")
DJANGO = ("django", *DJANGO_TASKS)
DJANGO_ADDONS = ("cachalot", "cacheops", "pghistory")
#: The launchers that are options of both `consumer run` and `outbox_worker`, and their arguments.
OPTIONS = {"processes": ["--processes=2"], "concurrency": ["--concurrency=3"], "reload": ["--reload"]}


class Case(NamedTuple):
    code: str
    launcher: str
    addon: str
    route: str
    login: str
    redis: str
    tracing: str
    disturbance: str

    def __str__(self) -> str:
        return "-".join(self)

    @classmethod
    def parse(cls, text: str) -> Case:
        """Return the case with this name, or raise ValueError."""
        values = text.split("-")
        if not all(value in allowed for value, allowed in zip(values, DIMENSIONS, strict=True)) or not is_valid(values):
            raise ValueError(text)
        return cls(*values)


DIMENSIONS = (
    ("psycopg", "psycopg2", "asyncpg", "flask", *DJANGO, "own_sync", "own_async"),  # "own" has no `database`
    ("alone", "relay", *OPTIONS, "background", "outbox_worker"),
    ("none", *DJANGO_ADDONS, "sentry", "proxies", "logs"),
    ("direct", "pgbouncer", "hiding_proxy"),
    ("password", "token"),
    ("standalone", "sentinel", "cluster"),
    ("untraced", "traced", "traced_by_hook"),
    ("calm", "slow", "hang", "kill"),
)
_POSITIONS = {value: position for position, values in enumerate(DIMENSIONS) for value in values}
#: The slice runs these add-ons on the stack that they affect most.
_SLICE_PAIRS = [("asyncpg", "sentry"), ("psycopg", "proxies"), ("django_task", "cachalot"), ("django", "logs")]
#: The search for a smaller cover ends after this many changes.
_MAX_CHANGES = 600

#: Values that must occur in one case, in the order of their dimensions.
_Part = tuple[str, ...]


def is_valid(values: Sequence[str]) -> bool:
    """Whether a case's values can be combined."""
    code, launcher, addon = values[:3]
    if addon == "logs" and "hang" in values:  # the log handler's own statements have no timeout
        return False
    if code not in DJANGO:
        return launcher != "outbox_worker" and addon not in DJANGO_ADDONS
    return code not in DJANGO_TASKS or launcher in ("outbox_worker", *OPTIONS)


def pairs_of(case: Sequence[str]) -> set[_Part]:
    return set(combinations(case, 2))


def full_cover() -> list[Case]:
    """Return cases in which every valid pair of values occurs."""
    return _cover([pair for two in combinations(DIMENSIONS, 2) for pair in product(*two)], seed=0)


def seeded_slice(seed: int) -> list[Case]:
    """Return a few cases in which every value occurs."""
    return _cover([*_SLICE_PAIRS, *combinations(_POSITIONS, 1)], seed)


def _cover(parts: list[_Part], seed: int) -> list[Case]:
    """Cover the valid parts, then remove one case at a time while the others can be changed to replace it."""
    search = _Search(parts, seed)
    while True:
        cases = sorted(search.cases)
        search.remove_case()
        if not search.repair():
            return cases


def _with(case: Case, part: _Part) -> Case:
    values = list(case)
    for value in part:
        values[_POSITIONS[value]] = value
    return Case(*values)


class _Search:
    """A local search that starts from a random cover. It depends only on the seed, so all test processes agree."""

    def __init__(self, parts: list[_Part], seed: int) -> None:
        self._random = random.Random(seed)
        self._parts = set(parts)
        self._counts: Counter[_Part] = Counter()
        self.cases: list[Case] = []
        starts = list(filter(is_valid, product(*DIMENSIONS[:3])))
        for part in parts:
            if self._counts[part]:
                continue
            candidates = (_with(self._completed(start), part) for start in self._random.sample(starts, len(starts)))
            if case := next(filter(is_valid, candidates), None):
                self._add(case)

    def remove_case(self) -> None:
        """Remove the case that has the fewest parts to itself."""
        self._remove(min(self.cases, key=lambda case: sum(self._counts[part] == 1 for part in self._parts_of(case))))

    def repair(self) -> bool:
        """Put each missing part into the case that gains most by it. Return whether the cover is complete again."""
        for _ in range(_MAX_CHANGES):
            missing = sorted(part for part, count in self._counts.items() if not count)
            if not missing:
                return True
            part = self._random.choice(missing)
            changes = [(old, new) for old in self.cases if is_valid(new := _with(old, part))]
            if changes:
                old, new = max(changes, key=lambda change: self._gain(*change))
                self._remove(old)
                self._add(new)
        return False

    def _completed(self, start: Sequence[str]) -> Case:
        rest = [self._random.choice(values) for values in DIMENSIONS[len(start) :]]
        return Case(*start, *rest)

    def _gain(self, old: Case, new: Case) -> int:
        before = self._parts_of(old)
        after = self._parts_of(new)
        gained = sum(self._counts[part] == 0 for part in after - before)
        lost = sum(self._counts[part] == 1 for part in before - after)
        return gained - lost

    def _add(self, case: Case) -> None:
        self.cases.append(case)
        self._counts.update(self._parts_of(case))

    def _remove(self, case: Case) -> None:
        self.cases.remove(case)
        self._counts.subtract(self._parts_of(case))

    def _parts_of(self, case: Case) -> set[_Part]:
        return self._parts.intersection(chain(combinations(case, 1), combinations(case, 2)))
