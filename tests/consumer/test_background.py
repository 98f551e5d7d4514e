"""`BackgroundServices`: a relay and consumers inside an application's process."""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any

import psycopg
import pytest
import sqlalchemy
import uvloop
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from consumer import Consumer, Envelope, Retry, separate_transaction
from consumer.background import BackgroundServices
from consumer.processing.containment import timeouts
from consumer.settings import ConsumerSettings
from outbox import Event, Job, record, record_async
from outbox.errors import DatabaseUnavailable, SchemaError, SettingsError
from outbox.settings import RelaySettings
from tests.support.probing import refusing_port
from tests.support.waiting import eventually


class Shop:
    """A consumer whose handler writes a row and then waits for `gate`."""

    def __init__(self, database_url: str, redis_url: str, prefix: str) -> None:
        self.urls: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
        self.consumer = Consumer("shop", topics=["orders"], retry=Retry(first_seconds=0.01))
        self.entered, self.gate = threading.Event(), threading.Event()
        self.consumer.on("placed", raw=True)(self.handle)
        self.consumer.on("limited", raw=True, timeout_seconds=0.5)(self.handle)
        self.consumer.on("limited_async", timeout_seconds=0.5)(self.handle_async)
        self.db = psycopg.connect(database_url, autocommit=True)
        self.query("CREATE TABLE sales AS SELECT gen_random_uuid() AS id LIMIT 0")

    def handle(self, event: Envelope, connection: psycopg.Connection[Any]) -> None:
        connection.execute("INSERT INTO sales VALUES (%s)", (event.id,))
        self.entered.set()
        self.gate.wait()

    async def handle_async(self, event: Envelope, session: Any) -> None:
        await session.execute(text("INSERT INTO sales VALUES (:id)"), {"id": event.id})
        self.gate.wait()  # blocks the event loop

    def services(self, **settings: Any) -> BackgroundServices:
        fast = {"block_seconds": 0.02, "check_seconds": 0.02, "claim_seconds": 3600}
        return BackgroundServices(self.consumer, settings=ConsumerSettings(**self.urls | fast | settings))

    def order(self, kind: str = "placed") -> None:
        with self.db.transaction():
            record(self.db, Event(topic="orders", type=kind, key="1", payload={}))

    def query(self, statement: Any) -> int:
        return self.db.execute(statement).rowcount

    def sales(self) -> int:
        return self.query("SELECT FROM sales")


@pytest.fixture
def shop(database_url: str, redis_url: str, prefix: str) -> Iterator[Shop]:
    made = Shop(database_url, redis_url, prefix)
    yield made
    made.gate.set()
    made.db.close()
    eventually(lambda: not service_threads())


def service_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name in ("relay", "consumer shop")]


def actions(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [getattr(entry, "action", "") for entry in caplog.records]


@pytest.mark.long
def test_fastapi_lifespan_applies_events_and_can_be_entered_again(shop: Shop, caplog) -> None:
    caplog.set_level(logging.INFO, "consumer")
    services = shop.services()
    shop.gate.set()

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        async with services:
            yield

    app = FastAPI(lifespan=lifespan)
    app.post("/orders")(lambda: shop.order())
    for number in (1, 2):
        with TestClient(app) as client:
            client.post("/orders")
            eventually(lambda: shop.sales() == number)  # noqa: B023 - called in this iteration
            assert services.is_healthy
        assert not services.is_healthy
        assert service_threads() == []
        assert actions(caplog).count("consumer_handlers") == number


@pytest.mark.long
def test_signal_handlers_and_logging_are_unchanged(shop: Shop) -> None:
    def configuration() -> list[object]:
        loggers = [logging.getLogger(name) for name in ("", "outbox", "consumer")]
        return [*map(signal.getsignal, (signal.SIGINT, signal.SIGTERM)), *((x.level, *x.handlers) for x in loggers)]

    before = configuration()
    with shop.services() as services:
        assert configuration() == before
        with pytest.raises(RuntimeError):
            services.__enter__()


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"schema_name": "missing"}, SchemaError),
        ({"database_url": f"postgresql://127.0.0.1:{refusing_port()}/db"}, DatabaseUnavailable),
    ],
    ids=["migration", "database"],
)
def test_startup_error_is_raised_on_entry(shop: Shop, settings: dict[str, Any], expected: type[Exception]) -> None:
    with pytest.raises(expected), shop.services(**settings):
        pytest.fail("entered")
    assert service_threads() == []


