"""Measurement records."""

from __future__ import annotations

import pytest

from outbox.telemetry import (
    Durations,
)


def test_durations_are_counted_by_bucket() -> None:
    histogram = Durations.of([0.004, 0.005, 0.3, 4000.0]) + Durations.of([0.4])
    assert (histogram.within[0], histogram.within[6], histogram.within[-1], sum(histogram.within)) == (2, 2, 1, 5)
    assert histogram.seconds == pytest.approx(4000.709)
