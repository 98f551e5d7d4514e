"""Transport queue tests: notifications."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
import redis

from outbox.transport import Delivery, ListTransport
from outbox.transport.redis.acl import users
from outbox.transport.redis.servers import Listener
from tests.outbox.transport.queue.harness import COMPLETED, FAILED, GROUP, MAIL, WAITING, add, batch, job, overdue, take
from tests.outbox.transport.transports import SERVERS, Queue, marker, names
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

HOUR = 3600


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Disable polling, and return an event that is set when a reader waits for a notification."""
    event, wait = threading.Event(), Listener.wait

    def signal_and_wait(listener: Listener, seconds: float) -> bool:
        event.set()
        return wait(listener, seconds)

    monkeypatch.setattr("outbox.transport.queue.reader._POLL_SECONDS", HOUR)
    monkeypatch.setattr("outbox.transport.redis.servers._SUBSCRIBE_SECONDS", 60)
    monkeypatch.setattr(Listener, "wait", signal_and_wait)
    return event


def start_read(reader: ListTransport) -> list[Delivery]:
    """Start a blocking read in the background, and return the list that receives its deliveries."""
    deliveries: list[Delivery] = []
    threading.Thread(target=lambda: deliveries.extend(reader.read(GROUP, "two", [MAIL], 10, HOUR)), daemon=True).start()
    return deliveries


def test_new_job_wakes_idle_worker(backend: Queue, waiting: threading.Event) -> None:
    backend.transport.open(GROUP, [MAIL])
    reader = backend.another()
    for _ in range(2):  # the second read reuses the listener
        waiting.clear()
        deliveries = start_read(reader)
        eventually(waiting.is_set)
        job_ids = add(backend, job())
        assert names(eventually(deliveries.copy)) == job_ids
        reader.ack(GROUP, deliveries)
        eventually(lambda: backend.blocked() == 0)


@pytest.mark.parametrize("how", ["released", "requeued"])
def test_released_or_requeued_job_wakes_worker(backend: Queue, waiting: threading.Event, how: str) -> None:
    job_ids = add(backend, job())
    claimed = take(backend)
    deliveries = start_read(backend.another())
    eventually(waiting.is_set)
    if how == "released":
        backend.transport.hand_back(GROUP, "one", claimed)
    else:
        overdue(backend, *job_ids)
        backend.transport.reclaim()
    assert names(eventually(deliveries.copy)) == job_ids


@pytest.mark.usefixtures("waiting")
def test_a_worker_wakes_when_a_delayed_job_is_due(backend: Queue) -> None:
    job_ids = add(backend, job(run_at=datetime.now(UTC) + timedelta(seconds=0.2)))
    deliveries = start_read(backend.transport)
    assert names(eventually(deliveries.copy)) == job_ids


@pytest.mark.long
def test_read_returns_when_subscription_is_half_open(
    dedicated_backend: Callable[[str], Queue],
) -> None:
    """The subscription is silently dropped while the worker is busy. The command connection is new."""
    backend = dedicated_backend(SERVERS[-1])
    backend.transport.open(GROUP, [MAIL])
    with Proxy(port_of(backend._url)) as proxy:
        url = through(proxy, backend._url)
        reader = ListTransport(client := redis.Redis.from_url(url, socket_timeout=3600), backend.prefix)

        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(reader.read, GROUP, "one", [MAIL], 10, 100)
            eventually(lambda: backend.blocked() == 1)
            backend.transport.enqueue([job()])
            reader.ack(GROUP, reading.result())
        assert proxy.forget() == 2
        client.connection_pool.disconnect(inuse_connections=False)
        results: list[object] = []
        threading.Thread(target=lambda: results.append(reader.read(GROUP, "one", [MAIL], 10, 0.1)), daemon=True).start()
        eventually(lambda: results == [[]])
        backend.transport.enqueue([job()])
        assert len(reader.read(GROUP, "one", [MAIL], 10, 0)) == 1
        reader.close()
    backend.close()


def test_idle_worker_does_not_busy_poll(dedicated_backend: Callable[[str], Queue]) -> None:
    backend = dedicated_backend(SERVERS[-1])
    backend.transport.open(GROUP, [MAIL])
    take(backend)
    before = backend.raw.info("commandstats")["cmdstat_evalsha"]["calls"]
    assert backend.transport.read(GROUP, "one", [MAIL], 10, 0.5) == []
    assert backend.raw.info("commandstats")["cmdstat_evalsha"]["calls"] - before <= 3  # start, after subscribing, end
    backend.close()


@pytest.mark.parametrize("name", SERVERS)
def test_generated_permissions_suffice(name: str, dedicated_backend: Callable[[str], Queue]) -> None:
    backend = dedicated_backend(name)
    backend.prefix = ""
    for command in users([MAIL]):
        backend.raw.execute_command(*command.split(), ">x")
    url = backend._url.replace("redis://", "redis://outbox_consumer:x@")
    transport = backend.transport = ListTransport(redis.Redis.from_url(url), claim_seconds=0.01, kept=1)
    with ThreadPoolExecutor(1) as pool:
        transport.open(GROUP, [MAIL])
        reading = pool.submit(transport.read, GROUP, "one", [MAIL], 1, 100)
        eventually(lambda: backend.blocked() == 1)
        add(backend, job(), job(lifo="1"), job(run_at=datetime.now(UTC) + timedelta(hours=1)), job(priority="low"))
        held = reading.result()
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
    # redis-py sends CLIENT SETINFO and ignores a denial.
    refused = {entry["object"] for entry in backend.raw.acl_log()} - {"client|setinfo"}
    assert refused == set()
    transport.close()
    backend.close()


@pytest.mark.parametrize("name", SERVERS)
def test_jobs_run_without_channel_permissions(
    name: str, dedicated_backend: Callable[[str], Queue], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.transport.queue.reader._POLL_SECONDS", 0.05)
    backend = dedicated_backend(name)
    add(backend, job())
    backend.raw.execute_command("ACL", "SETUSER", "quiet", "on", ">x", "~*", "+@all", "resetchannels")
    client = redis.Redis.from_url(backend._url.replace("redis://", "redis://quiet:x@"))
    quiet = ListTransport(client, backend.prefix)
    quiet.ack(GROUP, quiet.read(GROUP, "one", [MAIL], 10, 5), [COMPLETED])
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(quiet.read, GROUP, "one", [MAIL], 10, 100)
        quiet.enqueue([job()])
        assert len(reading.result()) == 1
    quiet.close()
    backend.close()
