"""What benchmarks make of their figures, and when the guard of their ratios fails."""

from __future__ import annotations

from collections.abc import Collection

from benchmarks.guard import Ratios, check
from benchmarks.measure import Turn
from benchmarks.report import summary, table

RECORDED: Ratios = {"relay": {"relay": 4.0}, "consumer": {"plain": 5.0, "batch": 30.0}}


def checked(*tries: Ratios) -> tuple[list[str], list[set[str]]]:
    """What the guard says, and what it had measured."""
    asked, coming = [], iter(tries)

    def measured(suites: Collection[str]) -> Ratios:
        asked.append({*suites})
        return next(coming)

    return check(RECORDED, measured), asked


def test_a_ratio_may_be_a_little_lower_than_recorded() -> None:
    assert checked({"relay": {"relay": 2.9}, "consumer": {"plain": 9.0, "batch": 21.1}}) == (
        [],
        [{"relay", "consumer"}],
    )


def test_what_is_much_lower_is_measured_once_more_and_alone() -> None:
    first: Ratios = {"relay": {"relay": 2.7}, "consumer": {"plain": 5.0, "batch": 30.0}}
    assert checked(first, {"relay": {"relay": 3.9}}) == ([], [{"relay", "consumer"}, {"relay"}])
    wrong, _ = checked(first, {"relay": {"relay": 2.5}})
    assert wrong == ["relay: relay is 2.70 times its baseline, and was 4.00 times"]


def test_of_two_tries_each_side_has_its_better_one() -> None:
    first: Ratios = {"relay": {"relay": 4.0}, "consumer": {"plain": 1.0, "batch": 30.0}}
    assert checked(first, {"consumer": {"plain": 5.0, "batch": 2.0}})[0] == []


def test_a_side_that_is_gone_is_no_success() -> None:
    wrong, _ = checked({"relay": {}, "consumer": RECORDED["consumer"]}, {"relay": {}})
    assert wrong == ["relay: relay is 0.00 times its baseline, and was 4.00 times"]


def test_a_summary_has_medians_and_ratios_round_by_round() -> None:
    rounds = [
        [Turn("by hand", "baseline", 100, 1.0), Turn("ours", "", 100, 0.5)],
        [Turn("ours", "", 100, 0.1), Turn("by hand", "baseline", 100, 0.2)],  # a fast machine, and another order
        [Turn("by hand", "baseline", 100, 2.0), Turn("ours", "", 100, 0.5)],
        [Turn("by hand", "baseline", 100, 1.0)],  # it was stopped there
    ]
    by_hand, ours = summary(rounds)
    assert by_hand["events_per_second"] == {"median": 100, "min": 50, "max": 500, "rounds": [100, 500, 50, 100]}
    assert ours["ratio"] == {"median": 2, "min": 2, "max": 4, "rounds": [2, 2, 4]}


def test_a_side_that_could_not_be_measured_says_why() -> None:
    absent = Turn("absent", "peer", note="cannot be installed")
    lines = table(summary([[Turn("ours", "", 1000, 1.0, wal_bytes=2000, details={"p99_ms": 2.5}), absent]]))
    assert lines == [
        ["", "per second", "WAL", "p99", "note"],
        ["ours", "1,000", "2 B", "2.5 ms", ""],
        ["absent", "-", "", "", "cannot be installed"],
    ]
