"""When a resync is repeated for rejected rows, and how large its steps are."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from consumer.copies.planning import FEWEST_ROWS, FIRST_RETRY_SECONDS, STEP_SECONDS, is_retry_due, next_rows
from tests.support.properties import seeded


@pytest.mark.long
@seeded(20)
@given(resync_seconds=st.sampled_from([0.01, 1, 3600]), surveys=st.integers(1, 3000))
def test_repetitions_grow_with_the_logarithm_of_the_failure_and_never_stop(resync_seconds, surveys):
    now = compared_at = 0.0
    repetitions = 0
    for _ in range(surveys):
        now += 10
        if is_retry_due(now - compared_at, now):
            now += resync_seconds
            compared_at = now
            repetitions += 1
        assert now - compared_at <= max(FIRST_RETRY_SECONDS, now / 2)
    assert repetitions <= 1 + math.log2(now / FIRST_RETRY_SECONDS)


@seeded(50)
@given(
    rows=st.integers(1, 5000),
    row_seconds=st.sampled_from([1e-6, 1e-4, 1e-3, 1]),
    fixed_seconds=st.sampled_from([0, 0.01, 2]),
)
def test_steps_reach_their_target_duration_with_cheap_and_slow_rows(rows, row_seconds, fixed_seconds):
    for _ in range(20):
        rows = next_rows(rows, fixed_seconds + rows * row_seconds)
        assert rows <= FEWEST_ROWS or rows * row_seconds <= STEP_SECONDS
    assert rows >= FEWEST_ROWS
    assert fixed_seconds + rows * row_seconds >= STEP_SECONDS / 2
