"""The dashboard's list of workers."""

from __future__ import annotations

import logging
import re
import socket
import threading
import uuid
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

import pytest
import redis

from consumer import Consumer
from consumer.dashboard.sources import Sources
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, jobs
from outbox.settings import DashboardSettings
from outbox.transport import Router
from outbox.transport.redis import acl
from outbox.transport.reports import REPORTS_KEY
from outbox.transport.workers import RunningCall, WorkerReport
from tests.consumer.dashboard.example import SOURCES
from tests.support.consumer_harness import ConsumerHarness
from tests.support.dashboard import UNSAFE_TEXT, client, log_in
from tests.support.probing import refusing_port
from tests.support.waiting import eventually

TASKS = """
import asyncio, os, time
from datetime import timedelta
from consumer import Consumer, Retry

wallet = Consumer("ledger", queues=["mail"], retry=Retry(first_seconds=0.01))

@wallet.job("blocking")
def blocking(job):
    while not os.path.exists("gate"):
        time.sleep(0.02)

@wallet.job("waiting")
async def waiting(job):
    await asyncio.sleep(3600)

@wallet.job("retried")
def retried(job, session):
    if not os.path.exists("failed"):
        open("failed", "w").close()
        raise TimeoutError
    blocking(job)

if os.environ.get("PERIODIC"):
    @wallet.periodic(every=timedelta(seconds=1), type="periodic")
    def periodic():
        blocking(None)
"""
IDLE = WorkerReport("mailer", "one", "host-1", ["queue/mail"], 1, 5.0, 0, [])


@pytest.fixture
def site(database_url, own_valkey, tmp_path):
    with ExitStack() as stack:
        yield ConsumerHarness(database_url, own_valkey().url, tmp_path, stack)


def _dashboard(database_url, redis_url, **options):
    settings = DashboardSettings(database_url=database_url, redis_url=redis_url, **options)
    return log_in(client(database_url, redis_url, sources=Sources.from_settings(settings, "public"), **options))


def _listed(redis_url, prefix=""):
    with closing(Router.from_url(redis_url, prefix=prefix)) as router:
        return router.workers.read()


def _running(site):
    return sorted(call.type for worker in _listed(site.redis_url) for call in worker.calls)


def _enqueue(site, *types):
    added = [Job(queue="mail", type=type, payload="secret") for type in types]
    jobs.enqueue(site.redis_url, *added)
    return added


def _fields(site):
    return [field for field in site.redis.hkeys(REPORTS_KEY) if b" worker " in field]


def _age(site, field, seconds):
    text = site.redis.hget(REPORTS_KEY, field).partition(b" ")[2]
    site.redis.hset(REPORTS_KEY, field, b"%d %s" % (site.redis.time()[0] - seconds, text))


@contextmanager
def _in_thread(worker):
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join(60)


@pytest.mark.long
def test_only_the_running_event_of_a_fetch_is_listed(site):
    site.add(5)
    process = site.consumer(GATE="gate")
    started = eventually(site.starts.read_text).strip()
    eventually(lambda: [call for worker in _listed(site.redis_url) for call in worker.calls if call.seconds > 1])
    (worker,) = _listed(site.redis_url)
    assert worker.process == f"{socket.gethostname()}-{process.pid}"
    assert (worker.consumer, worker.topics, worker.running) == ("ledger", ["accounts"], 1)
    assert site.pending() > 1
    browser = _dashboard(site.database_url, site.redis_url)
    assert re.findall(r'href="/event\?id=(.*?)"', browser.get("/workers").text) == [started]

    (site.folder / "gate").touch()
    eventually(lambda: [worker.running for worker in _listed(site.redis_url)] == [0])
    process.terminate()
    assert process.wait(60) == 0
    assert _fields(site) == []


@pytest.mark.long
def test_threads_async_tasks_retries_and_periodic_jobs_are_listed(site):
    site.hand_out(TASKS)
    site.consumer(CONSUMER_CONCURRENCY="8", PERIODIC="1")
    _enqueue(site, "blocking", "waiting", "waiting", "retried")
    expected = ["blocking", "periodic", "retried", "waiting", "waiting"]
    eventually(lambda: "TimeoutError" in site.output() and _running(site) == expected)
    browser = _dashboard(site.database_url, site.redis_url)
    links = re.findall(r'href="(/jobs/mail/.+?)"', browser.get("/workers").text)
    assert [browser.get(link).status_code for link in links] == [200] * 5
    assert b"secret" not in b"".join(site.redis.hvals(REPORTS_KEY))


@pytest.mark.long
def test_longest_calls_are_named_and_the_others_counted(site):
    site.hand_out(TASKS)
    site.consumer(CONSUMER_CONCURRENCY="30")
    (first,) = _enqueue(site, "waiting")
    eventually(lambda: _running(site))
    _enqueue(site, *["waiting"] * 24)
    (worker,) = eventually(lambda: [worker for worker in _listed(site.redis_url) if worker.running == 25])
    assert (len(worker.calls), worker.calls[0].id) == (20, first.id)
    assert "and 5 more" in _dashboard(site.database_url, site.redis_url).get("/workers").text