@pytest.mark.long
def test_error_in_a_workers_first_iteration_is_raised_on_entry(shop: Shop) -> None:
    shop.gate.set()
    shop.order()
    with shop.services():
        eventually(shop.sales)
    settings = ConsumerSettings(**shop.urls, lanes={"orders": 4})
    services = BackgroundServices(shop.consumer, settings=settings, relay_settings=RelaySettings(**shop.urls))
    with pytest.raises(SettingsError, match="lane"), services:
        pytest.fail("entered")
    assert service_threads() == []


@pytest.mark.long
def test_async_handler_uses_the_consumers_lifespan(shop: Shop) -> None:
    loops: list[object] = []

    @shop.consumer.lifespan
    async def lifespan() -> AsyncIterator[None]:
        loops.append(asyncio.get_running_loop())
        yield
        loops.append("closed")

    @shop.consumer.on("awaited")
    async def awaited(event: Envelope, session: Any) -> None:
        loops.append(asyncio.get_running_loop())

    async def main() -> None:
        async with shop.services():
            assert len(loops) == 1
            shop.order("awaited")
            await asyncio.to_thread(eventually, lambda: len(loops) == 2)
        assert loops[0] is asyncio.get_running_loop()

    asyncio.run(main())
    assert loops == [loops[0], loops[0], "closed"]


@pytest.mark.long
def test_lifespan_error_is_raised_on_entry(shop: Shop) -> None:
    @shop.consumer.lifespan
    def lifespan() -> Iterator[None]:
        yield {}["API_KEY"]

    with pytest.raises(SettingsError), shop.services():
        pytest.fail("entered")
    assert service_threads() == []


@pytest.mark.long
def test_application_starts_while_redis_is_unavailable(shop: Shop) -> None:
    with shop.services(redis_url=f"redis://127.0.0.1:{refusing_port()}") as services:
        assert services.is_healthy


@pytest.mark.long
def test_exit_waits_for_a_running_handler_without_blocking_the_loop(shop: Shop) -> None:
    async def main() -> None:
        async with shop.services():
            shop.order()
            await asyncio.to_thread(shop.entered.wait, 60)
            asyncio.get_running_loop().call_later(0.1, shop.gate.set)

    asyncio.run(main())
    assert shop.sales() == 1


def test_cancelled_entry_leaves_nothing_running(shop: Shop) -> None:
    async def main() -> None:
        entering = asyncio.create_task(shop.services().__aenter__())
        await asyncio.sleep(0)
        entering.cancel()
        await asyncio.wait([entering])

    asyncio.run(main())  # waits for the executor, and so for the start
    eventually(lambda: not service_threads())


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_handler_that_outlasts_the_drain_is_rolled_back_and_released(
    shop: Shop, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, concurrency: int
) -> None:
    monkeypatch.setattr("consumer.runtime.shutdown.RELEASE_SECONDS", 60.0)
    with shop.services(drain_seconds=0.05, concurrency=concurrency):
        shop.order()
        assert shop.entered.wait(60)
    assert "drain_expired" in actions(caplog)
    shop.gate.set()
    eventually(lambda: not service_threads())
    assert shop.sales() == 0
    with shop.services():  # the claim lasts an hour, so only a released delivery can run
        eventually(lambda: shop.sales() == 1)


