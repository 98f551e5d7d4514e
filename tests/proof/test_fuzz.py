"""Some inputs of each kind are always tried, and what is wrong is found."""

from __future__ import annotations

from itertools import islice

import pytest

from consumer.processing import outcomes
from tests.proof import fuzz
from tests.support.relay_harness import RelayHarness


def test_what_comes_from_outside_is_taken_or_refused() -> None:
    assert fuzz.try_all(islice(fuzz.inputs(seed=0), 10_000)) == []


def test_what_goes_wrong_is_printed_as_a_line_for_a_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcomes, "UndecodableEntry", KeyError)
    (line,) = fuzz.try_all(fuzz.Input("entries", number) for number in range(100))
    assert "UndecodableEntry" in line
    with pytest.raises(fuzz.UndecodableEntry):
        exec(line)  # noqa: S102 - it is ours


def test_a_consumer_gets_through_what_is_broken(database_url: str, redis_url: str, prefix: str) -> None:
    with RelayHarness(database_url, redis_url, prefix) as bench:
        wrong, ends = fuzz.through_a_consumer(bench, 200, seed=0)
        assert wrong == []
        assert ends["applied"] >= 200
        assert ends["dead letters"] > 20
