"""The history rules accept valid histories and identify each kind of violation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.proof.history import RULES, Event, History, violations
from tests.support.properties import seeded

LATEST = "limited"
TYPES = ("credited", LATEST)
FIRST, SECOND, THIRD = (
    Event("first", LATEST, "C", 1),
    Event("second", LATEST, "C", 2),
    Event("third", "credited", "C", 3),
)
UNKNOWN, ALTERED = Event("unknown", "credited", "D", 1), THIRD._replace(version=4)


@st.composite
def histories(draw: st.DrawFn) -> History:
    """Generate valid histories with republishing and out-of-order delivery."""
    committed: list[Event] = []
    version = {"A": 0, "B": 0}
    for key, kind, is_new in draw(st.lists(st.tuples(st.sampled_from("AB"), st.sampled_from(TYPES), st.booleans()))):
        version[key] += is_new  # else another event of the same version
        committed.append(Event(f"e{len(committed)}", kind, key, version[key]))
    late = draw(st.permutations(committed))
    committed += [FIRST, SECOND, THIRD]
    applied: list[Event] = []
    for event in [*late, FIRST, SECOND, THIRD]:
        before = [one.version for one in applied if (one.type, one.key) == (event.type, event.key)]
        if event.type != LATEST or event.version > max(before, default=-1):
            applied.append(event)
    published = committed[: draw(st.integers(0, len(committed)))] + committed
    return History({*committed}, published, committed, applied, latest={LATEST})


def swapped(events: list[Event], one: Event, other: Event) -> list[Event]:
    """Remove duplicates and swap two events."""
    places = {one: other, other: one}
    return [places.get(event, event) for event in dict.fromkeys(events)]


def without(events: list[Event], *gone: Event) -> list[Event]:
    return [event for event in events if event not in gone]


def with_twin(run: History) -> History:
    """Apply a second event with the same version, which should have been stale."""
    twin = SECOND._replace(id="twin")
    published, applied = [*without(run.published, THIRD), twin, THIRD], [*run.applied, twin]
    return replace(run, committed={*run.committed, twin}, published=published, delivered=published, applied=applied)


WRONG: list[tuple[str, Callable[[History], History], set[str]]] = [
    ("published, and rolled back", lambda run: replace(run, published=[*run.published, UNKNOWN]), {"phantoms"}),
    ("in the ledger, and rolled back", lambda run: replace(run, delivered=[*run.delivered, UNKNOWN]), {"phantoms"}),
    ("applied, and rolled back", lambda run: replace(run, applied=[*run.applied, UNKNOWN]), {"phantoms"}),
    (
        "altered",
        lambda run: replace(run, published=[*without(run.published, THIRD), ALTERED]),
        {"phantoms", "unpublished"},
    ),
    ("never published", lambda run: replace(run, published=without(run.published, THIRD)), {"unpublished"}),
    ("never delivered", lambda run: replace(run, delivered=without(run.delivered, THIRD)), {"undelivered"}),
    ("no effect", lambda run: replace(run, applied=without(run.applied, THIRD)), {"unapplied"}),
    ("not the newest state", lambda run: replace(run, applied=without(run.applied, SECOND)), {"unapplied"}),
    ("two effects", lambda run: replace(run, applied=[*run.applied, THIRD]), {"repeated"}),
    (
        "published out of order",
        lambda run: replace(run, published=swapped(run.published, SECOND, THIRD)),
        {"disordered"},
    ),
    ("older version applied", lambda run: replace(run, applied=swapped(run.applied, FIRST, SECOND)), {"outdated"}),
    ("equal version applied", with_twin, {"outdated"}),
]


@pytest.mark.long
@seeded(100)
@given(histories())
def test_valid_history_has_no_violations(run: History) -> None:
    assert violations(run) == {}


@pytest.mark.parametrize(("change", "names"), [pytest.param(*wrong, id=name) for name, *wrong in WRONG])
@seeded(10)
@given(run=histories())
def test_invalid_history_violates_the_expected_rules(
    change: Callable[[History], History], names: set[str], run: History
) -> None:
    assert violations(change(run)).keys() == names


def test_each_rule_can_be_broken() -> None:
    assert {rule.__name__ for rule in RULES} == {name for *_, names in WRONG for name in names}


def test_event_lost_by_postgresql_may_be_applied_once() -> None:
    seen = History(set(), [UNKNOWN], [UNKNOWN], [UNKNOWN], doubtful={UNKNOWN})
    assert violations(seen) == {}
    assert violations(replace(seen, applied=[UNKNOWN] * 2)).keys() == {"repeated"}