@pytest.mark.long
def test_later_fatal_error_is_logged_fails_health_and_is_raised_on_exit(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(psycopg.errors.UndefinedColumn), shop.services() as services:
        shop.query("ALTER TABLE outbox_batch RENAME done TO renamed")
        shop.order()
        eventually(lambda: "background_failed" in actions(caplog))
        assert not services.is_healthy
        assert isinstance(services.error, psycopg.errors.UndefinedColumn)


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("kind", ["limited", "limited_async"])
def test_uninterruptible_handler_suspends_its_consumer_instead_of_exiting(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, concurrency: int, kind: str
) -> None:
    monkeypatch.setattr(timeouts, "_GRACE_SECONDS", 0.0)
    with shop.services(concurrency=concurrency) as services:
        shop.order(kind)
        eventually(lambda: not services.is_healthy)
        assert shop.query("SELECT FROM message_failures WHERE error_class LIKE '%HandlerTimeout'") == 1
        shop.gate.set()
        eventually(lambda: shop.sales() == 1 and services.is_healthy)


def test_disabled_services_need_no_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", "sqlite://")
    consumer = Consumer("shop", topics=["orders"])
    services = BackgroundServices(consumer, enabled=False)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        async with services:
            yield

    with TestClient(FastAPI(lifespan=lifespan)), services:
        assert (services.is_healthy, services.error, service_threads()) == (True, None, [])
    with pytest.raises(SettingsError, match="enabled=False"), BackgroundServices(consumer):
        pass


def test_invalid_arguments_are_refused() -> None:
    wallet = Consumer("wallet", topics=["a"])
    with pytest.raises(SettingsError):
        BackgroundServices(wallet, wallet)
    with pytest.raises(SettingsError):
        BackgroundServices(relay=False)
    with pytest.raises(TypeError):
        BackgroundServices([wallet])  # type: ignore[arg-type]


@pytest.mark.long
@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, pytest.param(uvloop.new_event_loop, marks=pytest.mark.extended)]
)
@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("kind", ["without", "own connection", "joined"])
def test_async_handlers_share_the_applications_loop_and_engine(shop: Shop, kind, concurrency, loop_factory) -> None:
    url = sqlalchemy.make_url(shop.urls["database_url"]).set(drivername="postgresql+asyncpg")
    engine, loops = create_async_engine(url, pool_size=4), set()
    shop.consumer = Consumer("shop", queues=["sales"], database=engine if kind == "joined" else None)

    @shop.consumer.job("sell", transaction=kind != "without")
    async def sell(job: Envelope) -> None:
        loops.add(asyncio.get_running_loop())
        with separate_transaction() if kind == "own connection" else nullcontext():
            async with engine.begin() as connection:
                await connection.execute(text("INSERT INTO sales VALUES (:id)"), {"id": job.id})

    async def main() -> None:
        async with shop.services(concurrency=concurrency):
            for _ in range(10):
                async with engine.begin() as connection:
                    await record_async(connection, Job(queue="sales", type="sell", payload={}))
            await asyncio.to_thread(eventually, lambda: shop.query("SELECT FROM processed_messages") == 10)
        await engine.dispose()
        assert loops == {asyncio.get_running_loop()}

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main())
    assert (shop.sales(), shop.query("SELECT FROM message_failures")) == (10, 0)


@pytest.mark.long
def test_the_applications_task_factory_keeps_working_and_leftover_tasks_are_found(shop: Shop) -> None:
    created = []

    def factory(loop, coroutine, **options):
        created.append(task := asyncio.Task(coroutine, loop=loop, **options))
        return task

    @shop.consumer.on("leaves", retry=Retry(attempts=1))
    async def leaves(event: Envelope) -> None:
        assert asyncio.create_task(asyncio.sleep(600)) in created

    async def main() -> None:
        asyncio.get_running_loop().set_task_factory(factory)
        async with shop.services(), BackgroundServices(Consumer("other", topics=["other"]), **alone):
            shop.order("leaves")
            left = "SELECT FROM dead_letters WHERE error LIKE '%left 1 of its tasks%'"
            await asyncio.to_thread(eventually, lambda: shop.query(left))
        assert asyncio.get_running_loop().get_task_factory() is factory

    alone = {"relay": False, "settings": ConsumerSettings(**shop.urls, block_seconds=0.02)}
    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_async_handler_that_outlasts_the_drain_is_cancelled_before_the_block_ends(shop: Shop, concurrency) -> None:
    steps = []

    @shop.consumer.lifespan
    async def lifespan() -> AsyncIterator[None]:
        yield
        steps.append("lifespan")

    @shop.consumer.on("export")
    async def export(event: Envelope) -> None:
        shop.entered.set()
        try:
            await asyncio.sleep(600)
        finally:
            steps.append("finally")

    async def main() -> None:
        async with shop.services(drain_seconds=0.05, concurrency=concurrency):
            shop.order("export")
            await asyncio.to_thread(shop.entered.wait, 60)
        assert steps == ["finally", "lifespan"]

    asyncio.run(main())
    assert shop.query("SELECT FROM message_failures UNION ALL SELECT FROM processed_messages") == 0


