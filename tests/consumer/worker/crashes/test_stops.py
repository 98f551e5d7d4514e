"""The death of a worker that was asked to stop is not a crash. With CONSUMER_MAX_DELIVERIES=1, a crash is fatal."""

from __future__ import annotations

import os
import signal
import threading
import uuid
from contextlib import closing, suppress

import pytest

from consumer import Consumer, Order, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.errors import StreamUnusable, TransportUnavailable
from outbox.transport import Router
from outbox.transport.redis import acl
from tests.support.consumer_harness import TOPIC, start_counts
from tests.support.waiting import eventually

STOPS = "{@consumers}:presence:ledger:stops"
APPLICATION = """
import asyncio, os, signal, threading, time
from pathlib import Path
from consumer import Consumer, Order, Retry

wallet = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=0.01))
EFFECT = '''
    WITH effect AS (INSERT INTO public.effects VALUES (%s, 1)) UPDATE public.accounts SET balance = balance + 1
'''

def begin(event):
    if os.environ["SOURCE"] == "lease" and event.attempt == 1:
        raise ValueError
    Path("pid").write_text(str(os.getpid()))
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id}\\n")
    if os.environ.get("DEADLY"):
        os.kill(os.getpid(), signal.SIGKILL)
    return 0 if Path("finish").exists() else 600
"""
SYNC = f"""{APPLICATION}
@wallet.on("credited", raw=True)
def credit(event, connection):
    time.sleep(begin(event))
    connection.execute(EFFECT, (event.id,))
"""
ASYNC = f"""{APPLICATION}
@wallet.on("credited")
async def credit(event, session):
    await asyncio.sleep(begin(event))
    connection = await session.connection()
    await connection.exec_driver_sql(EFFECT, (event.id,))
"""
#: The main thread runs no signal handler, as in C code that has released the GIL.
BLOCKING = SYNC.replace(
    "    time.sleep(", "    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n    time.sleep("
)
ORDERED = SYNC.replace("raw=True", "raw=True, order=Order.KEY")
#: The handler holds the GIL for some time, receives SIGTERM, and is killed once its worker has reacted to that.
SIGNALLED = f"""{APPLICATION}
import ctypes
from consumer.worker import Worker
handed_back = threading.Event()

def hand_back_unstarted(worker, original=Worker.hand_back_unstarted):
    original(worker)
    handed_back.set()

Worker.hand_back_unstarted = hand_back_unstarted

@wallet.on("credited", raw=True)
def credit(event, connection):
    begin(event)
    command = f"sleep {{os.environ.get('FROZEN_SECONDS', 0)}}; kill -TERM {{os.getpid()}}"
    ctypes.PyDLL(None).system(command.encode())
    handed_back.wait()
    os.kill(os.getpid(), signal.SIGKILL)
"""
HOSTED = f"""{SYNC}
from consumer.background import BackgroundServices
stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
with BackgroundServices(wallet, relay=False):
    while not stop.is_set():
        time.sleep(0.01)
"""
RUN = ("consumer", "run", "shop:wallet")
sources = pytest.mark.parametrize("source", ["claim", "lease"])


def run(site, source, command=RUN, **environment):
    """Start a worker, and wait until it has called the handler."""
    before = start_counts(site).total()
    # The end of a drain would also lower the count.
    defaults = {"SOURCE": source, "CONSUMER_MAX_DELIVERIES": "1", "CONSUMER_DRAIN_SECONDS": "3600"}
    process = site.run(*command, **defaults | environment)
    eventually(lambda: start_counts(site).total() > before)
    return process


def stop(site, source, process):
    """Send SIGTERM, and wait until the worker has recorded it."""
    stops = site.redis.hlen(STOPS)
    counts = site.delivered()
    process.terminate()
    if source == "lease":
        eventually(lambda: site.redis.hlen(STOPS) > stops)
    else:
        eventually(lambda: site.delivered() == [counts[0] - 1])


def deploy(site, source, command=RUN, **environment):
    process = run(site, source, command, **environment)
    stop(site, source, process)
    process.kill()
    with suppress(ProcessLookupError):  # a supervisor's child
        os.kill(int((site.folder / "pid").read_text()), signal.SIGKILL)
    process.wait(60)


