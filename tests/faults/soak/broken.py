"""Soak tests with sabotaged relays or consumers; see `tests.faults.sabotage`."""

from __future__ import annotations

import subprocess

from tests.faults.soak.network import Fault
from tests.faults.soak.run import Soak


class Sabotaged(Soak):
    """A soak test restricted to `with_faults`. Subclasses choose the processes that get the `sabotages`."""

    sabotages: tuple[str, ...] = ()
    with_faults: tuple[str, ...] = ()

    def _broken(self) -> subprocess.Popen[bytes]:
        return self._start("tests.faults.sabotage", *self.sabotages)

    def faults(self) -> dict[str, Fault]:
        return {name: fault for name, fault in super().faults().items() if name in self.with_faults}


class BrokenConsumer(Sabotaged):
    _consumer = Sabotaged._broken


class BrokenRelay(Sabotaged):
    _relay = Sabotaged._broken
