"""The bounds of time sharing, on simulated time: a turn is a preference, and never a reason to wait long."""

import heapq
from collections import Counter
from itertools import accumulate, pairwise

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from consumer.worker.fetching.turns import RETRIES
from tests.consumer.worker.running.simulation import Work, simulate
from tests.support.properties import seeded

QUICK_SECONDS = 0.002
#: A call of this length uses up a turn by itself.
SLOW_SECONDS = 0.25
#: The longest wait beside one other busy source, apart from slow calls.
WAIT_SECONDS = 1.0
#: What each further source may add: its turn, which ends only with a fetch.
TURN_SECONDS = 0.75
#: With concurrency, events that were fetched ahead may wait this long before they are released and fetched again.
RELEASE_SECONDS = 1.0
#: The time to read and decode a page of every source, during which a slot is empty.
PAGE_SECONDS = 0.45


@pytest.fixture(autouse=True)
def _no_time_limits():
    """Replace the fixture that removes the limits, because they are the subject of these tests."""


def work_of(kind, source, concurrency, at=0.0, slow_seconds=10.0):
    """Return work that keeps a source busy for several turns."""
    return {
        "slow": [Work(source, 4 * concurrency, slow_seconds, at)],
        "medium": [Work(source, 60 * concurrency, 0.05, at)],
        "quick": [Work(source, 1000, QUICK_SECONDS, at)],
        "ignored": [Work(source, 6000, None, at)],
        "failing": [Work(source, 4 * concurrency, QUICK_SECONDS, at, retry_seconds=slow_seconds)],
        "prioritized": [
            Work(source, concurrency, slow_seconds, at),
            Work(source, 1, QUICK_SECONDS, at + slow_seconds / 2, is_urgent=True),
        ],
    }[kind]


def is_slow(call):
    return call.end - call.start >= SLOW_SECONDS


def earliest_due(calls):
    """Return, for each call, the time since which it or a later one had been available."""
    return list(accumulate((call.due for call in reversed(calls)), min))[::-1]


def waits(calls):
    """Yield each source with the start and end of each period in which it had work, and none of it ran."""
    for source in sorted({call.source for call in calls}):
        own = [call for call in calls if call.source == source]
        busy_until = 0.0
        for call, due in zip(own, earliest_due(own), strict=True):
            since = max(due, busy_until)
            if call.start > since:
                yield source, since, call.start
            busy_until = max(busy_until, call.end)


def seconds_with_every_slot_taken(calls, concurrency, since, until):
    changes = [(call.start, 1) for call in calls] + [(call.end, -1) for call in calls]
    running = 0
    seconds = 0.0
    for (at, change), (next_at, _) in pairwise(sorted(changes)):
        running += change
        if running >= concurrency:
            seconds += max(0.0, min(next_at, until) - max(at, since))
    return seconds


def check_waits(calls, concurrency):
    """A source waits for about a second beyond the slow calls, and no slow source keeps overtaking it."""
    further_sources = max(0, len({call.source for call in calls}) - 2)
    limit = WAIT_SECONDS + further_sources * TURN_SECONDS
    if concurrency > 1:
        limit += RELEASE_SECONDS
    slow = [call for call in calls if is_slow(call)]
    for source, since, until in waits(calls):
        if until - since <= limit:
            continue
        excess = until - since - seconds_with_every_slot_taken(slow, concurrency, since, until)
        assert excess <= limit, f"{source} sat out from {since:.2f} to {until:.2f}"
        overtakers = Counter(call.source for call in slow if since <= call.start < until and call.end > call.start + 1)
        assert max(overtakers.values(), default=0) <= 2 * concurrency, f"{source} was overtaken until {until:.2f}"


def check_slots(calls, concurrency):
    """No slot stays empty while an event can be read, except for one that a source that sits out leaves free.

    Retries and released events are found by polling, so they are subject to `check_waits` alone.
    """
    if concurrency > 1:  # ignored events then take no slot
        calls = [call for call in calls if call.work.seconds is not None]
    needed = max(1, concurrency - 1)
    readable = [call for call in calls if call.source != RETRIES and not call.was_released]
    due_by_call = dict(zip(map(id, readable), earliest_due(readable), strict=True))
    latest_ends = [0.0] * needed  # a heap
    last_start = 0.0
    for call in calls:
        if id(call) in due_by_call:
            empty_since = max(latest_ends[0], last_start, due_by_call[id(call)])
            assert call.start - empty_since <= PAGE_SECONDS, f"a slot was empty until {call.start:.2f}"
        heapq.heappushpop(latest_ends, call.end)
        last_start = call.start


