"""Transport queue tests: job status."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from outbox.envelope import uuid7
from outbox.errors import TransportUnavailable
from outbox.transport import ListTransport, Part
from tests.outbox.transport.queue.harness import (
    BACKENDS,
    COMPLETED,
    FAILED,
    GROUP,
    MAIL,
    WAITING,
    PartlyUnavailableServer,
    add,
    batch,
    ids,
    job,
    keys,
    overdue,
    take,
    where,
    where_running,
)
from tests.outbox.transport.transports import Queue, marker
from tests.support.waiting import eventually


def test_the_states_of_a_job(backend: Queue) -> None:
    transport = backend.transport
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    now, later = job(priority="high"), job(run_at=due)
    assert transport.job("mail", now.id) is None
    add(backend, now, later)
    found = transport.job("mail", later.id)
    assert (found.status, found.due_at, found.priority, found.count, found.by) == ("delayed", due, "normal", 0, None)
    found = transport.job("mail", now.id)
    assert (found.queue, found.id, found.status, found.priority, found.deadline) == (
        "mail",
        now.id,
        "ready",
        "high",
        None,
    )
    assert found.fields[b"data"] == now.data
    assert abs(found.added_at - datetime.now(UTC)) < timedelta(seconds=60)
    held = take(backend)
    found = transport.job("mail", now.id)
    assert (found.status, found.count, found.by) == ("running", 1, "one")
    assert timedelta(seconds=59) < found.deadline - found.since < timedelta(seconds=61)
    transport.ack(GROUP, held, [WAITING])
    found = transport.job("mail", now.id)
    assert (found.status, found.error, found.result) == ("waiting", "no", None)
    transport.settle(MAIL, {now.id: COMPLETED, uuid7(): COMPLETED})
    found = transport.job("mail", now.id)
    assert (found.status, found.error, found.result) == ("completed", None, COMPLETED.result)
    assert b"data" not in found.fields
    transport.settle(MAIL, {later.id: COMPLETED})
    assert transport.job("mail", later.id).status == "delayed", "only the owner settles an outstanding job"


def test_retained_job_ids_are_deduplicated(backend: Queue) -> None:
    jobs = [job(), job()]
    add(backend, *jobs)
    assert backend.transport.enqueue([jobs[0], new := job(), jobs[1], new]) == [False, True, False, False]
    backend.transport.publish([batch(jobs)])
    assert len(where(backend)) == 3
    backend.transport.ack(GROUP, take(backend))
    assert backend.transport.enqueue(jobs) == [False, False]
    barrier, again = threading.Barrier(8), [job() for _ in range(20)]
    transports = [backend.another() for _ in range(8)]

    def enqueue(n: int) -> list[bool]:
        barrier.wait()
        return list(transports[n].enqueue(again))

    with ThreadPoolExecutor(8) as pool:
        added = list(pool.map(enqueue, range(8)))
    assert [sum(each) for each in zip(*added, strict=True)] == [1] * 20


def test_republishing_skips_outstanding_jobs(backend: Queue) -> None:
    """PostgreSQL is authoritative: a restore may have undone a finished job's effects."""
    transport = backend.transport
    transport.open(GROUP, [MAIL])
    jobs = [job(), job(), job(), job(run_at=datetime.now(UTC) + timedelta(hours=1))]
    transport.publish([batch(jobs, 7)])
    done, running = take(backend, 2)
    transport.ack(GROUP, [done], [COMPLETED])
    assert transport.publish([batch(jobs, 2, marker(7))]) == [marker(2)], "another epoch"
    assert where(backend) == dict(zip(ids(jobs), ("ready", "running", "ready", "delayed"), strict=True))
    found = transport.job("mail", jobs[0].id)
    assert (found.count, found.result) == (0, None)
    assert transport.renew(GROUP, "one", [running]) == [running]
    assert transport.inspect(MAIL).groups[0].acked == 1
    append = Part(MAIL, marker(2), marker(2), batch([*jobs, job()]).runs, append=True)
    assert transport.publish([append, append]) == [marker(2)] * 2
    assert len(where(backend)) == 5


def test_restarted_batch_sequence_applies_to_outstanding_jobs(backend: Queue) -> None:
    jobs = [job(), job()]
    backend.transport.open(GROUP, [MAIL])
    backend.transport.publish([batch(jobs, 7)])
    assert backend.transport.publish([batch(jobs, 2, marker(7))]) == [marker(2)]
    assert backend.transport.inspect(MAIL).groups[0].acked == 1
    assert backend.transport.publish([batch([job()], 9, marker(2))]) == [marker(9)]
    backend.transport.ack(GROUP, take(backend, 2))
    assert backend.transport.inspect(MAIL).groups[0].acked == 8


def test_lost_direct_job_is_missing_until_relay_checks(backend: Queue) -> None:
    add(backend, job())
    jobs = [job(priority="high")]
    backend.transport.publish([batch(jobs)])
    backend.raw.delete(f"{backend.key(MAIL)}:ready:normal")
    assert backend.transport.inspect(MAIL).missing == 1
    assert backend.transport.publish([batch(jobs, 1, marker(1))]) == [marker(1)]
    assert backend.transport.inspect(MAIL).missing == 0
    assert ids(take(backend)) == ids(jobs)


