"""A handler that returns an event instead of recording it fails its attempt."""

import copy
import dataclasses
import pickle
from functools import partial

import pytest
import sqlalchemy as sa

from consumer import Consumer, Reject
from consumer.testing import Rehearsal, eager
from outbox import Event, Job, jobs, record, record_async
from outbox.errors import HandlerMisuse
from outbox.transport import ListTransport
from tests.consumer.processing.application import Application, processor, run
from tests.support.bank import delivery

follow_up = partial(Event, topic="wallets", type="points.reserved", payload={})
follow_up_job = partial(Job, queue="mail", type="points.reserved", payload={})


@pytest.fixture(params=["own", "joined"])
def database(request, bank):
    return Application(bank, "psycopg").database if request.param == "joined" else None


def returns(event, session):
    return follow_up()


async def returns_async(event, session):
    return follow_up()


def records_and_returns(event, session):
    record(session, recorded := follow_up())
    return recorded


def records_one_of_two(event, session):
    return [records_and_returns(event, session), None, follow_up_job()]


async def records_and_returns_async(event, session):
    await record_async(session, recorded := follow_up())
    return (recorded,)


@pytest.mark.parametrize("source", ["topics", "queues"])
def test_attempt_fails_and_is_rolled_back(bank, database, source):
    consumer = Consumer("bank", database=database, **{source: ["bank"]})
    assert run(bank, consumer, returns, records_one_of_two) == ["retry"] * 2
    assert bank.column("SELECT type FROM outbox") == []


def test_other_return_values_are_accepted(bank, database):
    def records_in_the_commit(event, session):
        returned = follow_up()
        session.connection()
        sa.event.listen(session, "before_commit", lambda _: record(session, returned))
        return returned

    consumer = Consumer("bank", topics=["bank"], database=database)
    handlers = records_and_returns, lambda event, session: event, lambda event, session: [1, "text"]
    assert run(bank, consumer, records_in_the_commit, *handlers) == ["applied"] * 4


@pytest.mark.long
@pytest.mark.parametrize("is_joined", [False, True])
def test_async_handler_fails_unless_it_records(bank, is_joined):
    database = Application(bank, "asyncpg").database if is_joined else None
    consumer = Consumer("bank", topics=["bank"], database=database)
    assert run(bank, consumer, records_and_returns_async, returns_async) == ["applied", "retry"]


def test_batch_handler_fails(bank, database):
    consumer = Consumer("bank", topics=["bank"], database=database)
    consumer.on_batch("paid")(lambda events, session: [follow_up() for _ in events])
    assert processor(bank, consumer).process([delivery("paid"), delivery("paid")]) == ["retry"] * 2


def test_job_without_a_transaction_fails(bank):
    async def handle_async(job):
        return follow_up_job()

    consumer = Consumer("bank", queues=["bank"])
    assert run(bank, consumer, lambda job: follow_up_job(), handle_async) == ["retry"] * 2


def rehearse(handler, **options):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid")(handler)
    if on_dead := options.pop("on_dead", None):
        consumer.on_dead(on_dead)
    events = [Event(topic="bank", type="paid", payload={}) for _ in range(2)]
    return Rehearsal(consumer).deliver(*events, **options)


@pytest.mark.parametrize("handler", [returns, returns_async])
def test_rehearsal_raises(handler):
    with pytest.raises(HandlerMisuse, match="points.reserved"):
        rehearse(handler)


def test_rehearsal_is_quiet_if_the_handler_records(bank):
    consumer = Application(bank, "psycopg").consumer()
    consumer.on("paid")(records_and_returns)
    result = Rehearsal(consumer).deliver(Event(topic="bank", type="paid", payload={}))
    assert len(result.recorded) == 1


def test_directly_enqueued_job_is_quiet(monkeypatch):
    def handle(event, session):
        jobs.enqueue(object.__new__(ListTransport), job := follow_up_job())
        return job

    monkeypatch.setattr(ListTransport, "enqueue", lambda self, jobs: [True])
    assert rehearse(handle).outcomes == {"applied": 2}


def test_dead_letter_callback_fails():
    def reject(event, session):
        raise Reject("invalid")

    result = rehearse(reject, on_dead=lambda event, failure: follow_up(), strict=False)
    assert HandlerMisuse in {type(failure.error) for failure in result.failures}


@pytest.mark.parametrize("is_async", [False, True])
def test_eager_task_raises(is_async):
    async def function():
        return follow_up_job()

    task = Consumer("mail", queues=["mail"]).task(type="send")(function if is_async else lambda: follow_up_job())
    with eager(), pytest.raises(HandlerMisuse, match="points.reserved"):
        task.enqueue(None)


def test_recording_does_not_change_an_event(bank):
    event = follow_up()
    before = copy.copy(event), dataclasses.asdict(event), pickle.dumps(event)
    with bank.engine().begin() as connection:
        record(connection, event)
    assert (event, dataclasses.asdict(event), pickle.dumps(event)) == before