def check_deployments(site, source, application, command, deployments):
    site.hand_out(application)
    site.tracebacks = 1
    site.add(1)
    for _ in range(deployments):
        deploy(site, source, command)
    (site.folder / "finish").touch()
    run(site, source)
    site.settled(1)
    assert start_counts(site).total() == deployments + 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "source", "application"),
    [
        pytest.param("queue", "claim", SYNC, id="job-claim"),
        pytest.param("queue", "lease", SYNC, id="job-lease"),
        pytest.param("stream", "claim", SYNC, id="event-claim"),
        pytest.param("stream", "claim", ORDERED, id="key order-claim"),
        pytest.param("stream", "lease", ORDERED, id="key order-lease"),
    ],
    indirect=["site"],
)
def test_killed_deployments_are_not_crashes(site, source, application):
    check_deployments(site, source, application, RUN, deployments=2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "source", "application", "command"),
    [
        pytest.param("queue", "claim", BLOCKING, RUN, id="blocked main thread"),
        pytest.param("queue", "lease", SYNC, (*RUN, "--concurrency", "4"), id="threads"),
        pytest.param("stream", "lease", ASYNC, RUN, id="async"),
        pytest.param("queue", "claim", ASYNC, (*RUN, "--concurrency", "4"), id="async tasks"),
        pytest.param("queue", "lease", SYNC, (*RUN, "--processes", "2"), id="supervisor"),
        pytest.param("queue", "claim", HOSTED, ("shop",), id="hosted"),
    ],
    indirect=["site"],
)
def test_stop_request_is_recorded_in_every_mode(site, source, application, command):
    """The modes differ in how the signal reaches the worker, which then records it in the same way."""
    check_deployments(site, source, application, command, deployments=1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "concurrency", "source"),
    [("stream", "1", "claim"), ("queue", "1", "lease"), ("queue", "4", "claim")],
    indirect=["site"],
)
def test_kill_of_a_process_whose_supervisor_is_not_stopping_is_a_crash(site, source, concurrency):
    """A memory monitor, such as earlyoom, sends SIGTERM and then SIGKILL to the largest process alone."""
    site.hand_out(SIGNALLED)
    site.tracebacks = 1
    site.add(1)
    supervisor = run(site, source, (*RUN, "--processes", "2", "--concurrency", concurrency))
    eventually(lambda: site.dead() or start_counts(site).total() > 3)
    assert site.polling.rows("SELECT reason FROM public.dead_letters") == [("process_died",)]
    supervisor.terminate()
    assert supervisor.wait(60) == 0


@pytest.mark.long
@sources
def test_kill_of_a_worker_that_its_handler_has_frozen_is_a_crash(site, source):
    """A liveness probe sends SIGTERM, and the handler releases the GIL before SIGKILL follows."""
    site.hand_out(SIGNALLED)
    site.tracebacks = 1
    site.add(1)
    run(site, source, FROZEN_SECONDS="4", CONSUMER_STANDSTILL_SECONDS="3").wait(60)
    site.consumer(SOURCE=source, CONSUMER_MAX_DELIVERIES="1")
    eventually(lambda: site.dead() or start_counts(site).total() > 1)
    assert site.polling.rows("SELECT reason FROM public.dead_letters") == [("process_died",)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("site", "source"), [("stream", "claim"), ("queue", "claim"), ("stream", "lease")], indirect=["site"]
)
def test_crashes_before_and_after_a_deployment_count(site, source):
    site.hand_out(SYNC)
    site.tracebacks = 1
    site.add(1)
    run(site, source, DEADLY="1", CONSUMER_MAX_DELIVERIES="2").wait(60)
    deploy(site, source, CONSUMER_MAX_DELIVERIES="2")
    run(site, source, DEADLY="1", CONSUMER_MAX_DELIVERIES="2").wait(60)
    site.consumer(SOURCE=source, CONSUMER_MAX_DELIVERIES="2")
    assert eventually(lambda: site.polling.rows("SELECT reason FROM public.dead_letters")) == [("process_died",)]
    assert start_counts(site).total() == 3