def test_cancelling(backend: Queue) -> None:
    transport = backend.transport
    ready, later, running, waiting = (
        job(),
        job(run_at=datetime.now(UTC) + timedelta(hours=1)),
        job(priority="high"),
        job(),
    )
    add(backend, running, waiting)
    held = take(backend)
    transport.ack(GROUP, held[1:], [WAITING])
    add(backend, ready, later)
    cancelled = [transport.cancel("mail", each.id) for each in (ready, later, running, waiting, job())]
    assert cancelled == ["ready", "delayed", "running", "waiting", None]
    assert [transport.cancel("mail", each.id) for each in (ready, running)] == ["cancelled", "running"]
    assert where(backend) == {str(running.id): "running"}
    transport.ack(GROUP, held[:1])
    assert transport.cancel("mail", running.id) == "completed"
    assert take(backend) == []
    assert {state.id for state in transport.jobs("mail", "cancelled")} == {ready.id, later.id, waiting.id}


def test_history_eviction_deletes_job_data(backend: Queue) -> None:
    small = ListTransport(backend.transport._servers, backend.prefix, kept=5)
    job_ids = add(backend, *[job() for _ in range(30)])
    held = take(backend)
    small.ack(GROUP, held[:3], [FAILED] * 3)
    for delivery in held[3:]:
        small.ack(GROUP, [delivery])
    where(backend)
    assert [str(state.id) for state in small.jobs("mail", "completed")] == job_ids[:24:-1]
    assert [end for end in keys(backend) if end.startswith("job:")] == sorted(
        f"job:{i}" for i in [*job_ids[:3], *job_ids[25:]]
    )
    (state,) = small.queues()
    assert (state.counts["completed"], state.counts["failed"]) == (5, 3)


def test_job_list_pagination(backend: Queue) -> None:
    transport = backend.transport
    kinds = [job(priority=p) for p in ("high", "normal", "low") for _ in range(4)]
    add(backend, *kinds)
    pages = [transport.jobs("mail", "ready", 5, after) for after in (0, 5, 10, 15)]
    assert [str(state.id) for page in pages for state in page] == ids(kinds)
    assert list(map(len, pages)) == [5, 5, 2, 0]
    held = take(backend, 3)
    assert {str(state.id) for state in transport.jobs("mail", "running")} == set(ids(held))
    transport.ack(GROUP, held, [COMPLETED, FAILED, WAITING])
    for status, delivery in zip(("completed", "failed", "waiting"), held, strict=True):
        assert [str(state.id) for state in transport.jobs("mail", status)] == ids([delivery])
    assert transport.jobs("none", "ready") == []


def test_queue_summary(backend: Queue) -> None:
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    assert backend.transport.queues() == []
    add(backend, job(), job(), job(run_at=due))
    take(backend, 1)
    (state,) = backend.transport.queues()
    assert (state.queue, state.counts, state.orphaned, state.next_due, state.group) == (
        "mail",
        {"ready": 1, "delayed": 1, "running": 1},
        0,
        due,
        GROUP,
    )
    assert 0 <= state.oldest_ready_seconds < 60


def test_completion_events_are_published(backend: Queue) -> None:
    job_ids = add(backend, job(), job())
    subscriber = backend._nodes()[0].pubsub(ignore_subscribe_messages=True)
    subscriber.subscribe(f"{backend.key(MAIL)}:events")
    eventually(lambda: any(client.pubsub_numsub(f"{backend.key(MAIL)}:events")[0][1] for client in backend._nodes()))
    backend.transport.ack(GROUP, take(backend), [COMPLETED, FAILED])
    messages: list[str] = []

    def both() -> bool:
        if message := subscriber.get_message(timeout=1):
            messages.append(message["data"] if isinstance(message["data"], str) else message["data"].decode())
        return len(messages) == 2

    eventually(both)
    assert messages == [f"completed {job_ids[0]}", f"failed {job_ids[1]}"]
    subscriber.close()


@pytest.mark.parametrize("backend", [each for each in BACKENDS if each.values[0][0] == "queue"], indirect=True)
def test_a_queue_that_cannot_be_used_hides_no_other(backend: Queue, caplog: pytest.LogCaptureFixture) -> None:
    add(backend, job())
    take(backend, process="dead")
    overdue(backend, *where_running(backend))
    backend.transport.open(GROUP, ["queue/unavailable"])
    lists = ListTransport(PartlyUnavailableServer(backend.client()), backend.prefix)
    assert [state.queue for state in lists.queues()] == ["mail"]
    assert "Redis: node unavailable" in caplog.text
    assert lists.reclaim() == 1
    backend.raw.srem(f"{backend.prefix}queues", MAIL)
    with pytest.raises(TransportUnavailable, match="node unavailable"):
        lists.queues()


def test_foreign_ids_hide_no_job(backend: Queue) -> None:
    (job_id,) = add(backend, job())
    backend.raw.rpush(f"{backend.key(MAIL)}:ready:normal", "external", b"\xff\xfe")
    backend.transport.ack(GROUP, take(backend), [FAILED])
    assert backend.transport.queues()[0].counts["failed"] == 3
    assert [str(state.id) for state in backend.transport.jobs("mail", "failed")] == [job_id]
