"""Listing by type and cancellation of many jobs."""

from __future__ import annotations

import random
from contextlib import closing
from datetime import timedelta

import pytest
import redis

from outbox import Job
from outbox.embedded import ValkeyServer
from outbox.transport import ListTransport, Settled
from outbox.transport.queue import bulk
from tests.support.waiting import eventually


@pytest.fixture
def lists(redis_url, prefix):
    with closing(ListTransport.from_url(redis_url, prefix=prefix)) as transport:
        transport.open("mailer", ["queue/mail"])
        yield transport


def enqueue(lists, count, **options):
    jobs = [Job(queue="mail", type=f"tâche {n % 3}", payload=n, **options) for n in range(count)]
    lists.enqueue(jobs)
    return jobs


def types_of(jobs):
    return [(str(job.id), job.type) for job in jobs]


def test_types_are_in_listing_order_across_requests(lists, monkeypatch):
    monkeypatch.setattr(bulk, "_SCAN_JOBS", 4)
    low, normal, high = (enqueue(lists, 8 + n, priority=each) for n, each in enumerate(("low", "normal", "high")))
    enqueue(lists, 9, run_at=timedelta(days=1))
    assert list(lists.bulk.types("mail", "ready").items()) == types_of(high + normal + low)
    lists.ack("mailer", lists.read("mailer", "one", ["queue/mail"], 6, 0)[:3])
    lists.cancel("mail", low[-1].id)
    for status, count in {"delayed": 9, "running": 3, "completed": 3, "cancelled": 1}.items():
        listed = lists.jobs("mail", status)
        assert list(lists.bulk.types("mail", status)) == [str(job.id) for job in listed]
        assert len(listed) == count


def test_scan_skips_no_job_while_workers_and_producers_run(lists, monkeypatch):
    monkeypatch.setattr(bulk, "_SCAN_JOBS", 5)
    jobs, run = enqueue(lists, 40), lists._scripts.on_queue

    def run_and_change_the_queue(*arguments):
        reply = run(*arguments)
        lists.read("mailer", "one", ["queue/mail"], 1, 0)
        enqueue(lists, 1)
        return reply

    with monkeypatch.context() as patch:
        patch.setattr(lists._scripts, "on_queue", run_and_change_the_queue)
        found = lists.bulk.types("mail", "ready")
    still_ready = [str(job.id) for job in jobs if lists.job("mail", job.id).status == "ready"]
    assert 10 < len(still_ready) < 40
    assert [job_id for job_id in found if job_id in still_ready] == still_ready


@pytest.mark.parametrize("run_at", [None, timedelta(days=1)], ids=["ready", "delayed"])
def test_scan_skips_no_job_if_those_that_it_has_read_are_cancelled(lists, monkeypatch, run_at):
    monkeypatch.setattr(bulk, "_SCAN_JOBS", 5)
    enqueue(lists, 20, run_at=run_at, priority="high")
    run = lists._scripts.on_queue
    requests = []

    def run_and_cancel(stream, script, mode, *arguments):
        reply = run(stream, script, mode, *arguments)
        requests.append(mode)
        if mode == "types" and requests.count("types") == 2:
            lists.bulk.cancel("mail", [job.id for job in jobs[-7:]])
        return reply

    status = "delayed" if run_at else "ready"
    jobs = lists.jobs("mail", status)
    monkeypatch.setattr(lists._scripts, "on_queue", run_and_cancel)
    assert list(lists.bulk.types("mail", status))[:13] == [str(job.id) for job in jobs[:13]]


def test_positions_follow_the_order_in_which_jobs_run(lists):
    def in_next_millisecond(**options):
        started = lists.bulk.now_ms("mail")
        eventually(lambda: lists.bulk.now_ms("mail") > started)
        return enqueue(lists, 1, **options)

    for options in ({"priority": "low"}, {}, {}, {"lifo": True}, {"lifo": True}, {}, {"priority": "high"}):
        in_next_millisecond(**options)
    listed = lists.bulk.listing("mail", "ready")
    assert sorted(listed, key=lambda job_id: listed[job_id].position) == list(lists.bulk.types("mail", "ready"))
    assert len(listed) == 7


@pytest.mark.parametrize("share", [0.005, 0.1], ids=["sparse", "dense"])
@pytest.mark.long
def test_cancellation_removes_exactly_the_given_jobs(lists, share):
    jobs = enqueue(lists, 30_000 if share < 0.1 else 3000) + enqueue(lists, 20, priority="low")
    delayed, unknown = enqueue(lists, 2, run_at=timedelta(days=1)), Job(queue="mail", type="other", payload=0)
    lists.read("mailer", "one", ["queue/mail"], 1, 0)
    chosen = {job.id for job in random.Random(1).sample(jobs[1:], round(len(jobs) * share))} | {jobs[-1].id}
    previous = lists.bulk.cancel("mail", [*sorted(chosen, key=hash), jobs[0].id, delayed[0].id, unknown.id])
    assert previous == dict.fromkeys(chosen, "ready") | {jobs[0].id: "running", delayed[0].id: "delayed"}
    assert list(lists.bulk.types("mail", "ready").items()) == types_of(job for job in jobs[1:] if job.id not in chosen)
    state = lists.inspect("queue/mail")
    assert (state.length, state.missing) == (len(jobs) + 1 - len(chosen), 0)


def test_cancelling_many_jobs_does_not_evict_the_state_of_others(redis_url, prefix):
    with closing(ListTransport.from_url(redis_url, prefix=prefix)) as default:
        lists = ListTransport(default._servers, prefix, kept=5)
        lists.open("mailer", ["queue/mail"])
        waiting, *others = enqueue(lists, 21)
        lists.ack("mailer", lists.read("mailer", "one", ["queue/mail"], 1, 0), [Settled("waiting")])
        lists.bulk.cancel("mail", [job.id for job in others])
        assert lists.job("mail", waiting.id).status == "waiting"
        assert len(lists.jobs("mail", "cancelled")) == 4


def test_cancellation_works_with_a_released_acl_and_full_memory():
    with ValkeyServer() as server, redis.Redis.from_url(server.url) as client:
        with closing(ListTransport.from_url(server.url)) as lists:
            jobs = enqueue(lists, 30)
            client.config_set("maxmemory", 1)
            assert len(lists.bulk.cancel("mail", [job.id for job in jobs[1::3]])) == 10
            client.execute_command("ACL", "SETUSER", "default", "-lpos", "-lset")
            assert len(lists.bulk.cancel("mail", [job.id for job in jobs[2::3]])) == 10
            assert list(lists.bulk.types("mail", "ready").items()) == types_of(jobs[::3])
        assert client.acl_log() == []