@pytest.mark.long
def test_lifespan_outlasts_a_sync_handler_that_outlasts_the_drain(shop: Shop) -> None:
    ended = threading.Event()

    def lifespan() -> Iterator[None]:
        yield
        ended.set()

    shop.consumer = Consumer("shop", topics=["orders"])
    shop.consumer.on("placed", raw=True)(shop.handle)
    shop.consumer.lifespan(lifespan)
    with shop.services(drain_seconds=0.05):
        shop.order()
        assert shop.entered.wait(60)
    assert not ended.is_set()
    shop.gate.set()
    assert ended.wait(60)


@pytest.mark.long
def test_after_commit_hooks_leave_the_applications_executor_free(shop: Shop) -> None:
    url = sqlalchemy.make_url(shop.urls["database_url"]).set(drivername="postgresql+asyncpg")
    engine, resolved = create_async_engine(url), threading.Event()
    shop.consumer = Consumer("shop", topics=["orders"], database=engine)

    @shop.consumer.on("placed", timeout_seconds=30)
    async def placed(event: Envelope, session: Any) -> None:
        def notify(_session):
            asyncio.ensure_future(asyncio.to_thread(resolved.set))  # noqa: RUF006 - the consumer awaits it

        sqlalchemy.event.listen(session.sync_session, "after_commit", notify)
        await session.execute(text("SELECT 1"))

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with shop.services(), asyncio.timeout(20):
            shop.order()
            while not resolved.is_set():
                await asyncio.sleep(0.01)
        await engine.dispose()

    asyncio.run(main())
    assert resolved.is_set()


@pytest.mark.extended
def test_time_out_kills_a_process_that_uvloop_started(shop: Shop) -> None:
    processes = []

    @shop.consumer.on("convert", timeout_seconds=1, retry=Retry(attempts=1))
    async def convert(event: Envelope) -> None:
        processes.append(await asyncio.create_subprocess_exec("sleep", "100"))
        await processes[0].wait()

    async def main() -> None:
        async with shop.services():
            shop.order("convert")
            await asyncio.to_thread(eventually, lambda: processes and processes[0].returncode == -signal.SIGKILL)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())


@pytest.mark.long
def test_handler_that_cleans_up_after_the_block_does_not_block_the_loop(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("consumer.processing.aio.event_loop._CANCEL_SECONDS", 0.05)
    url = sqlalchemy.make_url(shop.urls["database_url"]).set(drivername="postgresql+asyncpg")
    engine, left, returned = create_async_engine(url), asyncio.Event(), threading.Event()
    shop.consumer = Consumer("shop", topics=["orders"], database=engine)

    @shop.consumer.on("placed")
    async def placed(event: Envelope, session: Any) -> None:
        await session.execute(text("INSERT INTO sales VALUES (:id)"), {"id": event.id})
        shop.entered.set()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
        await left.wait()

    async def main() -> None:
        async with shop.services(drain_seconds=0.05):
            shop.order()
            await asyncio.to_thread(shop.entered.wait, 60)
        left.set()
        await asyncio.to_thread(eventually, lambda: not service_threads())
        await engine.dispose()
        returned.set()

    threading.Thread(target=asyncio.run, args=(main(),), daemon=True).start()  # a blocked loop must not hang the run
    assert returned.wait(60)
    assert shop.query("SELECT FROM sales UNION ALL SELECT FROM processed_messages") == 0
