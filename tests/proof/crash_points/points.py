"""Enumerate and test crash points."""

from __future__ import annotations

import importlib
import re
from dataclasses import dataclass, replace
from typing import Self

from tests.proof.crash_points import invariants
from tests.proof.crash_points.scenarios import SCENARIOS, Scenario, Work
from tests.proof.crash_points.wire import Fault, ProcessResult
from tests.proof.crash_points.world import World

_VALUES = re.compile(r"\w*\d[\w-]*")
#: Maximum restarts after a crash, one simulated hour apart.
_RESTARTS = 8
#: The slow imports of each driver. The parent makes them once, instead of each of its children.
_DRIVER_MODULES = {
    "psycopg2": ("psycopg2.extras",),
    "asyncpg": ("asyncpg",),
    "django": ("django.db.backends.postgresql.base", "django.urls", "django.utils.log", "django.views.debug"),
}


@dataclass(frozen=True, slots=True)
class Point:
    """A fault at one exchange of a scenario.

    Attributes:
        again: The exchange of the restart at which to kill the process again; 0 for none.
        remaining: How many exchanges followed it in the fault-free run, if known.
    """

    scenario: str
    number: int
    fate: Fault
    again: int = 0
    remaining: int | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``publish:17:lost`` or ``publish:17:killed:8``. Raises ValueError for other text."""
        scenario, number, fate, *again = text.split(":")
        if scenario not in SCENARIOS:
            raise ValueError(f"unknown scenario {scenario!r}")
        return cls(scenario, int(number), Fault(fate), *map(int, again))

    def __str__(self) -> str:
        return f"{self.scenario}:{self.number}:{self.fate}" + (f":{self.again}" if self.again else "")


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of testing a point.

    Attributes:
        at: The interrupted request. Empty if the point was not reached, since the number of polls varies between runs.
        violations: The violated invariants.
        log: The processes' output.
    """

    point: Point
    at: str
    violations: list[str]
    log: str

    @property
    def lost_commits(self) -> bool:
        """Whether a barrier reported that PostgreSQL had lost a commit."""
        return "lost the commit" in self.log


def count(world: World, name: str) -> ProcessResult:
    """Run the scenario undisturbed.

    Raises:
        AssertionError: The scenario fails even without a fault.
    """
    scenario = SCENARIOS[name]
    _begin(world, scenario)
    result = world.run(scenario.act)
    if not scenario.done(world):
        raise AssertionError(f"{name}, undisturbed, did not reach its expected state: {result.failure}\n{result.log}")
    violations, log = _settle(world, scenario)
    if scenario.singly and sum("XACK" in at for at in result.exchanges) != 2:
        violations.append("expected one acknowledgement after the delay and one at the stop")
    if result.failure or violations:
        raise AssertionError(f"{name}, undisturbed: {result.failure} {violations}\n{result.log}{log}")
    return result


def attempt(world: World, point: Point) -> Verdict:
    """Run the scenario with a fault at the point, restart the system and check the invariants."""
    scenario = SCENARIOS[point.scenario]
    _begin(world, scenario)
    result = world.run(scenario.act, point.number, point.fate)
    if not result.reached:
        # A slower run polls more often. This one had fewer exchanges than the fault-free run, so count from its end.
        if not result.failure and point.remaining is not None and 0 <= point.remaining < len(result.exchanges):
            return attempt(world, replace(point, number=len(result.exchanges) - point.remaining))
        return Verdict(point, "", [f"undisturbed: {result.failure}"] if result.failure else [], result.log)
    at, log = result.exchanges[-1 if point.fate.kills_process else point.number - 1], result.log
    if point.again:
        world.pass_time()
        again = world.run(scenario.restart, point.again)
        at, log = f"{at}, then {again.exchanges[-1]}" if again.reached else "", log + again.log
    violations, more = _settle(world, scenario)
    if result.failure and not scenario.manual:
        violations.insert(0, f"the process did not recover: {result.failure}")
    if scenario.singly and point.fate is Fault.CRASH and world.lost_rows:
        violations.append(f"{world.lost_rows} commits of lone events were not durable")
    return Verdict(point, at, violations, log + more)


