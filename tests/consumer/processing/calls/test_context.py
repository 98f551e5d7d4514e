"""A worker restores an event's context for its call, and for no other."""

import asyncio
import gc
import logging
from contextlib import closing
from datetime import timedelta

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from consumer import Consumer, Reject, Retry
from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import choose, requeue
from consumer.processing.aio.event_loop import HandlerLoop, running_handlers
from consumer.settings import ConsumerSettings
from consumer.testing import Rehearsal, eager
from consumer.testing.events import stream_fields
from consumer.worker import Worker
from outbox import Event, Job, context, record
from outbox.logs import JsonFormatter
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.testing import capture
from outbox.transport import Delivery
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application, processor
from tests.support.waiting import eventually

TENANTS = ["acme", None, "zenith"]


def event(type="placed", **fields):
    return Event(topic="bank", type=type, payload={}, **fields)


def deliveries(tenants=TENANTS):
    found = []
    for tenant in tenants:
        with context.bind(tenant=tenant):
            found.append(Delivery("bank", "1-0", stream_fields(event(headers={"byhand": "yes"}))))
    return found


def consumer_on(bank, driver):
    if driver.startswith("own"):
        return Consumer("bank", topics=["bank"])
    return Application(bank, driver).consumer()


@pytest.mark.parametrize("driver", ["own", "own async", *SYNC_DRIVERS, *ASYNC_DRIVERS])
def test_context_covers_the_wrapper_the_handler_its_hooks_and_its_events(bank, driver):
    consumer = consumer_on(bank, driver)
    seen = []

    def note(*_):
        seen.append((context.get("tenant"), context.get("byhand"), context.get("worker")))

    def handle(session):
        note()
        sqlalchemy.event.listen(session, "after_commit", note, once=True)
        record(session, event("billed"))
        session.commit()
        context.bind(tenant="never ended").__enter__()

    async def handle_async(_, session):
        await session.run_sync(handle)

    @consumer.around
    def wrap(*_):
        note()
        yield

    consumer.on("placed")(handle_async if "async" in driver else lambda _, session: handle(session))
    delivered = deliveries()
    with context.bind(worker="started here"):
        assert processor(bank, consumer).process(delivered) == ["applied"] * 3
        assert (context.get("tenant"), context.get("worker")) == (None, "started here")
    assert seen == [(tenant, None, None) for tenant in TENANTS for _ in range(3)]
    assert bank.column("SELECT headers->>'tenant' FROM outbox ORDER BY position") == TENANTS


@pytest.fixture
def manual_collection():
    """Remove the callbacks of earlier tests, and keep new objects in the youngest generation."""
    callbacks = gc.callbacks[:]
    gc.callbacks.clear()
    gc.disable()
    yield
    gc.enable()
    gc.callbacks[:] = callbacks


@pytest.mark.usefixtures("manual_collection")
def test_generator_that_is_collected_during_another_call_does_not_see_its_tenant(bank):
    consumer = consumer_on(bank, "own")
    seen = []

    def export():
        try:
            yield
        finally:
            seen.append(context.get("tenant"))

    @consumer.on("placed")
    def handle(_):
        gc.collect(0)
        seen.append(context.get("tenant"))
        if context.get("tenant") == "acme":
            cycle = [export()]
            next(cycle[0])
            cycle.append(cycle)

    assert processor(bank, consumer).process(deliveries(["acme", "zenith"])) == ["applied"] * 2
    assert seen == ["acme", None, "zenith"]


