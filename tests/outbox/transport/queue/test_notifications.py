"""Transport queue tests: notifications."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
import redis

from outbox.transport import ListTransport
from outbox.transport.redis.acl import users
from tests.support.proxy import Proxy, port_of, through
from tests.support.queue_harness import COMPLETED, FAILED, GROUP, MAIL, WAITING, add, batch, job, overdue, take
from tests.support.transports import SERVERS, Queue, marker
from tests.support.waiting import eventually


def test_an_idle_worker_wakes_within_50_ms_and_asks_for_nothing_meanwhile(backend: Queue) -> None:
    backend.transport.open(GROUP, [MAIL])
    reader, took = backend.another(), []
    with ThreadPoolExecutor(1) as pool:
        for _ in range(5):
            reading = pool.submit(lambda: (reader.read(GROUP, "one", [MAIL], 10, 20), time.monotonic()))
            eventually(lambda: backend.blocked() == 1)
            began = time.monotonic()
            backend.transport.enqueue([job()])
            (found, ended) = reading.result(timeout=10)
            reader.ack(GROUP, found)
            took.append(ended - began)
            eventually(lambda: backend.blocked() == 0)
    assert min(took) < 0.05, "and no look once a second does that"
    assert sorted(took)[2] < 0.9


def test_released_or_requeued_job_wakes_worker(backend: Queue) -> None:
    job_ids = add(backend, job())
    reader, took = backend.another(), []
    with ThreadPoolExecutor(1) as pool:
        for number in range(6):
            (held,) = take(backend)
            if number % 2:
                overdue(backend, *job_ids)
            reading = pool.submit(lambda: (reader.read(GROUP, "two", [MAIL], 10, 20), time.monotonic()))
            eventually(lambda: backend.blocked() == 1)
            began = time.monotonic()
            backend.transport.reclaim() if number % 2 else backend.transport.hand_back(GROUP, "one", [held])
            (got, ended) = reading.result(timeout=10)
            took.append(ended - began)
            reader.recount(GROUP, "two", got := [replace(each, count=1) for each in got])
            reader.hand_back(GROUP, "two", got)
            eventually(lambda: backend.blocked() == 0)
    assert max(min(took[::2]), min(took[1::2])) < 0.05


def test_a_worker_wakes_when_a_delayed_job_is_due(backend: Queue) -> None:
    backend.transport.open(GROUP, [MAIL])
    late = []
    for _ in range(5):
        due = datetime.now(UTC) + timedelta(seconds=0.2)
        backend.transport.enqueue([made := job(run_at=due)])
        (found,) = backend.transport.read(GROUP, "one", [MAIL], 10, 20)
        late.append(backend.transport.job("mail", made.id).since - due)
        backend.transport.ack(GROUP, [found])
    assert min(late) < timedelta(seconds=0.05)


def test_o_27_o_44_read_returns_when_subscription_is_half_open(
    own: Callable[[str], Queue],
) -> None:
    """A router forgot it while the worker was busy; its other connection is new."""
    backend = own(SERVERS[-1])
    backend.transport.open(GROUP, [MAIL])
    with Proxy(port_of(backend._url)) as proxy:
        url = through(proxy, backend._url)
        reader = ListTransport(client := redis.Redis.from_url(url, socket_timeout=3600), backend.prefix)

        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(reader.read, GROUP, "one", [MAIL], 10, 20)
            eventually(lambda: backend.blocked() == 1)
            backend.transport.enqueue([job()])
            reader.ack(GROUP, reading.result(timeout=10))
        assert proxy.forget() == 2
        client.connection_pool.disconnect(inuse_connections=False)
        results: list[object] = []
        threading.Thread(target=lambda: results.append(reader.read(GROUP, "one", [MAIL], 10, 0.5)), daemon=True).start()
        eventually(lambda: results == [[]])
        backend.transport.enqueue([job()])
        assert len(reader.read(GROUP, "one", [MAIL], 10, 0)) == 1
        reader.close()
    backend.close()


def test_an_idle_worker_does_not_poll(own: Callable[[str], Queue]) -> None:
    backend = own(SERVERS[-1])
    backend.transport.open(GROUP, [MAIL])
    take(backend)
    before = backend.raw.info("commandstats")["cmdstat_evalsha"]["calls"]
    assert backend.transport.read(GROUP, "one", [MAIL], 10, 2.5) == []
    assert backend.raw.info("commandstats")["cmdstat_evalsha"]["calls"] - before <= 5
    backend.close()


@pytest.mark.parametrize("name", SERVERS)
def test_generated_permissions_suffice(name: str, own: Callable[[str], Queue]) -> None:
    backend = own(name)
    backend.prefix = ""
    for command in users([MAIL]):
        backend.raw.execute_command(*command.split(), ">x")
    url = backend._url.replace("redis://", "redis://outbox_consumer:x@")
    transport = backend.transport = ListTransport(redis.Redis.from_url(url), claim_seconds=0.01, kept=1)
    with ThreadPoolExecutor(1) as pool:
        transport.open(GROUP, [MAIL])
        reading = pool.submit(transport.read, GROUP, "one", [MAIL], 1, 10)
        eventually(lambda: backend.blocked() == 1)
        add(backend, job(), job(lifo="1"), job(run_at=datetime.now(UTC) + timedelta(hours=1)), job(priority="low"))
        held = reading.result(timeout=10)
    transport.publish([batch(jobs := [job(), job()])])
    transport.hand_back(GROUP, "one", held)
    held = take(backend)
    for step in (
        lambda: transport.renew(GROUP, "one", held),
        lambda: transport.inherit(GROUP, "two", "one", transport.left(GROUP, "one", MAIL, 9)),
        lambda: transport.ack(GROUP, held[:3], [COMPLETED, FAILED, WAITING]),
        lambda: eventually(transport.reclaim),
        lambda: transport.claim(GROUP, "one", MAIL, 0, 9),
        lambda: transport.publish([batch(jobs)]),
        lambda: transport.publish([batch(jobs, 2, marker(1))]),
        lambda: backend.raw.delete(f"{backend.key(MAIL)}:delayed"),
        lambda: transport.publish([batch(jobs, 1, marker(2))]),
        lambda: [transport.cancel("mail", each.id) for each in jobs],
        lambda: transport.settle(MAIL, {each.id: COMPLETED for each in jobs}),
        lambda: transport.ids_after(MAIL, 0, 9),
        lambda: [transport.jobs("mail", status) for status in ("ready", "running", "delayed", "completed", "failed")],
        lambda: (transport.queues(), transport.inspect(MAIL), transport.memory_share()),
        lambda: transport.leave([MAIL], 60, 1),
        lambda: transport.drop_group(GROUP, MAIL),
    ):
        step()
    refused = {entry["object"] for entry in backend.raw.acl_log()} - {
        "client|setinfo"
    }  # redis-py's, whatever the answer
    assert refused == set(), "no script was refused anything"
    transport.close()
    backend.close()


@pytest.mark.parametrize("name", SERVERS)
def test_jobs_run_without_channel_permissions(name: str, own: Callable[[str], Queue]) -> None:
    backend = own(name)
    add(backend, job())
    backend.raw.execute_command("ACL", "SETUSER", "quiet", "on", ">x", "~*", "+@all", "resetchannels")
    client = redis.Redis.from_url(backend._url.replace("redis://", "redis://quiet:x@"))
    quiet = ListTransport(client, backend.prefix)
    quiet.ack(GROUP, quiet.read(GROUP, "one", [MAIL], 10, 5), [COMPLETED])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(quiet.read, GROUP, "one", [MAIL], 10, 20)
        quiet.enqueue([job()])
        assert len(reading.result(timeout=15)) == 1
    quiet.close()
    backend.close()
