"""Job handlers that take no session."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import text

from consumer import Consumer, Envelope, Execute
from consumer.handlers import Registered
from consumer.processing.aio.event_loop import handler_loop, run_on_loop
from consumer.processing.calls.without_transaction import call_without_transaction, call_without_transaction_async
from consumer.processing.containment import timeouts
from consumer.processing.outcomes import JobResult
from consumer.testing import Rehearsal
from outbox import Job
from outbox.errors import HandlerMisuse, HandlerTimeout, SettingsError
from tests.consumer.processing.invocation import event
from tests.support.paths import ROOT


def register(function: Any, **options: Any) -> Registered:
    app = Consumer("jobs", queues=["mail"])
    app.job("send", **options)(function)
    handler = app.handler("send")
    assert handler is not None
    return handler


def call(handler: Registered, overdue: Callable[[], object] = lambda: None) -> JobResult:
    if handler.asynchronous:
        return run_on_loop(call_without_transaction_async(handler, event(), overdue))
    return call_without_transaction(handler, event(), overdue)


@pytest.fixture(params=["sync", "async"])
def kind(request: pytest.FixtureRequest) -> Callable[[Any], Any]:
    """Turns a function into a handler of each kind."""

    def asynchronous(function: Any) -> Any:
        async def handler(job: Envelope) -> object:
            await asyncio.sleep(0)
            return function(job)

        return handler

    return asynchronous if request.param == "async" else lambda function: function


def test_only_a_handler_that_cannot_take_a_session_has_no_transaction() -> None:
    assert not register(lambda job: None).transactional
    assert not register(lambda job, *, client=None: None).transactional
    for function in (lambda job, session: None, lambda job, session=None: None, lambda *arguments: None):
        assert register(function).transactional


def test_invalid_signatures_are_rejected() -> None:
    with pytest.raises(SettingsError, match="raw=True"):
        register(lambda job: None, raw=True)
    with pytest.raises(SettingsError):
        register(lambda: None)


@pytest.mark.parametrize("seconds", [None, 60])
def test_result_is_encoded(kind: Any, seconds: float | None) -> None:
    assert call(register(kind(lambda job: {"n": job.payload}), timeout_seconds=seconds)) == JobResult(b'{"n":1}')


@pytest.mark.parametrize("result", [lambda: text("SELECT 1"), lambda: Execute("SELECT 1"), lambda: asyncio.sleep(0)])
def test_unexecuted_results_are_refused(kind: Any, result: Any) -> None:
    with pytest.raises(HandlerMisuse):
        call(register(kind(lambda job: result())))


@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError, GeneratorExit])
@pytest.mark.parametrize("seconds", [None, 60])
def test_exits_are_contained(kind: Any, error: type[BaseException], seconds: float | None) -> None:
    def handler(job: Envelope) -> None:
        raise error

    with pytest.raises(HandlerMisuse):
        call(register(kind(handler), timeout_seconds=seconds))


def test_exit_in_a_child_task_does_not_stop_the_loop() -> None:
    async def leave() -> None:
        sys.exit(3)

    async def handler(job: Envelope) -> None:
        await asyncio.create_task(leave())

    with pytest.raises(HandlerMisuse):
        call(register(handler))


def test_python_code_is_interrupted(kind: Any) -> None:
    def spin(job: Envelope) -> None:
        while True:
            pass

    with pytest.raises(HandlerTimeout):
        call(register(kind(spin), timeout_seconds=0.02))


@pytest.mark.long
def test_async_jobs_overlap_without_threads_and_time_out_separately() -> None:
    barrier, threads = asyncio.Barrier(500), list[int]()

    async def meet(job: Envelope) -> None:
        await barrier.wait()
        threads.append(threading.active_count())

    async def hang(job: Envelope) -> None:
        await asyncio.sleep(60)

    async def run() -> list[Any]:
        handlers = [register(meet, timeout_seconds=60)] * 500 + [register(hang, timeout_seconds=0.02)] * 100
        calls = (call_without_transaction_async(handler, event(), lambda: None) for handler in handlers)
        return await asyncio.gather(*calls, return_exceptions=True)

    before = threading.active_count()
    assert [type(result) for result in run_on_loop(run())] == [JobResult] * 500 + [HandlerTimeout] * 100
    assert max(threads) <= before + 2  # the loop and the deadline thread


def test_blocking_calls_in_threads_overlap() -> None:
    barrier = threading.Barrier(40)

    async def meet(job: Envelope) -> None:
        await asyncio.gather(*(asyncio.to_thread(barrier.wait, 30) for _ in range(barrier.parties)))

    assert call(register(meet)) == JobResult()


@pytest.mark.long
def test_only_the_job_that_blocks_the_loop_is_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 0.3)
    overdue, lock = list[str](), threading.Lock()
    lock.acquire()

    async def wait(job: Envelope) -> None:
        await asyncio.sleep(60)

    async def block(job: Envelope) -> None:
        lock.acquire(timeout=30)

    def blocker_is_overdue() -> None:
        overdue.append("block")
        lock.release()

    async def run() -> Any:
        return await asyncio.gather(
            call_without_transaction_async(
                register(wait, timeout_seconds=0.05), event(), lambda: overdue.append("wait")
            ),
            call_without_transaction_async(register(block, timeout_seconds=0.2), event(), blocker_is_overdue),
            return_exceptions=True,
        )

    assert [type(result) for result in run_on_loop(run())] == [HandlerTimeout] * 2
    assert overdue == ["block"]


def test_rehearsal_opens_no_session(kind: Any) -> None:
    app, seen = Consumer("jobs", queues=["mail"]), list[object]()
    app.job("send")(kind(lambda job: seen.append(job.payload)))
    Rehearsal(app, lambda: pytest.fail("no session is needed")).deliver(Job(queue="mail", type="send", payload=7))
    assert seen == [7]


def test_all_threads_get_the_same_running_loop() -> None:
    loops: list[object] = []
    thread = threading.Thread(target=lambda: loops.append(handler_loop()))
    thread.start()
    thread.join()
    assert loops == [handler_loop()]
    assert run_on_loop(asyncio.sleep(0, "ran")) == "ran"


_WITHOUT_GREENLET = """
import sys
sys.modules["greenlet"] = None
from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Job
app = Consumer("jobs", queues=["mail"])
@app.job("send", timeout_seconds=60)
async def send(job):
    print("sent")
Rehearsal(app).deliver(Job(queue="mail", type="send", payload=7), shuffled=False)
"""


@pytest.mark.long
def test_async_jobs_do_not_need_greenlet() -> None:
    done = subprocess.run([sys.executable, "-c", _WITHOUT_GREENLET], capture_output=True, text=True, cwd=ROOT)
    assert done.stdout == "sent\n", done.stderr


@pytest.mark.long
@pytest.mark.usefixtures("django_database_url")
def test_django_connections_are_closed_as_after_a_request() -> None:
    from asgiref.sync import sync_to_async
    from django.db import connection

    used: list[Any] = []

    def query(job: Envelope) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        used.append(connection.connection)

    async def query_async(job: Envelope) -> None:
        await sync_to_async(query)(job)

    call(register(query))
    call(register(query_async))
    assert [each.closed for each in used] == [True, True]
