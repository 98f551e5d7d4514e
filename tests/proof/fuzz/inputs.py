"""Reproducible inputs for each target, and the loop that runs them."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import Any, NamedTuple

from tests.proof.fuzz.generators import (
    random_command,
    random_dead_letter,
    random_entry,
    random_environment,
    random_event,
)
from tests.proof.fuzz.targets import command, configure, produce, receive, show

#: Timeout per input.
TIMEOUT_SECONDS = 5


class Target(NamedTuple):
    """An input generator, the function under test, and its share per 1,000 inputs."""

    generate: Callable[[Random], tuple[Any, ...]]
    check: Callable[..., None]
    share: int


TARGETS = {
    "entries": Target(random_entry, receive, 735),
    "events": Target(random_event, produce, 239),
    "letters": Target(random_dead_letter, show, 20),
    "commands": Target(random_command, command, 5),
    "settings": Target(random_environment, configure, 1),
}


class Input(NamedTuple):
    """A reproducible input, identified as in ``entries:123456``."""

    target: str
    number: int

    def __str__(self) -> str:
        return f"{self.target}:{self.number}"

    @property
    def arguments(self) -> tuple[Any, ...]:
        return TARGETS[self.target].generate(Random(self.number))

    def failure(self) -> str:
        """Run the input and return its failure, or an empty string."""
        signal.setitimer(signal.ITIMER_REAL, TIMEOUT_SECONDS)
        try:
            TARGETS[self.target].check(*self.arguments)
        except Exception as error:
            return f"{type(error).__name__}: {error}"[:300]
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return ""


def inputs(seed: int) -> Iterator[Input]:
    """Yield an endless sequence of inputs determined by the seed."""
    targets = [name for name, target in TARGETS.items() for _ in range(target.share)]
    Random(0).shuffle(targets)
    number = seed << 40
    while True:
        for target in targets:
            yield Input(target, number)
            number += 1


def try_all(selected: Iterable[Input], progress: Callable[[int, int], None] = lambda *_: None) -> list[str]:
    """Return code that reproduces the first failure of each kind.

    `progress` is called every second with the numbers of inputs and failures.
    """
    failures: dict[tuple[str, str], str] = {}
    tried, due = 0, time.monotonic() + 1
    before = signal.signal(signal.SIGALRM, _time_out)
    try:
        for each in selected:
            tried += 1
            if error := each.failure():
                target, (kind, _, _) = TARGETS[each.target], error.partition(":")
                failures.setdefault(
                    (each.target, kind), f"targets.{target.check.__name__}{each.arguments!r}  # {each}: {error}"
                )
            if time.monotonic() >= due:
                due += 1
                progress(tried, len(failures))
    finally:
        signal.signal(signal.SIGALRM, before)
    return [*failures.values()]


def _time_out(*_: object) -> None:
    raise TimeoutError(f"took more than {TIMEOUT_SECONDS} s")
