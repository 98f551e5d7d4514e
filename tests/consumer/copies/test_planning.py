"""When a resync is repeated for rejected rows."""

import math

from hypothesis import given
from hypothesis import strategies as st

from consumer.copies.planning import FIRST_RETRY_SECONDS, is_retry_due
from tests.support.properties import seeded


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