@pytest.mark.usefixtures("manual_collection")
@pytest.mark.parametrize("loop", ["own", "application"])
def test_async_generator_that_is_collected_during_another_call_has_neither_its_tenant_nor_its_transaction(bank, loop):
    application = Application(bank, "asyncpg", poolclass=sqlalchemy.NullPool)
    consumer = application.consumer()
    closed = asyncio.Event()

    async def export():
        try:
            yield
        finally:
            async with application.async_engine.begin() as connection:
                await connection.run_sync(record, event("exported"))
            closed.set()

    @consumer.on("placed")
    async def handle(_):
        if context.get("tenant") == "acme":
            cycle = [export()]
            await anext(cycle[0])
            cycle.append(cycle)
        else:
            gc.collect(0)
            await asyncio.wait_for(closed.wait(), 30)
            raise Reject("rolls back")

    def process():
        return processor(bank, consumer).process(deliveries(["acme", "zenith"]))

    async def process_on_this_loop():
        running = asyncio.get_running_loop()
        with running_handlers(running), HandlerLoop(running).selected():
            return await asyncio.to_thread(process)

    outcomes = process() if loop == "own" else asyncio.run(process_on_this_loop())
    assert outcomes == ["applied", "dead"]
    assert bank.column("SELECT headers->>'tenant' FROM outbox") == [None]


@pytest.mark.long
@pytest.mark.parametrize("driver", ["own", "psycopg"])
def test_context_survives_a_retry_a_dead_letter_and_a_requeue(bank, driver, caplog):
    consumer = consumer_on(bank, driver)
    seen = []

    @consumer.on("placed", retry=Retry(attempts=2))
    def fail(_):
        seen.append(context.get("tenant"))
        raise ValueError

    consumer.on_dead(lambda *_: seen.append(f"dead {context.get('tenant')}"))
    worker = processor(bank, consumer)
    worker.process(deliveries(["100%s"]))
    bank.retry(worker)
    assert bank.retry(worker) == ["dead"]
    operations = Operations("bank")
    list(requeue(bank.connection, operations, choose(bank.connection, operations, Selection())))
    bank.retry(worker)
    assert seen == ["100%s", "100%s", "dead 100%s", "100%s"]
    failures = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert {each.action for each in failures} == {"handler_failed", "dead_letter"}
    for failure in failures:
        assert "(tenant='100%s')" in failure.getMessage()
        assert '"event_context": {"tenant": "100%s"}' in JsonFormatter().format(failure)


def test_batch_has_its_scope_and_its_dead_letter_callback_has_the_whole_context():
    consumer = Consumer("bank", topics=["bank"])
    seen = []

    @consumer.on_batch("placed")
    def reject(events):
        seen.append((context.get("tenant"), context.get("correlationid")))
        raise Reject("no")

    consumer.on_dead(lambda *_: seen.append((context.get("tenant"), context.get("correlationid"))))
    with context.bind(tenant="acme", correlationid="request"):
        Rehearsal(consumer).deliver(event(), times=1, strict=False)
    assert seen == [("acme", None), ("acme", "request")]


@pytest.mark.long
@pytest.mark.parametrize("driver", ["own", "psycopg"])
def test_batch_holds_one_scope_when_it_is_split_and_retried(bank, driver):
    consumer = consumer_on(bank, driver)
    wrapped = []
    calls = []
    failing = {0, 2}

    @consumer.around
    def wrap(*_):
        wrapped.append(context.get("tenant"))
        yield

    @consumer.on_batch("placed")
    def handle(events, session):
        numbers = [each.payload for each in events]
        calls.append((context.get("tenant"), numbers))
        if failing.intersection(numbers):
            raise ValueError
        record(session, event("billed"))

    delivered = []
    for number, tenant in enumerate(TENANTS * 2):
        with context.bind(tenant=tenant, correlationid=number):
            fields = stream_fields(Event(topic="bank", type="placed", payload=number))
        delivered.append(Delivery("bank", "1-0", fields))
    worker = processor(bank, consumer)
    worker.process(delivered)
    failing.clear()
    assert bank.retry(worker) == ["applied"] * 2
    assert calls[:7] == [
        ("acme", [0, 3]), ("acme", [0]), ("acme", [3]), (None, [1, 4]), ("zenith", [2, 5]), ("zenith", [2]),
        ("zenith", [5]),
    ]  # fmt: skip
    assert sorted(calls[7:]) == [("acme", [0]), ("zenith", [2])]
    assert wrapped == [tenant for tenant, _ in calls]
    assert bank.column("SELECT headers->>'tenant' FROM outbox ORDER BY position")[:3] == ["acme", None, "zenith"]


