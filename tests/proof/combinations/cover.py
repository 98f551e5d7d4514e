"""The dimensions, and cases in which every valid pair of their values occurs."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from itertools import combinations, product
from typing import Any, NamedTuple

DJANGO_TASKS = ("django_task", "django_autocommit_task")
DJANGO = ("django", *DJANGO_TASKS)
#: The launchers that are options of both `consumer run` and `outbox_worker`, and their arguments.
OPTIONS = {"processes": ["--processes=2"], "concurrency": ["--concurrency=3"], "reload": ["--reload"]}


class Case(NamedTuple):
    code: str
    launcher: str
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
    ("direct", "pgbouncer", "hiding_proxy"),
    ("password", "token"),
    ("standalone", "sentinel", "cluster"),
    ("untraced", "traced", "traced_by_hook"),
    ("calm", "slow", "hang", "kill"),
)


def is_valid(values: Sequence[str]) -> bool:
    """Whether the first values of a case can be combined. Django's tasks run only under `outbox_worker`."""
    if len(values) < 2:
        return True
    code, launcher = values[:2]
    if launcher == "outbox_worker":
        return code in DJANGO
    return code not in DJANGO_TASKS or launcher in OPTIONS


def pairs_of(case: Sequence[str]) -> set[tuple[str, str]]:
    return set(combinations(case, 2))


def every_case() -> list[Case]:
    return [Case(*values) for values in product(*DIMENSIONS) if is_valid(values)]


def full_cover() -> list[Case]:
    """Return cases in which every valid pair of values occurs."""
    return _cover(pairs_of, seed=0)


def seeded_slice(seed: int) -> list[Case]:
    """Return a few cases in which every value occurs."""
    return _cover(set, seed)


def _cover(parts_of: Callable[[Case], set[Any]], seed: int) -> list[Case]:
    """Choose the case with the most missing parts, until none is missing."""
    candidates = every_case()
    random.Random(seed).shuffle(candidates)
    parts = {case: parts_of(case) for case in candidates}
    missing = set().union(*parts.values())
    cases = []
    while missing:
        cases.append(max(candidates, key=lambda case: len(parts[case] & missing)))
        missing -= parts[cases[-1]]
    return cases
