"""The bound on the time that a relay spends scanning."""

from types import SimpleNamespace

import psycopg
from hypothesis import given
from hypothesis import strategies as st

from outbox.relay.snapshots.scanner import Scanner
from outbox.retry import Stop
from outbox.store.recorded_tables import RecordedTable
from tests.support import loop_clock
from tests.support.properties import seeded

_SECONDS = st.sampled_from([2**-10, 0.25, 8, 4096])


@seeded(30)
@given(st.lists(st.tuples(_SECONDS, st.booleans(), _SECONDS), min_size=2, max_size=20))
def test_scans_take_at_most_a_fifth_of_the_time(requests):
    """Each request has the duration of its scan, whether that fails, and the time until the next request."""
    loop_clock.stop()
    scanner = Scanner(SimpleNamespace(stopping=Stop()))
    started = loop_clock.now()
    scanned = 0.0
    for seconds, fails, pause in requests:

        def take(*_, seconds=seconds, fails=fails):
            loop_clock.advance(seconds)
            if fails:
                raise psycopg.errors.QueryCanceled

        is_rested = scanned <= (loop_clock.now() - started) / 5
        if scanner.is_ready:
            assert is_rested
            scanner._take = take
            scanner.start(RecordedTable("products", "products"), 1)
            scanner._background._thread.join()
            scanned += seconds
            loop_clock.advance(pause)
            assert scanner.is_ready == (pause >= 4 * seconds)
        else:
            loop_clock.advance(pause)
    assert scanned
