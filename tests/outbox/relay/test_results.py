"""Stored job results are bounded by bytes, and yield to new jobs."""

from __future__ import annotations

from contextlib import closing

import pytest
import redis

from outbox import Job, record
from outbox.errors import TransportUnavailable
from outbox.transport import ListTransport, Settled
from outbox.transport.redis import acl
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually

MAIL, DROPPED = "queue/mail", "its result was dropped to free memory"


def complete(lists, *sizes):
    """Complete a job for each size of result, and return their IDs."""
    jobs = [Job(queue="mail", type="send", payload={}) for _ in sizes]
    lists.open("mailer", [MAIL])
    lists.enqueue(jobs)
    deliveries = lists.read("mailer", "one", [MAIL], len(jobs), 0)
    lists.ack("mailer", deliveries, [Settled("completed", b"1" * size) for size in sizes])
    return [job.id for job in jobs]


def url_with_acl(server, user):
    with redis.Redis.from_url(server.url) as admin:
        for command in acl.users([MAIL]):
            admin.execute_command(*command.split(), ">secret")
    return server.url.replace("://", f"://outbox_{user}:secret@")


@pytest.mark.long
def test_a_queue_keeps_its_newest_results(own_valkey):
    with closing(ListTransport.from_url(url_with_acl(own_valkey(), "consumer"))) as lists:
        ids = complete(lists, 64, *[2**16] * 100) + complete(lists, *[2**16] * 30)
        states = [lists.job("mail", job_id) for job_id in ids]
    assert [len(state.result or b"") for state in states] == [64, 0, 0, *[2**16] * 128]
    assert (states[1].status, states[1].error) == ("completed", DROPPED)


def test_the_index_of_results_is_no_longer_than_the_history(redis_url, prefix):
    with redis.Redis.from_url(redis_url) as client:
        complete(ListTransport(client, prefix, kept=3), *[100] * 5)
        assert client.zcard(f"{prefix}{{{MAIL}}}:results") == 3


@pytest.mark.long
@pytest.mark.parametrize("hides_memory", [False, True])
def test_results_of_an_earlier_release_yield_to_a_new_job(database_url, own_valkey, monkeypatch, hides_memory):
    server = own_valkey()
    if hides_memory:
        for module in ("redis.usage", "shared_reads"):
            monkeypatch.setattr(f"outbox.transport.{module}.parse_memory", lambda *_: {})
    with (
        RelayHarness(database_url, url_with_acl(server, "relay")) as harness,
        redis.Redis.from_url(server.url) as admin,
    ):
        lists = ListTransport(admin, harness.prefix)
        ids = complete(lists, *[2**16] * 100)
        assert admin.delete(f"{harness.key(MAIL)}:results") == 1  # an earlier release does not write it
        admin.config_set("maxmemory", "6mb" if hides_memory else "100mb")
        new = Job(queue="mail", type="send", payload={})
        with harness.db.transaction():
            record(harness.db, new)
        relay = harness.relay(check_seconds=0.001, max_memory_share=0.06)
        if hides_memory:
            with pytest.raises(TransportUnavailable, match="maxmemory"):
                drain(relay)
        eventually(lambda: drain(relay) is not None and lists.job("mail", new.id), ignoring=(TransportUnavailable,))
        assert {lists.job("mail", job_id).error for job_id in ids} == {DROPPED}
