"""Soak tests with sabotaged relays or consumers; see `tests.faults.sabotage`."""

from __future__ import annotations

from collections.abc import Sequence

from tests.faults.soak import restores, scenarios
from tests.faults.soak.network import Fault
from tests.faults.soak.run import Soak


class Sabotaged(Soak):
    """A soak test restricted to `with_faults`. Subclasses choose the processes that get the `sabotages`."""

    sabotages: tuple[str, ...] = ()
    with_faults: tuple[str, ...] = ()

    @property
    def separate_database(self) -> bool:  # type: ignore[override]
        return not set(self.with_faults).isdisjoint((*restores.NAMES, *scenarios.NAMES))

    def faults(self) -> dict[str, Fault]:
        return {name: fault for name, fault in super().faults().items() if name in self.with_faults}


class BrokenConsumer(Sabotaged):
    def _consumer_command(self, name: str) -> Sequence[str]:
        return "tests.faults.sabotage", *self.sabotages


class BrokenRelay(Sabotaged):
    def _relay_command(self) -> Sequence[str]:
        return "tests.faults.sabotage", *self.sabotages
