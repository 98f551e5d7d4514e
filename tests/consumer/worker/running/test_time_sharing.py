"""The bounds of time sharing, on simulated time."""

from itertools import accumulate, pairwise, product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.consumer.worker.running.simulation import Work, simulate
from tests.support.properties import seeded

QUICK_SECONDS = 0.002
#: A call of this length uses up a turn by itself, and gives the other sources their longest allowance.
SLOW_SECONDS = 1.0
#: The longest allowance.
TURN_SECONDS = 1.0
#: The shortest allowance, by which each further busy source prolongs a round.
SHORT_TURN_SECONDS = 0.25
#: The time to read and decode a page, which is no more divisible than a call.
PAGE_SECONDS = 0.15
#: With concurrency, events that were fetched before their calls were known to be slow wait this long for their release.
RELEASE_SECONDS = 1.0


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


def check_waits(calls, concurrency):
    """A source with work waits for a second, a quarter of a second for each further source, and one call of each."""
    longest_calls = {}
    for call in calls:
        longest_calls[call.source] = max(longest_calls.get(call.source, PAGE_SECONDS), call.end - call.start)
    for source, since, until in waits(calls):
        others = {call.source for call in calls if call.end >= since and call.start <= until} - {source}
        limit = PAGE_SECONDS + TURN_SECONDS + SHORT_TURN_SECONDS * (len(others) - 1)
        limit += sum(longest_calls[other] for other in others)
        if concurrency > 1:
            limit += RELEASE_SECONDS
        assert until - since <= limit, f"{source} waited from {since:.2f} to {until:.2f}"


def check_shares(calls, concurrency):
    """Beside slow calls, each round gives a source with a backlog a short turn and its part of the rest of a second.

    A round gives a slow source one call per slot. With concurrency, the rounds of the slots overlap, so the share is
    checked over every run of rounds, of which the first may be incomplete.
    """
    quick = {call.source for call in calls if not is_slow(call)}
    share = SHORT_TURN_SECONDS + (TURN_SECONDS - SHORT_TURN_SECONDS) / len(quick)
    for source in {call.source for call in calls if call.source.startswith("backlog")}:
        own = [call for call in calls if call.source == source]
        for slow_source in {call.source for call in calls if is_slow(call)}:
            starts = [call.start for call in calls if call.source == slow_source and is_slow(call)]
            rounds = [start for start in starts[::concurrency] if own[0].start < start < own[-1].start]
            shortfall = 0.0
            for since, until in pairwise(rounds):
                worked = sum(call.end - call.start for call in own if since <= call.start < until) / concurrency
                shortfall = max(0.0, shortfall + share - PAGE_SECONDS - worked)
                assert shortfall <= (TURN_SECONDS if concurrency > 1 else 0), f"{source} fell behind at {until:.2f}"


def check_bounds(mix, concurrency, queues):
    calls = simulate(mix, concurrency=concurrency, queues=queues)
    check_waits(calls, concurrency)
    check_shares(calls, concurrency)


def mix_of(slow_seconds, backlogs, concurrency):
    """Return slow sources with these calls, and sources with a backlog, which all stay busy for several rounds."""
    slow = [Work(f"slow-{n}", 5 * concurrency, seconds) for n, seconds in enumerate(slow_seconds)]
    return slow + [Work(f"backlog-{n}", 50 * concurrency, 0.08) for n in range(backlogs)]


SLOW_CALLS = st.lists(st.sampled_from([1.0, 2.0, 3.7, 10.0]), min_size=1, max_size=5)


@pytest.mark.core
@pytest.mark.parametrize("concurrency", [1, 2])
@seeded(2)
@given(slow_seconds=SLOW_CALLS, backlogs=st.integers(1, 5), queues=st.booleans())
@example(slow_seconds=[2.0, 2.0], backlogs=1, queues=True)
@example(slow_seconds=[10.0], backlogs=1, queues=False)
def test_every_source_gets_its_turn(slow_seconds, backlogs, queues, concurrency):
    check_bounds(mix_of(slow_seconds, backlogs, concurrency), concurrency, queues)


#: The numbers of slow, busy and quiet sources, the concurrency, and whether the sources are queues.
FURTHER_MIXES = [
    (2, 2, 2, 1, False),
    (2, 2, 2, 4, True),
    (2, 2, 2, 4, False),
    (20, 2, 2, 1, True),
    (20, 2, 2, 4, False),
    (2, 20, 2, 1, False),
    (2, 20, 2, 4, True),
    (2, 2, 20, 1, False),
    (2, 2, 20, 4, True),
    (0, 20, 2, 1, True),
    (0, 20, 2, 4, False),
]


