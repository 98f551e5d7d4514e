"""Hypothesis settings and rule selection for the state machines."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any, ClassVar

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine

#: Steps of one example.
STEPS = 50


def seeded_settings(examples: int, steps: int = STEPS) -> settings:
    """Return settings under which a run depends only on its seed."""
    return settings(
        max_examples=examples,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        print_blob=False,
    )


def one_of(names: Callable[[Any], Iterable[str]]) -> st.SearchStrategy[str]:
    """Draw from names that depend on the machine's current state."""
    return st.runner().flatmap(lambda machine: st.sampled_from(sorted(names(machine))))


class FaultMachine(RuleBasedStateMachine):
    """A state machine that mostly does normal work, with a few kinds of fault per example.

    By default Hypothesis disables arbitrary rules, including those needed for any progress.

    Attributes:
        WORK: Rules for normal work; the first must always be enabled. All other rules are faults.
        ALWAYS: Fault rules that are enabled in every example.
        PAIRS: Fault rules that are only useful together.
    """

    WORK: ClassVar[Sequence[str]]
    ALWAYS: ClassVar[Sequence[str]] = ()
    PAIRS: ClassVar[Sequence[tuple[str, str]]] = ()

    def __init__(self) -> None:
        super().__init__()
        every = {rule.function.__name__: rule for rule in self.rules}
        unpaired = sorted(every.keys() - {*self.WORK, *self.ALWAYS, *chain(*self.PAIRS)})
        faults = [*self.PAIRS, *((name,) for name in unpaired)]
        enabled: list[str] | None = None

        def possible(names: Sequence[str]) -> list[Any]:
            return [every[name] for name in names if all(holds(self) for holds in every[name].preconditions)]

        @st.composite
        def step(draw: st.DrawFn) -> Any:
            nonlocal enabled
            if enabled is None:
                enabled = list(chain(*draw(st.lists(st.sampled_from(faults), min_size=1, max_size=4, unique=True))))
            rules = possible(self.WORK)
            if draw(st.integers(0, 2)) == 2:
                rules = possible([*self.ALWAYS, *enabled]) or rules
            chosen = draw(st.sampled_from(rules))
            return chosen, draw(st.fixed_dictionaries(chosen.arguments))

        self._rules_strategy = step()
