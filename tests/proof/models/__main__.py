"""Do thousands of things in random order to real servers, and see that every promise holds after each of them.

What is promised is in tests/proof/models/promises.py. A promise that is broken is shown as the shortest list of steps that breaks it,
which can be put into tests/proof/models/test_models.py as it is.
"""

from __future__ import annotations

import argparse
import datetime
import json
import logging
import sys
import time
from collections import Counter
from typing import Any

from hypothesis import Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.proof.evidence import RESULTS, record
from tests.proof.models.consumer_machine import WORKERS, ConsumerMachine
from tests.proof.models.place import Place, own_servers
from tests.proof.models.relay_machine import RelayMachine
from tests.proof.models.running import STEPS, chosen

MACHINES = {"relay": RelayMachine, "consumer": ConsumerMachine}
#: Examples of one machine, before the other has its turn.
_EXAMPLES = 10


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make models", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=list(MACHINES), help="one of the machines (default: both by turns)")
    parser.add_argument("--steps", type=int, default=1000, help="of each machine (default: %(default)s)")
    parser.add_argument(
        "--seed", type=int, default=1,
        help=f"what the random steps are made of; it grows by one after each {_EXAMPLES * STEPS} (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument("--as-found", action="store_true", help="do not look for fewer steps that break a promise, too")
    parser.add_argument(
        "--record",
        action="store_true",
        help="put the figures into the documentation; with --seed above 1, add to those there",
    )
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)  # the product complains of what is done to it, and rightly
    names = [options.only] if options.only else list(MACHINES)
    steps: Counter[str] = Counter()
    begun, number = time.monotonic(), options.seed
    with own_servers() as servers:
        for name in names:
            MACHINES[name].place = Place(*servers, MACHINES[name].prepare)
        while any(steps[name] < options.steps for name in names):
            for name in names:
                done, failure = run(MACHINES[name], number, options.as_found)
                steps[name] += done
                if failure:
                    print(f"{name}: a promise is broken, after {steps[name]} steps\n{failure}")
                    print(f"Repeat it: make models ARGS='--only {name} --steps 1 --seed {number}'", flush=True)
                    return 1
            number += 1
            told = ", ".join(f"{name} {steps[name]}" for name in names)
            print(f"steps: {told}; {time.monotonic() - begun:.0f} s", flush=True)
    figures = {f"steps of the {name}": steps[name] for name in names}
    if "consumer" in names:
        lost = {f"commits lost before a barrier ({name})": ConsumerMachine.lost_commits[name] for name in WORKERS}
        print(*(f"{figure}: {value}" for figure, value in lost.items()), sep="\n")
        figures |= lost
    if options.record:
        before = json.loads(RESULTS.read_text()).get("models", {}) if RESULTS.exists() else {}
        for figure, value in figures.items():
            before[figure] = value + (before.get(figure, 0) if options.seed > 1 else 0)
        record("models", {**before, "date": datetime.date.today().isoformat()})
    return 0


def run(machine: type[RuleBasedStateMachine], number: int, as_found: bool) -> tuple[int, str | None]:
    """Steps done, and the shortest way to break a promise (or the one `as_found`), if there is one."""
    steps: list[int] = []  # of each example

    class Counted(machine):  # type: ignore[misc, valid-type]
        def __init__(self) -> None:
            super().__init__()
            steps.append(0)

        def check_invariants(self, *arguments: Any) -> None:
            steps[-1] += 1
            super().check_invariants(*arguments)

    Counted.__name__ = Counted.__qualname__ = machine.__name__
    phases = [Phase.generate] if as_found else [Phase.generate, Phase.shrink]
    options = settings(chosen(_EXAMPLES), phases=phases, report_multiple_bugs=False)
    try:
        run_state_machine_as_test(seed(number)(Counted), settings=options)
    except Exception as error:
        notes = "\n".join(getattr(error, "__notes__", ()))
        return sum(steps[:-1]), f"{notes}\n{type(error).__name__}: {error}"  # the last example shows it once more
    return sum(steps), None


if __name__ == "__main__":
    sys.exit(main())
