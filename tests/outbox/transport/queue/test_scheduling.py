"""Transport queue tests: scheduling."""

from __future__ import annotations

import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone

import pytest

from outbox import Event
from tests.outbox.transport.queue.harness import GROUP, MAIL, WAITING, add, batch, ids, job, overdue, take, where
from tests.outbox.transport.transports import Queue


@pytest.mark.long
def test_concurrent_reclaimers_requeue_each_job_once(backend: Queue) -> None:
    job_ids = add(backend, *[job() for _ in range(100)])
    take(backend, process="dead")
    transports = [backend.another() for _ in range(8)]
    overdue(backend, *job_ids, milliseconds=60_000)
    assert backend.transport.reclaim() == 0, "the queue's own workers may claim expired jobs first"
    overdue(backend, *job_ids, milliseconds=60_000)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda transport: transport.reclaim(), transports)) == 100
    assert set(where(backend).values()) == {"ready"}
    assert ids(again := take(backend)) == job_ids, "oldest first"
    assert {d.count for d in again} == {2}


@pytest.mark.long
@pytest.mark.parametrize("claims", ["overdue", "lost"])
def test_reclaim_requeues_at_most_128_jobs_per_queue(backend: Queue, claims: str) -> None:
    """Scripts block the server, so requeuing and claim recreation run in consecutive bounded batches."""
    transport, key = backend.transport, f"{backend.key(MAIL)}:claims"
    job_ids = add(backend, *[job() for _ in range(300)])
    take(backend, 300, process="dead")
    assert transport.reclaim() == 0
    if claims == "lost":
        backend.raw.delete(key)
        known = []
        for _ in range(4):
            assert transport.reclaim() == 0
            known.append(backend.raw.zcard(key))
        assert known == [128, 256, 300, 300]
    backend.raw.zadd(key, dict.fromkeys(job_ids, 1))
    other, again = backend.another(), []
    for ready in (128, 256, 300):
        other.reclaim_when_due()
        found = Counter(where(backend).values())
        assert (found["ready"], found["running"]) == (ready, 300 - ready)
        again.append(other._reclaim_due <= time.monotonic())
    assert again == [True, True, False]


def test_any_worker_requeues_abandoned_jobs(backend: Queue) -> None:
    job_ids = add(backend, *[job() for _ in range(3)])
    take(backend, process="dead")
    overdue(backend, *job_ids)
    (state,) = backend.transport.queues()
    assert (state.orphaned, state.counts["running"], state.counts["ready"]) == (3, 3, 0)
    other = backend.another()
    other.open("others", ["queue/other"])
    other.reclaim_when_due()
    states = {state.queue: state for state in backend.transport.queues()}
    assert (states["mail"].orphaned, states["mail"].counts["ready"]) == (0, 3)
    assert states["other"].group == "others"


def test_id_without_claim_is_reclaimed_unless_renewed(backend: Queue) -> None:
    job_ids = add(backend, *[job() for _ in range(3)])
    held = take(backend, process="one")
    backend.raw.delete(f"{backend.key(MAIL)}:claims")
    (state,) = backend.transport.queues()
    assert state.orphaned == 3
    assert backend.transport.claim(GROUP, "two", MAIL, 60, 10).deliveries == []
    assert backend.transport.renew(GROUP, "one", held[:1]) == held[:1]
    where(backend)
    overdue(backend, *job_ids[1:], milliseconds=60_001)
    assert ids(backend.transport.claim(GROUP, "two", MAIL, 60, 10).deliveries) == job_ids[1:]


def test_job_started_twice_is_delivered_only_by_claim(backend: Queue) -> None:
    """The job may have crashed its process, so it must run in isolation."""
    (job_id,) = add(backend, job())
    (first,) = take(backend)
    overdue(backend, job_id)
    assert backend.transport.reclaim() == 1
    (second,) = take(backend)
    assert (first.count, second.count) == (1, 2)
    overdue(backend, job_id)
    assert (backend.transport.reclaim(), take(backend)) == (0, [])
    (third,) = backend.transport.claim(GROUP, "two", MAIL, 60, 10).deliveries
    assert third.count == 3
    backend.transport.hand_back(GROUP, "two", [third])
    assert take(backend) == []
    assert backend.transport.renew(GROUP, "two", [third]) == []
    backend.transport.ack(GROUP, [third])
    (again,) = backend.transport.claim(GROUP, "three", MAIL, 60, 10).deliveries
    assert again.count == 3
    where(backend)


def test_fifo_by_default_and_lifo_on_request(backend: Queue) -> None:
    first, second, third, last, after = [job() for _ in range(3)] + [job(lifo="1"), job(lifo="1")]
    add(backend, first, second)
    add(backend, last, third)
    backend.transport.publish([batch([after])])
    held = take(backend)
    assert ids(held) == ids([after, last, first, second, third])
    backend.transport.hand_back(GROUP, "one", held[1:4])
    add(backend, new := job())
    assert ids(take(backend)) == ids([last, first, second, new]), "released jobs keep their position"


def test_jobs_are_claimed_by_priority(backend: Queue) -> None:
    low, normal, high = job(priority="low"), job(), job(priority="high")
    add(backend, low, normal, high)
    assert ids(take(backend)) == ids([high, normal, low])
    odd = job(priority="urgent")
    add(backend, low := job(priority="low"), odd)
    assert ids(take(backend)) == ids([odd, low]), "an invalid priority counts as normal"


