"""The consumer's lifespan function."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any

import pytest

from consumer import Consumer, Envelope
from consumer.processing.aio.event_loop import handler_loop, is_on_loop
from consumer.testing import Rehearsal
from consumer.worker import Worker
from outbox import Event
from outbox.errors import SettingsError
from tests.support.consumer_harness import TOPIC
from tests.support.memory_transport import MemoryTransport
from tests.support.waiting import eventually

Start = Callable[..., Worker]


def lifespan_of(kind: str, steps: list[str], failing: str = "") -> Any:
    def step(name: str) -> None:
        assert is_on_loop() == kind.startswith("async")
        steps.append(name)
        if name == failing:
            raise LookupError(name)

    def plain() -> Iterator[None]:
        step("start")
        yield
        step("stop")

    async def asynchronous() -> AsyncIterator[None]:
        step("start")
        yield
        step("stop")

    return {
        "sync": plain,
        "sync manager": contextmanager(plain),
        "async": asynchronous,
        "async manager": asynccontextmanager(asynchronous),
    }[kind]


def consumer_with(lifespan: Any) -> Consumer:
    app = Consumer("ledger", topics=[TOPIC])
    app.lifespan(lifespan)
    return app


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sync", "sync manager", "async", "async manager"])
def test_workers_share_one_lifespan(kind: str, start: Start) -> None:
    steps: list[str] = []
    app = consumer_with(lifespan_of(kind, steps))
    workers = [start(app, MemoryTransport()) for _ in range(2)]
    assert steps == []
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(Worker.run_once, workers))
    workers[0].close()
    workers[0].close()
    assert steps == ["start"]
    workers[1].close()
    assert steps == ["start", "stop"]


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_failed_startup_stops_all_workers_before_they_read(kind: str, start: Start) -> None:
    class UnusedTransport(MemoryTransport):
        def read(self, *_: Any, **__: Any) -> Any:
            pytest.fail("nothing may be read")

    steps: list[str] = []
    app = consumer_with(lifespan_of(kind, steps, failing="start"))
    for worker in [start(app, UnusedTransport()) for _ in range(2)]:
        with pytest.raises(SettingsError) as caught:
            worker.run()
        assert isinstance(caught.value.__cause__, LookupError)
    assert steps == ["start"]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_failed_shutdown_is_logged(kind: str, start: Start, caplog: pytest.LogCaptureFixture) -> None:
    worker = start(consumer_with(lifespan_of(kind, [], failing="stop")), MemoryTransport())
    worker.run_once()
    worker.close()
    assert "lifespan_failed" in [getattr(record, "action", None) for record in caplog.records]


def test_failed_background_task_stops_the_worker(start: Start) -> None:
    crash = asyncio.Event()

    async def background() -> None:
        await crash.wait()
        raise LookupError

    async def lifespan() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            group.create_task(background())
            yield

    worker = start(consumer_with(lifespan), MemoryTransport())
    worker.run_once()
    handler_loop().call_soon_threadsafe(crash.set)
    with pytest.raises(SettingsError):
        eventually(lambda: worker.run_once() is None)


@pytest.mark.parametrize("as_context", [False, True])
def test_rehearsal_runs_handlers_beside_the_lifespans_tasks(as_context: bool) -> None:
    steps, requests = list[str](), asyncio.Queue[asyncio.Future[str]]()

    async def serve() -> None:
        while True:
            (await requests.get()).set_result("served")

    async def lifespan() -> AsyncIterator[None]:
        steps.append("start")
        task = asyncio.create_task(serve())
        yield
        task.cancel()
        steps.append("stop")

    app = consumer_with(lifespan)

    @app.on("e", timeout_seconds=30)
    async def handler(event: Envelope, session: object) -> None:
        requests.put_nowait(reply := asyncio.get_running_loop().create_future())
        steps.append(await reply)

    rehearsal = Rehearsal(app)
    with rehearsal if as_context else nullcontext():
        for _ in range(2):
            rehearsal.deliver(Event(topic=TOPIC, type="e", payload=1))
    assert steps == (["start", "served", "served", "stop"] if as_context else ["start", "served", "stop"] * 2)


def test_invalid_lifespans_are_rejected() -> None:
    async def without_yield() -> None: ...

    for function in (without_yield, lambda app: nullcontext()):
        with pytest.raises(SettingsError):
            consumer_with(function)
    with pytest.raises(SettingsError, match="only one"):
        consumer_with(nullcontext).lifespan(nullcontext)
    with pytest.raises(SettingsError, match="must yield once"):
        Rehearsal(consumer_with(lambda: None)).deliver()