@pytest.mark.parametrize(
    ("slow", "busy", "quiet", "concurrency", "queues"),
    [
        (2, 2, 2, 1, True),
        *(pytest.param(*mix, marks=pytest.mark.long) for mix in FURTHER_MIXES),
        *(pytest.param(20, 20, 20, *mode, marks=pytest.mark.extended) for mode in product([1, 4], [True, False])),
    ],
)
def test_quiet_source_does_not_wait_for_a_round(slow, busy, quiet, concurrency, queues):
    slow_seconds = 2.0
    mix = mix_of([slow_seconds] * slow, busy, concurrency)
    first_round = slow * slow_seconds + busy * TURN_SECONDS  # in which the worker learns which sources are busy
    for number, arrival in product(range(quiet), range(6)):
        mix.append(Work(f"quiet-{number}", 1, QUICK_SECONDS, at=first_round + 2.3 * arrival + 0.11 * number))
    calls = simulate(mix, concurrency=concurrency, queues=queues)
    limit = TURN_SECONDS + (slow_seconds if slow else 0)
    if concurrency > 1:
        limit += RELEASE_SECONDS
    assert max(call.start - call.due for call in calls if call.source.startswith("quiet")) <= limit
    check_waits(calls, concurrency)


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("trickles", [2, 20])
def test_steady_trickles_starve_no_backlog(trickles, concurrency):
    """Together, the trickles could occupy the worker, although each of them often has no work."""
    mix = mix_of([2.0], 2, concurrency)
    for number, arrival in product(range(trickles), range(600 // trickles)):
        mix.append(Work(f"trickle-{number}", concurrency, 0.05, at=3 + 0.05 * (arrival * trickles + number)))
    check_waits(simulate(mix, concurrency=concurrency, queues=True), concurrency)


OTHER_SOURCES = st.tuples(
    st.sampled_from(["slow", "medium", "quick", "ignored", "failing", "prioritized"]),
    st.sampled_from([0.0, 0.5, 3.0]),
    st.sampled_from([0.3, 0.8, 2.0, 10.0, 60.0]),
)


@pytest.mark.long
@seeded(12)
@given(
    slow_seconds=SLOW_CALLS,
    backlogs=st.integers(1, 5),
    others=st.lists(OTHER_SOURCES, max_size=5),
    concurrency=st.sampled_from([1, 2, 8]),
    queues=st.booleans(),
)
def test_every_source_gets_its_turn_in_any_mix(slow_seconds, backlogs, others, concurrency, queues):
    mix = mix_of(slow_seconds, backlogs, concurrency)
    for number, (kind, at, seconds) in enumerate(others):
        mix += work_of(kind, f"other-{number}", concurrency, at, seconds)
    check_bounds(mix, concurrency, queues)


@pytest.mark.core
@pytest.mark.parametrize("concurrency", [1, pytest.param(4, marks=pytest.mark.long)])
def test_ignored_backlog_does_not_stop_a_slow_topic(concurrency):
    mix = [Work("orders", 2 * concurrency, 2.0), Work("catalog", 6000, None)]
    check_waits(simulate(mix, concurrency=concurrency), concurrency)


@pytest.mark.core
def test_long_job_does_not_stop_its_queue():
    mix = [*work_of("prioritized", "default", 1, at=0.5), Work("bulk", 300, 0.05)]
    calls = simulate(mix, concurrency=1, queues=True)
    report, urgent = (call for call in calls if call.source == "default")
    assert urgent.start - report.end <= TURN_SECONDS + PAGE_SECONDS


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


@pytest.mark.long
def test_released_slow_events_wait_for_their_turn():
    """The worker expects quick events, so it fetches all the slow ones, releases them, and reclaims them later."""
    mix = [
        Work("payments", 400, QUICK_SECONDS),
        Work("imports", 30, 2.0, at=1),
        Work("payments", 400, QUICK_SECONDS, at=1.5),
    ]
    calls = simulate(mix, concurrency=2)
    last_payment = [call for call in calls if call.source == "payments"][-1]
    imports = [call for call in calls if call.source == "imports"]
    assert imports[-1].was_released
    assert last_payment.start < imports[6].start


def test_abandoned_event_is_reclaimed_while_its_topic_alternates_with_retries():
    abandoned = Work("orders", 1, 2.0, at=10, is_abandoned=True)
    mix = [Work("imports", 40, QUICK_SECONDS, retry_seconds=2.0), Work("orders", 40, 2.0), abandoned]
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