SOURCES = st.tuples(
    st.sampled_from(["slow", "medium", "quick", "ignored", "failing", "prioritized"]),
    st.sampled_from([0.0, 0.5, 3.0]),
    st.sampled_from([0.3, 0.8, 2.0, 10.0, 60.0]),
)


@pytest.mark.long
@seeded(40)
@given(sources=st.lists(SOURCES, min_size=2, max_size=4), concurrency=st.sampled_from([1, 2, 8]), queues=st.booleans())
@example(sources=[("slow", 0, 2), ("slow", 0, 2), ("quick", 3, 2)], concurrency=1, queues=False)
@example(sources=[("slow", 0.5, 2), ("medium", 0.5, 2), ("quick", 0, 2)], concurrency=2, queues=False)
@example(sources=[("failing", 0, 2), ("slow", 3, 10), ("slow", 0, 10), ("ignored", 0, 2)], concurrency=1, queues=True)
def test_no_source_waits_long_and_no_slot_stays_empty(sources, concurrency, queues):
    mix = []
    for number, (kind, at, slow_seconds) in enumerate(sources):
        mix += work_of(kind, f"{kind}-{number}", concurrency, at, slow_seconds)
    calls = simulate(mix, concurrency=concurrency, queues=queues)
    check_waits(calls, concurrency)
    check_slots(calls, concurrency)


@pytest.mark.core
@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=pytest.mark.long)])
def test_ignored_backlog_does_not_stop_a_slow_topic(concurrency):
    mix = [Work("orders", 2 * concurrency, 2.0), Work("catalog", 6000, None)]
    calls = simulate(mix, concurrency=concurrency)
    check_waits(calls, concurrency)
    check_slots(calls, concurrency)


@pytest.mark.core
def test_long_job_does_not_stop_its_queue():
    mix = [*work_of("prioritized", "default", 1, at=0.5), Work("bulk", 300, 0.05)]
    calls = simulate(mix, concurrency=1, queues=True)
    report, urgent = (call for call in calls if call.source == "default")
    assert urgent.start - report.end <= WAIT_SECONDS


@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["slow", "failing"])
def test_healthy_events_flow_between_slow_calls(kind, concurrency):
    """Each wave of slow calls is followed by half a second of healthy ones, even if ignored events lie among them."""
    mix = work_of(kind, "imports", concurrency)
    for _ in range(100):
        mix += [Work("payments", 2, 0.02, at=1), Work("payments", 2, None, at=1)] * concurrency
    calls = simulate(mix, concurrency=concurrency)
    last_slow = [call for call in calls if is_slow(call)][-1]
    healthy = [call for call in calls if call.work.seconds == 0.02 and call.start < last_slow.start]
    pauses = 3  # between four waves
    assert 0.02 * len(healthy) >= 0.5 * pauses


def test_released_slow_events_wait_for_their_turn():
    """The worker expects quick events, so it fetches all the slow ones, releases them, and reclaims them later."""
    mix = [Work("payments", 400, QUICK_SECONDS), Work("imports", 30, 2.0, at=0.1)]
    calls = simulate(mix, concurrency=2)
    last_payment = [call for call in calls if call.source == "payments"][-1]
    imports = [call for call in calls if call.source == "imports"]
    assert imports[-1].was_released
    assert last_payment.start < imports[6].start


def test_abandoned_event_is_reclaimed_while_its_topic_alternates_with_retries():
    abandoned = Work("orders", 1, 2.0, at=10, is_abandoned=True)
    mix = [Work("imports", 40, QUICK_SECONDS, retry_seconds=2.0), Work("orders", 40, 2.0, at=1), abandoned]
    orders = [call.work for call in simulate(mix, concurrency=1) if call.source == "orders"]
    assert orders.index(abandoned) < 20


@pytest.mark.parametrize("at", [5, pytest.param(20, marks=pytest.mark.long)])
def test_slow_topic_does_not_delay_the_scan_of_another(at):
    abandoned = Work("payments", 1, QUICK_SECONDS, at=at, is_abandoned=True)
    mix = [Work("payments", 400, QUICK_SECONDS), Work("imports", 60, 0.8, at=3), abandoned]
    [call] = [call for call in simulate(mix, concurrency=1) if call.work is abandoned]
    assert call.start - at < 3


@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=pytest.mark.long)])
@pytest.mark.parametrize("slow_seconds", [0.3, 0.5])
def test_quick_topic_keeps_a_fifth_of_the_slots_beside_short_slow_calls(slow_seconds, concurrency):
    mix = [Work("imports", 12 * concurrency, slow_seconds), Work("payments", 500 * concurrency, 0.01)]
    calls = simulate(mix, concurrency=concurrency)
    end = max(call.end for call in calls if call.source == "imports")
    payments = [call for call in calls if call.source == "payments" and call.start < end]
    assert 0.01 * len(payments) >= end * concurrency / 5
