"""Transport queue tests: recovery."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

from outbox.errors import GroupLost, StreamUnusable, TransportUnavailable
from outbox.transport import Delivery, ListTransport
from tests.outbox.transport.queue.harness import (
    COMPLETED,
    GROUP,
    KEYS,
    MAIL,
    WAITING,
    add,
    batch,
    contents,
    ids,
    job,
    overdue,
    take,
    where,
    where_running,
)
from tests.outbox.transport.transports import SERVERS, Queue, marker
from tests.support.waiting import eventually

#: The keys on which jobs depend. The index of results only bounds their memory.
JOB_KEYS = [key for key in KEYS if key != "results"]


def make_due(backend: Queue, job_ids: list[str]) -> None:
    """Move the due times of delayed jobs into the past, in the given order."""
    backend.raw.zadd(f"{backend.key(MAIL)}:delayed", {job_id: n for n, job_id in enumerate(job_ids, 1)}, xx=True)


@pytest.mark.long
@pytest.mark.parametrize("name", SERVERS)
def test_full_server_rejects_new_jobs_and_drains_existing_jobs(
    name: str, dedicated_backend: Callable[[str], Queue]
) -> None:
    backend = dedicated_backend(name)
    transport, soon = backend.transport, datetime.now(UTC) + timedelta(seconds=0.1)
    ready = [job() for _ in range(500)]
    late = [job(run_at=soon) for _ in range(20)]
    add(backend, *ready, *late)
    transport.publish([batch([job()])])
    held = take(backend, 100)
    backend.limit_memory(1)
    with pytest.raises(TransportUnavailable) as full:
        transport.enqueue([job()])
    assert full.value.code == "OOM"
    (refused,) = transport.publish([batch([job()], 2, marker(1))])
    assert isinstance(refused, TransportUnavailable)
    assert (refused.code, transport.markers([MAIL])) == ("OOM", {MAIL: marker(1)})
    assert len(where(backend)) == 521
    assert transport.renew(GROUP, "one", held) == transport.recount(GROUP, "one", held) == held
    transport.hand_back(GROUP, "one", held[:50])
    backend.limit_memory(0)
    overdue(backend, *ids(held[50:60]))
    backend.limit_memory(1)
    assert transport.reclaim() == 10
    assert transport.cancel("mail", ready[400].id) == "ready"
    transport.settle(MAIL, {ready[400].id: COMPLETED})
    done = Counter[str]()

    def drained() -> bool:
        deliveries = [*transport.claim(GROUP, "one", MAIL, 0, 90).deliveries, *take(backend, 90)]
        transport.ack(GROUP, deliveries, [COMPLETED] * len(deliveries))
        done.update(ids(deliveries))
        return len(done) == 520

    eventually(drained)
    assert set(done.values()) == {1}
    backend.limit_memory(0)
    assert where(backend) == {}
    assert transport.publish([batch([job()], 2, marker(1))]) == [marker(2)]
    backend.close()


@pytest.mark.parametrize("end", [*JOB_KEYS, "job"])
def test_externally_deleted_key_is_recovered_by_republishing(backend: Queue, end: str) -> None:
    """With jobs in every state, one key is deleted. All jobs finish after one relay check and republication."""
    transport = backend.transport
    jobs = [job(priority=p) for p in ("high", "normal", "low") for _ in range(4)]
    jobs += [job(run_at=datetime.now(UTC) + timedelta(hours=1)) for _ in range(3)]
    transport.open(GROUP, [MAIL])
    transport.publish([batch(jobs[:8]), batch(jobs[8:], 2, marker(1))])
    held = take(backend, 3)
    transport.ack(GROUP, held[:1], [COMPLETED])
    transport.ack(GROUP, held[1:2], [WAITING])
    done = Counter(ids(held[:1]))
    key = f"{backend.key(MAIL)}:{end}" if end != "job" else f"{backend.key(MAIL)}:job:{ids(jobs[7:8])[0]}"
    assert backend.raw.delete(key) == 1

    def work() -> list[Delivery]:
        make_due(backend, ids(jobs[-3:]))
        try:
            found = [*take(backend), *transport.claim(GROUP, "one", MAIL, 60, 100).deliveries]
        except GroupLost:
            transport.open(GROUP, [MAIL])
            return work()
        transport.ack(GROUP, found, [COMPLETED] * len(found))
        done.update(ids(found))
        return found

    def check_and_republish() -> bool:
        state = transport.inspect(MAIL)
        if state.marker == marker(2) and not state.missing:
            return False
        first = batch(jobs[:8], 1, state.marker)
        assert first.restart
        assert transport.publish([first, batch(jobs[8:], 2, marker(1))]) == [marker(1), marker(2)]
        return True

    if end in ("completed", "failed"):  # losing a history only prevents the eviction of its jobs
        assert not check_and_republish()
    work()
    repairs = 0
    while check_and_republish():
        repairs += 1
        assert repairs < 4, "repair must converge"
        eventually(lambda: not work() and transport.queues()[0].counts["delayed"] == 0)
        overdue(backend, *where_running(backend), milliseconds=10**8)
    eventually(lambda: (work(), overdue(backend, *where_running(backend), milliseconds=10**8), len(done) >= 14)[2])
    expected = set(ids(jobs)) - set(ids(held[1:2]))
    assert expected <= done.keys()
    assert (repairs > 0) == (end not in ("completed", "failed", "claims"))
    while work():
        pass
    state = transport.inspect(MAIL)
    assert (state.marker, state.missing) == (marker(2), 0)


@pytest.mark.parametrize("end", [*JOB_KEYS, "job"])
def test_a_key_of_another_type_is_named_and_loses_no_job(backend: Queue, end: str) -> None:
    transport = backend.transport
    jobs = [job(), job()]
    transport.open(GROUP, [MAIL])
    transport.publish([batch(jobs)])
    key = f"{backend.key(MAIL)}:{end}" if end != "job" else f"{backend.key(MAIL)}:job:{ids(jobs[:1])[0]}"
    backend.raw.delete(key)
    backend.raw.set(key, "external")
    before = contents(backend)
    if end != "job":
        for call in (
            lambda: take(backend),
            lambda: transport.claim(GROUP, "one", MAIL, 0, 10),
            lambda: transport.enqueue([job()]),
            lambda: transport.inspect(MAIL),
            lambda: transport.cancel("mail", jobs[0].id),
        ):
            with pytest.raises(StreamUnusable, match="WRONGTYPE"):
                call()
        (refused,) = transport.publish([batch([job()], 2, marker(1))])
        assert isinstance(refused, StreamUnusable)
        transport.ack(GROUP, [Delivery(MAIL, f"{jobs[0].id}:x", {})])
        assert contents(backend) == before
        assert isinstance(transport.open(GROUP, [MAIL])[MAIL], StreamUnusable)
    else:
        assert ids(take(backend)) == ids(jobs[1:]), "other queues continue"
        assert transport.inspect(MAIL).missing == 1
    backend.raw.delete(key)
    state = transport.inspect(MAIL)
    if state.marker != marker(1) or state.missing:
        assert transport.publish([batch(jobs, 1, state.marker)]) == [marker(1)]
    transport.open(GROUP, [MAIL])
    found = [*take(backend), *transport.claim(GROUP, "one", MAIL, 0, 10).deliveries]
    assert set(ids(found)) == set(ids(jobs))
    assert transport.inspect(MAIL).missing == 0


def test_delayed_jobs_without_data_do_not_hold_up_good_ones(backend: Queue) -> None:
    due = datetime.now(UTC) + timedelta(hours=1)
    broken, good = [job(run_at=due) for _ in range(200)], [job(run_at=due) for _ in range(50)]
    add(backend, *broken, *good)
    backend.transport.publish([batch(good[:1])])
    for job_id in ids(broken):
        assert backend.raw.delete(f"{backend.key(MAIL)}:job:{job_id}") == 1
    make_due(backend, ids([*broken, *good]))
    done: list[str] = []
    for _ in range(6):
        found = take(backend, 10)
        backend.transport.ack(GROUP, found)
        done.extend(ids(found))
    assert sorted(done) == sorted(ids(good))
    (state,) = backend.transport.queues()
    assert (state.counts["failed"], state.counts["delayed"], state.counts["ready"]) == (200, 0, 0)
    (failed, *_) = backend.transport.jobs("mail", "failed", 1)
    assert failed.error == "its data are lost"
    assert backend.transport.inspect(MAIL).missing == 200, "the relay must republish its jobs"


@pytest.mark.parametrize("relayed", [False, True])
def test_jobs_without_data_do_not_fill_the_histories(backend: Queue, relayed: bool) -> None:
    """Applies however the loss is detected. Without a relay to republish them, jobs are not reported missing."""
    small = ListTransport(backend.transport._servers, backend.prefix, kept=5)
    ready, late, taken = [[job() for _ in range(20)] for _ in range(3)]
    add(backend, *taken, *late)
    take(backend)
    overdue(backend, *ids(late))
    if relayed:
        backend.transport.publish([batch([])])
    add(backend, *ready)
    for job_id in ids([*ready, *late, *taken]):
        backend.raw.delete(f"{backend.key(MAIL)}:job:{job_id}")
    small.reclaim()
    overdue(backend, *ids(taken))
    small.claim(GROUP, "one", MAIL, 60, 100)
    assert take(backend, transport=small) == []
    found = contents(backend)
    jobs = [end for end in found if end.startswith("job:")]
    lost = 60 if relayed else 0
    assert (len(found["failed"]), len(jobs), len(found.get("batches", []))) == (5, 5, lost)
    assert backend.transport.inspect(MAIL).missing == lost
    if not relayed:
        assert where(backend) == {}