def test_rehearsal_gives_a_batch_one_scope():
    consumer = Consumer("bank", topics=["bank"])
    calls = []
    consumer.on_batch("placed")(lambda events: calls.append((context.get("tenant"), len(events))))
    with capture() as captured, Session(sqlalchemy.create_engine("sqlite://")) as session:
        for number, tenant in enumerate(TENANTS * 2):
            with context.bind(tenant=tenant, correlationid=number):
                record(session, event())
        session.commit()
    Rehearsal(consumer).deliver(*captured, shuffled=False)
    assert calls == [(tenant, 2) for tenant in TENANTS]


@pytest.mark.long
@pytest.mark.parametrize("concurrency", [1, 4])
def test_concurrent_and_delayed_tasks_have_their_own_context(bank, redis_url, prefix, concurrency):
    mail = Consumer("mail", queues=["mail"])
    seen, ticks = [], []

    @mail.task
    def send(expected: str | None):
        seen.append(context.get("tenant") == expected)

    @mail.task
    async def send_async(expected: str | None):
        await asyncio.sleep(0.001)
        seen.append(context.get("tenant") == expected)

    @mail.periodic(every=timedelta(seconds=1))
    def tick():
        ticks.append(context.get("tenant"))

    for tenant in TENANTS * 3:
        with context.bind(tenant=tenant):
            send.using(run_at=timedelta(seconds=0.1)).enqueue(bank.connection, tenant)
            send_async.enqueue(bank.connection, tenant)
    where = {"database_url": bank.url, "redis_url": redis_url, "key_prefix": prefix}
    with (
        context.bind(tenant="of the process"),
        closing(Relay(RelaySettings(**where))) as relay,
        closing(Worker(mail, ConsumerSettings(**where, block_seconds=0.01, concurrency=concurrency))) as worker,
    ):
        eventually(lambda: (relay.run_once(), worker.run_once()) and len(seen) == 18 and ticks)
    assert all(seen)
    assert set(ticks) == {None}


def test_captured_events_carry_their_context_through_rehearsals():
    engine = sqlalchemy.create_engine("sqlite://")
    orders = Consumer("orders", topics=["bank"])
    orders.on("placed")(lambda _, session: record(session, Job(queue="mail", type="send", payload={})))
    mail = Consumer("mail", queues=["mail"])
    mail.job("send")(lambda _: context.get("tenant", "none"))
    with capture() as captured, Session(engine) as session:
        for tenant in TENANTS:
            with context.bind(tenant=tenant):
                record(session, event())
        session.commit()
    jobs = Rehearsal(orders, lambda: Session(engine)).deliver(*captured).recorded
    assert sorted(Rehearsal(mail).deliver(*jobs).returned.values()) == ["acme", "none", "zenith"]


@pytest.mark.parametrize("is_async", [False, True])
def test_eager_task_has_the_context_of_its_call_and_not_of_the_commit(is_async):
    seen = []

    def send():
        seen.append(context.get("tenant"))

    async def send_async():
        send()

    task = Consumer("mail", queues=["mail"]).task(send_async if is_async else send)
    with eager(), Session(sqlalchemy.create_engine("sqlite://")) as session:
        for tenant in TENANTS:
            with context.bind(tenant=tenant):
                task.enqueue(session)
        with context.bind(tenant="of the commit"):
            session.commit()
    assert seen == TENANTS


def test_eager_task_has_the_context_of_enqueue_async():
    seen = []

    @Consumer("mail", queues=["mail"]).task
    def send():
        seen.append(context.get("tenant"))

    async def request():
        engine = create_async_engine("sqlite+aiosqlite://", poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session:
            with context.bind(tenant="acme"):
                await send.enqueue_async(session)
            await session.commit()

    with eager():
        asyncio.run(request())
    assert seen == ["acme"]
