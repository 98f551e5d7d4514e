"""One crash point after the other: what is tried, and what came of it."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Self

from tests.proof.crash_points.scenarios import SCENARIOS, Scenario, Work
from tests.proof.crash_points.wire import Ended, Fate
from tests.proof.crash_points.world import World

_VALUES = re.compile(r"\w*\d[\w-]*")
#: So often everything is restarted after a crash, with an hour in between, until it is quiet.
_RESTARTS = 5


@dataclass(frozen=True, slots=True)
class Point:
    """An exchange of a scenario, and what happens there.

    Attributes:
        again: exchange of the restart at which everything is killed once more; 0: it is not.
    """

    scenario: str
    number: int
    fate: Fate
    again: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Of text as ``publish:17:lost`` or ``publish:17:killed:8``.

        Raises:
            ValueError: it is none.
        """
        scenario, number, fate, *again = text.split(":")
        if scenario not in SCENARIOS:
            raise ValueError(f"there is no scenario {scenario!r}")
        return cls(scenario, int(number), Fate(fate), *map(int, again))

    def __str__(self) -> str:
        return f"{self.scenario}:{self.number}:{self.fate}" + (f":{self.again}" if self.again else "")


@dataclass(frozen=True, slots=True)
class Verdict:
    """What came of a point.

    Attributes:
        at: what was asked for at the exchange; empty: the process was through before it (or the restart, before the second crash), since
            what waits for something now and then looks once more than at other times.
        violations: what is not as it must be.
        log: what the processes said.
    """

    point: Point
    at: str
    violations: list[str]
    log: str

    @property
    def lost_commits(self) -> bool:
        """Whether a barrier reported that PostgreSQL had lost a commit."""
        return "lost the commit" in self.log


def count(world: World, name: str) -> Ended:
    """Run the scenario undisturbed.

    Raises:
        AssertionError: it is not as it must be without any crash.
    """
    scenario = SCENARIOS[name]
    _begin(world, scenario)
    ended = world.run(scenario.act)
    if not scenario.done(world):
        raise AssertionError(f"{name}, undisturbed, does not do what it is to do: {ended.trouble}\n{ended.log}")
    violations, log = _settle(world, scenario)
    if ended.trouble or violations:
        raise AssertionError(f"{name}, undisturbed: {ended.trouble} {violations}\n{ended.log}{log}")
    return ended


def attempt(world: World, point: Point) -> Verdict:
    """Run the scenario, end it at the point, start everything again, and see."""
    scenario = SCENARIOS[point.scenario]
    _begin(world, scenario)
    ended = world.run(scenario.act, point.number, point.fate)
    if not ended.reached:
        return Verdict(point, "", [f"undisturbed: {ended.trouble}"] if ended.trouble else [], ended.log)
    at, log = ended.exchanges[-1 if point.fate.kills_process else point.number - 1], ended.log
    if point.again:
        world.pass_time()
        again = world.run(scenario.restart, point.again)
        at, log = f"{at}, then {again.exchanges[-1]}" if again.reached else "", log + again.log
    violations, more = _settle(world, scenario)
    if ended.trouble and not scenario.by_hand:
        violations.insert(0, f"the process did not go on: {ended.trouble}")
    return Verdict(point, at, violations, log + more)


def singles(name: str, ended: Ended, known: set[str], quick: bool) -> list[Point]:
    """The points of a scenario that ended so undisturbed: each that leaves a state of its own, or has the process cope.

    To be killed before a request leaves what it leaves to be killed before the next one, if the request only looks or is part of a
    transaction. A machine that vanishes leaves more than a process that is killed where a transaction is open.

    Args:
        known: where processes were cut off in other scenarios: what they asked for there, with the two exchanges before. They do
            the same over and over, so that need not be tried in each; where this one is, is added.
        quick: only kills of the process, and of PostgreSQL around the last barrier.
    """
    if SCENARIOS[name].kills_postgres:
        # From the first read to the exchange after the last acknowledgement.
        first = next(number for number, at in enumerate(ended.exchanges, 1) if "XREADGROUP" in at)
        last = max(number for number, at in enumerate(ended.exchanges, 1) if "XACK" in at) + 1
        return [Point(name, number, Fate.CRASH) for number in range(last - 3 if quick else first, last + 1)]
    said = ["", "", *(_VALUES.sub("", each) for each in ended.exchanges)]
    places = {number: " / ".join(said[number - 1 : number + 2]) for number in range(1, len(ended.exchanges) + 1)}
    new = [number for number, place in places.items() if place not in known]
    known.update(places.values())
    own = [
        number for number in ended.lasting if new and number >= new[0]
    ]  # what it leaves from there on is its own, too
    fates = {Fate.KILLED: own}
    if not quick:
        fates[Fate.LATE] = own
        if not SCENARIOS[
            name
        ].by_hand:  # who gives a command again does not do so beside the one before, and it need not cope
            fates |= {Fate.LOST: [number for number in ended.open if number in new], Fate.CUT: new}
    return [Point(name, number, fate) for fate, numbers in fates.items() for number in numbers]


def seconds(world: World, first: Point) -> list[Point]:
    """The same with a second crash, at each exchange of the restart where that makes a difference."""
    scenario = SCENARIOS[first.scenario]
    _begin(world, scenario)
    world.run(scenario.act, first.number, first.fate)
    world.pass_time()
    return [replace(first, again=number) for number in world.run(scenario.restart).lasting]


def _begin(world: World, scenario: Scenario) -> None:
    world.bury()
    world.set_pooled(False)
    if scenario.before is None:
        world.begin(scenario.since)
        return
    if not world.has(scenario.name):
        world.begin(scenario.since)
        ended = world.run(scenario.before)
        assert not ended.trouble, ended.log
        world.save(scenario.name)
    world.begin(scenario.name)
    world.set_pooled(scenario.pooled)


def _settle(world: World, scenario: Scenario) -> tuple[list[str], str]:
    """Restart everything until it is quiet; returns what is not as it must be then, and what was said."""
    said = []

    def run(work: Work, when: str) -> list[str]:
        ended = world.run(work)
        said.append(ended.log)
        return [f"{when}: {ended.trouble}"] if ended.trouble else []

    violations: list[str] = []
    if world.haunted and not scenario.by_hand:
        violations += run(scenario.restart, "restarted while the servers do not know that it is dead")
    world.bury()
    if scenario.by_hand:
        violations += run(scenario.act, "the same command again")
    for _ in range(_RESTARTS):
        world.pass_time()
        violations += run(scenario.restart, "restarted")
        if violations or not world.unsettled():
            break
    return violations or world.violations(scenario.whole), "".join(said)