class Scene:
    """Workers in this process, on real servers. The first call of the handler blocks."""

    def __init__(self, site, source):
        self.site, self.source = site, source
        self.calls, self.gate, self.workers = 0, threading.Event(), []
        self.consumer = Consumer("ledger", topics=[TOPIC], retry=Retry(first_seconds=0.01))
        self.consumer.on("credited", order=Order.ANY, raw=True)(self._handle)

    def _handle(self, event, connection):
        if self.source == "lease" and event.attempt == 1:
            raise ValueError
        self.calls += 1
        if self.calls == 1:
            assert self.gate.wait(60)

    def worker(self):
        """Return a worker and its transport."""
        transport = Router.from_url(self.site.redis_url)
        urls = {"database_url": self.site.database_url, "redis_url": self.site.redis_url}
        settings = ConsumerSettings(
            **urls, max_deliveries=1, claim_seconds=3600, check_seconds=0.02, block_seconds=0.02
        )
        self.workers.append(Worker(self.consumer, settings, transport=transport))
        return self.workers[-1], transport

    def leave_lease(self, token):
        """Leave a retry whose lease has expired."""
        self.calls = 1
        self.site.add(1)
        worker, _ = self.worker()
        eventually(worker.run_once)
        worker.close()
        with self.site.connect() as connection:
            statement = "UPDATE public.message_failures SET lease = %s, starts = 1, next_attempt_at = now()"
            assert connection.execute(statement, (token,)).rowcount == 1


@pytest.fixture
def scene(site, source):
    created = Scene(site, source)
    yield created
    created.gate.set()
    for worker in created.workers:
        worker.close()


def lose_first_reply(monkeypatch, owner, name, error=None):
    def call(*arguments):
        monkeypatch.setattr(owner, name, original)
        original(*arguments)
        raise error or TransportUnavailable("timed out", "TimeoutError")

    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, call)


@sources
@pytest.mark.long
def test_record_survives_a_lost_reply_and_data_loss_and_keeps_the_delivery(scene, site, source, monkeypatch):
    """Only `Worker.stop` is called, as by a program with its own signal handler."""

    def is_recorded():
        return site.redis.hlen(STOPS) == 1 if source == "lease" else site.delivered() == [0]

    monkeypatch.setattr("consumer.worker.renewal._STOP_SECONDS", 0.01)
    worker, transport = scene.worker()
    lose_first_reply(monkeypatch, transport, "recount")
    lose_first_reply(monkeypatch, transport.stops, "add")
    site.add(1)
    thread = threading.Thread(target=worker.run)
    thread.start()
    eventually(lambda: scene.calls)
    assert not is_recorded()
    worker.stop()
    eventually(is_recorded)
    site.redis.delete(STOPS)  # a failover to a replica that lacks the record
    for entry in site.redis.xpending_range("{accounts}", "ledger", "-", "+", 1):
        site.redis.xclaim("{accounts}", "ledger", entry["consumer"], 0, [entry["message_id"]], retrycount=1)
    eventually(is_recorded)
    other, _ = scene.worker()
    assert not any(other.run_once() for _ in range(3))
    scene.gate.set()
    thread.join(60)
    assert (scene.calls, site.state()[2], site.pending(), site.waiting(), site.dead()) == (1, 1, 0, 0, 0)


@pytest.mark.parametrize("source", ["lease"])
@pytest.mark.parametrize("fault", [None, "lost reply", "data loss", "refusal"])
@pytest.mark.long
def test_next_lease_counts_a_crash_only_without_the_record(scene, site, fault, monkeypatch):
    token = uuid.uuid4()
    scene.leave_lease(token)
    worker, transport = scene.worker()
    transport.stops.add("ledger", token)
    if fault == "lost reply":
        lose_first_reply(monkeypatch, transport.stops, "has")
        with pytest.raises(TransportUnavailable):
            eventually(worker.run_once)
        assert site.polling.rows("SELECT lease, starts FROM public.message_failures") == [(token, 1)]
    elif fault == "data loss":
        site.redis.delete(STOPS)
    elif fault == "refusal":
        lose_first_reply(monkeypatch, transport.stops, "has", StreamUnusable("no permissions", "NOPERM"))
    eventually(worker.run_once)
    is_crash = fault in ("data loss", "refusal")
    assert (scene.calls, site.waiting(), site.dead()) == ((1, 0, 1) if is_crash else (2, 0, 0))


@pytest.mark.parametrize("topic", [TOPIC, "queue/mail"])
def test_consumer_user_records_stops_and_deletes_old_ones(site, topic):
    for command in acl.users([topic]):
        site.redis.execute_command(*command.split(), ">secret")
    old, recent, new = (uuid.uuid4() for _ in range(3))
    now, _ = site.redis.time()
    site.redis.hset(STOPS, mapping={str(old): now - 8 * 86_400, str(recent): now - 6 * 86_400})
    with closing(Router.from_url(site.redis_url.replace("//", "//outbox_consumer:secret@"))) as router:
        router.stops.add("ledger", new)
        assert [router.stops.has("ledger", token) for token in (old, recent, new)] == [False, True, True]
        assert not router.stops.has("other", new)
