"""The performance regression guard."""

from __future__ import annotations

from collections.abc import Collection

from benchmarks.guard import Ratios, check

RECORDED: Ratios = {"relay": {"relay": 4.0}, "consumer": {"plain": 5.0, "batch": 30.0}}


def run_guard(*attempts: Ratios) -> tuple[list[str], list[set[str]]]:
    """Return the reported regressions and the suites requested in each attempt."""
    requested, results = [], iter(attempts)

    def measure(suites: Collection[str]) -> Ratios:
        requested.append({*suites})
        return next(results)

    return check(RECORDED, measure), requested


def test_ratios_within_the_tolerance_pass() -> None:
    assert run_guard({"relay": {"relay": 2.9}, "consumer": {"plain": 9.0, "batch": 21.1}}) == (
        [],
        [{"relay", "consumer"}],
    )


def test_only_regressed_suites_are_measured_again() -> None:
    first: Ratios = {"relay": {"relay": 2.7}, "consumer": {"plain": 5.0, "batch": 30.0}}
    assert run_guard(first, {"relay": {"relay": 3.9}}) == ([], [{"relay", "consumer"}, {"relay"}])
    [message], _ = run_guard(first, {"relay": {"relay": 2.5}})
    assert all(part in message for part in ("relay", "2.70", "4.00"))


def test_each_variant_uses_its_better_attempt() -> None:
    first: Ratios = {"relay": {"relay": 4.0}, "consumer": {"plain": 1.0, "batch": 30.0}}
    assert run_guard(first, {"consumer": {"plain": 5.0, "batch": 2.0}})[0] == []


def test_missing_variant_is_a_regression() -> None:
    [message], _ = run_guard({"relay": {}, "consumer": RECORDED["consumer"]}, {"relay": {}})
    assert all(part in message for part in ("relay", "0.00", "4.00"))