@pytest.mark.parametrize("at_once", [1, 5, 64])
def test_priority_rotation_prevents_starvation(backend: Queue, at_once: int) -> None:
    kinds = {j_id: p for p in ("high", "normal", "low") for j_id in add(backend, *[job(priority=p) for _ in range(64)])}
    order: list[str] = []
    while len(order) < 64:
        order += [kinds[job_id] for job_id in ids(take(backend, min(at_once, 64 - len(order))))]
    for first in range(0, 64, 16):
        counted = Counter(order[first : first + 16])
        assert (counted["low"], counted["normal"], counted["high"]) == (1, 4, 11)


@pytest.mark.long
def test_delayed_jobs_are_claimed_once_and_never_early(backend: Queue) -> None:
    """Four producers and four workers, with many jobs due in the same millisecond of the server's clock."""
    due = [datetime.now(UTC) + timedelta(seconds=0.3 + 0.1 * n) for n in range(4)]
    backend.transport.open(GROUP, [MAIL])
    transports = [backend.another() for _ in range(4)]
    everything: list[Event] = []
    done: list[str] = []

    def produce(n: int) -> None:
        for _ in range(5):
            jobs = [job(run_at=due[k % 4]) for k in range(25)]
            everything.extend(jobs)
            transports[n].enqueue(jobs)
            transports[n].enqueue(jobs)  # the reply was lost

    def work(n: int) -> None:
        end = time.monotonic() + 60
        while len(done) < 500 and time.monotonic() < end:
            found = transports[n].read(GROUP, f"w{n}", [MAIL], 7, 0.05 if n else 0)  # one worker polls continuously
            for delivery in found:
                state = backend.transport.job("mail", uuid.UUID(ids([delivery])[0]))
                assert state.since >= state.due_at
            transports[n].ack(GROUP, found)
            done.extend(ids(found))

    with ThreadPoolExecutor(8) as pool:
        for future in [pool.submit(what, n) for n in range(4) for what in (produce, work)]:
            future.result(timeout=60)
    assert sorted(done) == sorted(ids(everything))
    assert where(backend) == {}


@pytest.mark.parametrize(
    "written", ["{:%Y-%m-%dT%H:%M:%S.%fZ}", "{:%Y-%m-%dT%H:%M:%S.%f}+00:00", "{:%Y-%m-%d %H:%M:%S.%f+00}"]
)
def test_equivalent_timestamps_have_same_due_time(backend: Queue, written: str) -> None:
    due = datetime.now(UTC).replace(microsecond=123_456) + timedelta(days=3)
    zones = [timezone(timedelta(hours=5, minutes=30)), timezone(timedelta(hours=-5)), UTC]
    jobs = [job(runat=written.format(due)), *[job(run_at=due.astimezone(zone)) for zone in zones]]
    add(backend, *jobs)
    assert {backend.transport.job("mail", j.id).due_at for j in jobs} == {due.replace(microsecond=124_000)}, (
        "never early"
    )
    assert set(where(backend).values()) == {"delayed"}


@pytest.mark.parametrize(
    "instant",
    ["2024-02-29T23:59:59Z", "2099-12-31T23:59:59.999999Z", "2100-03-01T00:00:00+14:00", "2000-01-01T00:00:00-00:30"],
)
def test_every_calendar_day_is_parsed(backend: Queue, instant: str) -> None:
    backend.transport.open(GROUP, [MAIL])
    backend.transport.publish([batch([created := job(runat=instant)])])
    expected = datetime.fromisoformat(instant)
    found = backend.transport.job("mail", created.id)
    assert timedelta(0) <= found.due_at - expected < timedelta(milliseconds=1)
    assert found.status == ("delayed" if expected > datetime.now(UTC) else "ready")


@pytest.mark.parametrize("nonsense", ["", "tomorrow", "2099-01-01T00:00:00", "2099-01-01", "9" * 40])
def test_invalid_timestamp_does_not_delay_job(backend: Queue, nonsense: str) -> None:
    """The consumer dead-letters the malformed job."""
    (job_id,) = add(backend, job(runat=nonsense))
    (found,) = take(backend)
    assert (ids([found]), found.fields[b"runat"]) == ([job_id], nonsense.encode())


def test_a_job_of_next_month_has_no_ttl_and_is_done_once(backend: Queue) -> None:
    (job_id,) = add(backend, job(run_at=datetime.now(UTC) + timedelta(days=30)))
    (other,) = add(backend, job())
    backend.transport.ack(GROUP, take(backend), [WAITING])
    where(backend)  # also checks that no key has a TTL
    assert backend.transport.job("mail", uuid.UUID(other)).status == "waiting"
    backend.raw.zadd(f"{backend.key(MAIL)}:delayed", {job_id: 1}, xx=True)
    assert ids(take(backend)) == [job_id]
    assert take(backend) == []


def test_unrenewed_job_is_requeued_within_two_claim_periods(backend: Queue) -> None:
    """The queue's own workers get half a claim period first; `reclaim_when_due` runs four times per period."""
    (job_id,) = add(backend, job())
    take(backend, process="dead")
    overdue(backend, job_id, milliseconds=60_000)
    assert backend.transport.reclaim() == 0
    overdue(backend, job_id, milliseconds=30_000)
    assert backend.transport.reclaim() == 1
    backend.transport.reclaim_when_due()
    assert backend.transport._reclaim_due - time.monotonic() <= 15
    assert where(backend) == {job_id: "ready"}