@pytest.mark.long
def test_each_idle_process_is_listed_until_it_stops(site):
    supervisor = site.consumer(CONSUMER_PROCESSES="2")
    eventually(lambda: len({worker.process for worker in _listed(site.redis_url)}) == 2)
    supervisor.terminate()
    assert supervisor.wait(60) == 0
    assert _fields(site) == []


@pytest.mark.long
def test_worker_that_abandons_its_handler_leaves_the_list(site):
    site.add(1)
    process = site.consumer(GATE="gate", CONSUMER_DRAIN_SECONDS="0.1")
    eventually(lambda: _running(site))
    process.terminate()
    process.wait(60)
    assert _fields(site) == []


@pytest.mark.long
def test_killed_worker_is_marked_then_hidden_then_deleted(site):
    site.add(1)
    process = site.consumer(GATE="gate")
    eventually(lambda: _running(site))
    process.kill()
    process.wait()
    (field,) = _fields(site)
    _age(site, field, 6)
    assert "last seen" in _dashboard(site.database_url, site.redis_url).get("/workers").text
    _age(site, field, 31)
    assert "No worker has reported" in _dashboard(site.database_url, site.redis_url).get("/workers").text

    site.redis.hset(REPORTS_KEY, "worker gaps", '1 {"streams": []}')
    site.consumer()
    eventually(lambda: field not in _fields(site))
    assert len(_fields(site)) == 1
    assert site.redis.hexists(REPORTS_KEY, "worker gaps")


@pytest.mark.parametrize("source", ["payments", "queue/mail"])
def test_generated_acl_users_suffice_also_without_memory(own_valkey, source):
    url = own_valkey().url
    with redis.Redis.from_url(url) as admin, ExitStack() as stack:
        for command in acl.users([source], "shop:"):
            admin.execute_command(*command.split(), ">password")
        writer, reader = (
            stack.enter_context(
                closing(Router.from_url(url.replace("//", f"//outbox_{user}:password@"), prefix="shop:"))
            ).workers
            for user in ("consumer", "monitor")
        )
        admin.config_set("maxmemory", 1)
        writer.write(IDLE)
        writer.survey()
        assert [worker.name for worker in reader.read()] == ["one"]
        writer.delete("mailer", "one")
        assert reader.read() == []


def test_worker_reports_and_consumer_reports_are_not_confused(redis_url, prefix):
    with closing(Router.from_url(redis_url, prefix=prefix)) as router, redis.Redis.from_url(redis_url) as raw:
        router.reports.write("mailer", ["queue/mail"], [], None)
        for name in ("gaps", "refused"):
            router.workers.write(replace(IDLE, name=name))
        now = raw.time()[0]
        raw.hset(prefix + REPORTS_KEY, mapping={"a worker b": b"\xff", "a worker c": f"{now} {{", "d": f"{now} []"})
        assert (list(router.reports.read()), router.reports.read_pending_gaps()) == (["mailer"], {})
        assert [worker.name for worker in router.workers.read()] == ["gaps", "refused"]


@pytest.mark.long
def test_delivery_does_not_wait_for_the_list(database_url, redis_url, prefix, monkeypatch, caplog):
    mailer, sent, writing, released = Consumer("mailer", queues=["mail"]), [], threading.Event(), threading.Event()
    mailer.job("send")(lambda job: sent.append(job.id))
    monkeypatch.setattr("outbox.transport.workers.WorkerRegistry.write", lambda *_: writing.set() or released.wait())
    settings = ConsumerSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.05)
    with _in_thread(Worker(mailer, settings)):
        assert writing.wait(60)
        jobs.enqueue(redis_url, Job(queue="mail", type="send", payload={}), prefix=prefix)
        eventually(lambda: sent)
        released.set()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.long
def test_names_stay_text(database_url, redis_url, prefix):
    call = RunningCall("queue/mail", UNSAFE_TEXT, uuid.uuid4(), 1, 2.0)
    with closing(Router.from_url(redis_url, prefix=prefix)) as router:
        router.workers.write(replace(IDLE, name=f'">{UNSAFE_TEXT}', running=1, calls=[call]))
    page = _dashboard(database_url, redis_url, key_prefix=prefix).get("/workers").text
    assert page.count("&lt;script&gt;alert") == 2
    assert not re.search("<script>|\u202e|\x1b", page)


def test_long_list_is_paged():
    reports = [replace(IDLE, name=f"w{number}") for number in range(51)]
    browser = log_in(client(sources=replace(SOURCES, workers=lambda: reports)))
    first = browser.get("/workers").text
    second = browser.get(re.search('href="([^"]+)" rel="next"', first)[1]).text
    assert [page.count('<tr id="worker-') for page in (first, second)] == [50, 1]
    assert "last seen" not in first


@pytest.mark.long
def test_unavailable_redis_is_not_an_empty_list(database_url):
    page = _dashboard(database_url, f"redis://127.0.0.1:{refusing_port()}").get("/workers").text
    assert "Cannot read the workers from Redis" in page
    assert "No worker" not in page