def singles(name: str, result: ProcessResult, known: set[str], quick: bool) -> list[Point]:
    """Return the points of a fault-free run that leave a distinct state or require the process to recover.

    A kill before a read, or within a transaction, is equivalent to a kill before the next request. A host failure
    differs from a kill only while a transaction is open.

    Args:
        known: Sequences of three requests that other scenarios cover. This scenario's sequences are added.
        quick: Only kill the process, or PostgreSQL around the last barrier.
    """

    def point(number: int, fate: Fault) -> Point:
        return Point(name, number, fate, remaining=len(result.exchanges) - number)

    if SCENARIOS[name].kills_postgres:
        # From the first read, or the last commit, barrier and checkpoint, to the exchange after the acknowledgement.
        first = next(number for number, at in enumerate(result.exchanges, 1) if "XREADGROUP" in at)
        last = max(number for number, at in enumerate(result.exchanges, 1) if "XACK" in at) + 1
        return [point(number, Fault.CRASH) for number in range(last - 6 if quick else first, last + 1)]
    output = ["", "", *(_VALUES.sub("", each) for each in result.exchanges)]
    places = {number: " / ".join(output[number - 1 : number + 2]) for number in range(1, len(result.exchanges) + 1)}
    new = [number for number, place in places.items() if place not in known]
    known.update(places.values())
    # After the first new sequence, every state is specific to this scenario.
    own = [number for number in result.persistent if new and number >= new[0]]
    fates = {Fault.KILLED: own}
    if not quick:
        fates[Fault.LATE] = own
        # Manual commands need not reconnect, and are not repeated while the previous attempt is still connected.
        if not SCENARIOS[name].manual:
            fates |= {Fault.LOST: [number for number in result.open if number in new], Fault.CUT: new}
    return [point(number, fate) for fate, numbers in fates.items() for number in numbers]


def second_crashes(world: World, first: Point) -> list[Point]:
    """Combine `first` with a second kill at each exchange of the restart that changes persistent state."""
    scenario = SCENARIOS[first.scenario]
    _begin(world, scenario)
    world.run(scenario.act, first.number, first.fate)
    world.pass_time()
    return [replace(first, again=number) for number in world.run(scenario.restart).persistent]


def _begin(world: World, scenario: Scenario) -> None:
    world.close_orphans()
    world.set_pooled(False)
    world.driver = ""
    if scenario.before is None:
        world.begin(scenario.since)
        return
    if not world.has(scenario.name):
        world.begin(scenario.since)
        result = world.run(scenario.before)
        assert not result.failure, result.log
        world.save(scenario.name)
    world.begin(scenario.name)
    world.set_pooled(scenario.pooled)
    world.driver = scenario.driver
    for module in _DRIVER_MODULES.get(scenario.driver, ()):
        importlib.import_module(module)


def _settle(world: World, scenario: Scenario) -> tuple[list[str], str]:
    """Restart the system until it is idle. Return the violations and the log."""
    output = []

    def run(work: Work, when: str) -> list[str]:
        result = world.run(work)
        output.append(result.log)
        return [f"{when}: {result.failure}"] if result.failure else []

    violations: list[str] = []
    if world.has_orphans and not scenario.manual:
        violations += run(scenario.restart, "restarted with orphaned connections")
    world.close_orphans()
    if scenario.manual:
        violations += run(scenario.act, "the same command again")
    for _ in range(_RESTARTS):
        world.pass_time()
        violations += run(scenario.restart, "restarted")
        if violations or not invariants.unsettled(world):
            break
    return violations or invariants.violations(world, scenario.complete_stream), "".join(output)
