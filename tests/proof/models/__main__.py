"""Run random operations on real servers and check the guarantees after each.

The guarantees are in tests/proof/models/promises.py, restore_promises.py and job_promises.py. A violation is reduced to
a minimal list of steps, which can be pasted into tests/proof/models/test_models.py.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from contextlib import ExitStack
from typing import Any

from hypothesis import Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.proof.evidence import record
from tests.proof.models.clone_machine import CloneMachine
from tests.proof.models.consumer_machine import WORKERS, ConsumerMachine
from tests.proof.models.delayed_machine import DelayedEventMachine
from tests.proof.models.job_machine import JobMachine
from tests.proof.models.joined_machines import JoinedConsumerMachine, JoinedKeyOrderMachine
from tests.proof.models.key_order_machine import KeyOrderMachine
from tests.proof.models.relay_machine import RelayMachine
from tests.proof.models.restore_machine import RestoreMachine
from tests.proof.models.running import STEPS, seeded_settings
from tests.proof.models.sandbox import Sandbox, own_servers
from tests.proof.models.server_clocks import clocked_sandbox

MACHINES = {
    "relay": RelayMachine,
    "delayed": DelayedEventMachine,
    "consumer": ConsumerMachine,
    "joined-consumer": JoinedConsumerMachine,
    "key-order": KeyOrderMachine,
    "joined-key-order": JoinedKeyOrderMachine,
    "clone": CloneMachine,
    "restore": RestoreMachine,
    "jobs": JobMachine,
}
#: Examples per machine and seed.
_EXAMPLES = 10


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make models", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=list(MACHINES), help="run one machine (default: all in turn)")
    parser.add_argument("--steps", type=int, default=1000, help="steps per machine (default: %(default)s)")
    parser.add_argument(
        "--seed",
        type=int,
        default=1,
        help=f"initial seed, incremented every {_EXAMPLES * STEPS} steps (default: %(default)s)",
    )
    parser.add_argument("--as-found", action="store_true", help="do not minimize a failure")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    options = parser.parse_args()
    if options.record and options.only:
        parser.error("only a run of all machines is recorded")
    logging.disable(logging.CRITICAL)  # the injected faults are logged as errors
    names = [options.only] if options.only else list(MACHINES)
    steps: Counter[str] = Counter()
    started_at, number = time.monotonic(), options.seed
    with own_servers() as servers, ExitStack() as stack:
        for name in names:
            if MACHINES[name] is JobMachine:
                JobMachine.sandbox = stack.enter_context(clocked_sandbox(*servers[:2], JobMachine.prepare))
            else:
                MACHINES[name].sandbox = Sandbox(*servers, MACHINES[name].prepare)
        while any(steps[name] < options.steps for name in names):
            for name in names:
                done, failure = run(MACHINES[name], number, as_found=True)
                steps[name] += done
                if failure:
                    print(f"{name}: guarantee violated after {steps[name]} steps\n{failure}")
                    print(f"To reproduce: make models ARGS='--only {name} --steps 1 --seed {number}'", flush=True)
                    if options.record:
                        record("models", {f"{name} steps": steps[name], "violations": 1})
                    if not options.as_found:
                        print("Minimizing the steps, which can take an hour ...", flush=True)
                        _, minimized = run(MACHINES[name], number, as_found=False)
                        print(minimized or "The violation did not recur, so it depends on timing.")
                    return 1
            number += 1
            summary = ", ".join(f"{name} {steps[name]}" for name in names)
            print(f"steps: {summary}; {time.monotonic() - started_at:.0f} s", flush=True)
    figures = {f"{name} steps": steps[name] for name in names}
    for prefix, machine in (("", ConsumerMachine), ("joined-", JoinedConsumerMachine)):
        if f"{prefix}consumer" in names:
            for worker in WORKERS:
                figure = f"commits lost before a barrier ({prefix}{worker})"
                figures[figure] = machine.lost_commits[worker]
                print(f"{figure}: {figures[figure]}")
    if options.record:
        if untested := [figure for figure, count in figures.items() if not count]:
            print(f"Nothing was recorded, because the run had no {', no '.join(untested)}.")
            print("Install PgBouncer if it is missing, or run more steps.")
            return 1
        record("models", figures | {"violations": 0})
    return 0


def run(machine: type[RuleBasedStateMachine], number: int, as_found: bool) -> tuple[int, str | None]:
    """Return the number of steps run and any failure, minimized unless `as_found` is set."""
    steps: list[int] = []  # per example

    class Counted(machine):  # type: ignore[misc, valid-type]
        def __init__(self) -> None:
            super().__init__()
            steps.append(0)

        def check_invariants(self, *arguments: Any) -> None:
            steps[-1] += 1
            super().check_invariants(*arguments)

    Counted.__name__ = Counted.__qualname__ = machine.__name__
    phases = [Phase.generate] if as_found else [Phase.generate, Phase.shrink]
    options = settings(seeded_settings(_EXAMPLES), phases=phases, report_multiple_bugs=False)
    try:
        run_state_machine_as_test(seed(number)(Counted), settings=options)
    except Exception as error:
        notes = "\n".join(getattr(error, "__notes__", ()))
        return sum(steps[:-1]), f"{notes}\n{type(error).__name__}: {error}"  # the last example replays the failure
    return sum(steps), None


if __name__ == "__main__":
    sys.exit(main())
