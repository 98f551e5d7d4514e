"""Transport contract tests: queue edge cases."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.envelope import Job, uuid7, wire
from outbox.errors import GroupLost
from outbox.transport import (
    ListTransport,
    Part,
)
from tests.outbox.transport.transports import (
    GROUP,
    Queue,
    label,
    marker,
    part,
)


def test_lost_group_is_reported_while_other_queues_have_jobs(jobs: Queue) -> None:
    for stream in ("a", "b"):
        jobs.transport.publish([part(1, stream=stream, events=20)])
    jobs.transport.open(GROUP, ["a", "b"])
    jobs.raw.hdel(f"{jobs.key('a')}:relay", "group")
    assert {d.stream for d in jobs.transport.read(GROUP, "one", ["a", "b"], 2, 0)} == {"b"}
    with pytest.raises(GroupLost):
        jobs.transport.read(GROUP, "one", ["a", "b"], 2, 0)
    jobs.transport.open(GROUP, ["a", "b"])
    assert {d.stream for d in jobs.transport.read(GROUP, "one", ["a", "b"], 2, 0)} == {"a", "b"}


def test_unopened_queue_on_full_server_can_be_drained(jobs: Queue) -> None:
    jobs.transport.publish([part(1, stream="full")])
    jobs.limit_memory(1)
    try:
        assert jobs.transport.open(GROUP, ["full"]) == {}
        found = jobs.transport.read(GROUP, "one", ["full"], 10, 0)
        jobs.transport.ack(GROUP, found)
    finally:
        jobs.limit_memory(0)
    assert len(found) == 1
    assert jobs.transport.inspect("full").length == 0


def test_history_eviction_preserves_requeued_job(jobs: Queue) -> None:
    """A finished job loses its data, for example by eviction, and is enqueued again."""
    transport = ListTransport(jobs.transport._servers, jobs.prefix, kept=2)
    transport.open(GROUP, ["queue/a"])

    def finish_job() -> None:
        transport.enqueue([Job(queue="a", type="t", payload=None)])
        transport.ack(GROUP, transport.read(GROUP, "one", ["queue/a"], 1, 0))

    job = Job(queue="a", type="t", payload=None)
    transport.enqueue([job])
    transport.ack(GROUP, transport.read(GROUP, "one", ["queue/a"], 1, 0))
    jobs.raw.delete(f"{jobs.key('queue/a')}:job:{job.id}")
    transport.enqueue([Job(queue="a", type="t", payload=None, id=job.id, run_at=timedelta(days=1))])
    for _ in range(3):
        finish_job()
    found = transport.job("a", job.id)
    assert found is not None
    assert (found.status, b"data" in found.fields) == ("delayed", True)


def test_invalid_due_time_does_not_retain_job(jobs: Queue) -> None:
    """The job is delivered so that its consumer can report the error."""
    times = ["2030-13-31T09:00:00Z", "2030-00-31T09:00:00Z", "2030-01-32T09:00:00Z", "2030-01-31T99:00:00Z", "soon"]
    rows = [(b"{}", str(uuid7()), "t", None, None, None, None, None, f'{{"runat": "{time}"}}') for time in times]
    jobs.transport.publish([Part("a", None, marker(1), wire(rows, label(1)))])
    jobs.transport.open(GROUP, ["a"])
    assert len(jobs.transport.read(GROUP, "one", ["a"], 10, 0)) == len(times)


def test_denied_queue_discovery_is_not_retried_early(
    own_valkey: Callable[..., ValkeyServer],
) -> None:
    """Each denial adds to ACL LOG, and most users have stream permissions only."""
    server = own_valkey()
    raw: Any = redis.Redis.from_url(server.url)
    raw.execute_command("ACL", "SETUSER", "few", "on", ">pw", "~{a*", "+@all")
    transport = ListTransport(redis.Redis.from_url(server.url.replace("://", "://few:pw@")), claim_seconds=60)
    before = time.monotonic()
    transport.reclaim_when_due()
    assert before + 15 <= transport._reclaim_due <= time.monotonic() + 15
    transport.close()
    raw.close()


def test_inspection_cost_is_independent_of_history_size(own_valkey: Callable[..., ValkeyServer]) -> None:
    """The relay inspects every few seconds, so histories are scanned only on request."""
    client: Any = redis.Redis.from_url(own_valkey().url)
    lists = ListTransport(client)
    lists.open(GROUP, ["queue/a"])
    lists.enqueue([Job(queue="a", type="t", payload=None) for _ in range(50)])
    lists.ack(GROUP, lists.read(GROUP, "one", ["queue/a"], 50, 0))
    client.config_resetstat()
    lists.inspect("queue/a")
    assert client.info("commandstats")["cmdstat_hmget"]["calls"] < 10
    assert [state.counts["completed"] for state in lists.queues()] == [50]
    lists.close()
