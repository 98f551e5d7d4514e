"""A handler that returns an event instead of recording it succeeds, with a warning."""

import copy
import dataclasses
import pickle
from functools import partial

import pytest

from consumer import Consumer, Reject
from consumer.testing import Rehearsal, eager
from outbox import Event, Job, jobs, record, record_async
from outbox.transport import ListTransport
from tests.consumer.processing.application import Application, processor, run
from tests.support.bank import delivery
from tests.support.restore import records

pytestmark = pytest.mark.filterwarnings("error:the handler of:RuntimeWarning")

follow_up = partial(Event, topic="wallets", type="points.reserved", payload={})
follow_up_job = partial(Job, queue="mail", type="points.reserved", payload={})


@pytest.fixture
def warnings(caplog):
    return lambda: [each.getMessage() for each in records(caplog, "job_not_committed")]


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
def test_each_handler_warns_once(bank, database, warnings, source):
    consumer = Consumer("bank", database=database, **{source: ["bank"]})
    register = consumer.on if source == "topics" else consumer.job
    register("first")(returns)
    register("second")(records_one_of_two)
    events = [delivery(kind) for kind in ("first", "second") * 2]
    assert processor(bank, consumer).process(events) == ["applied"] * 4
    first, second = warnings()
    assert "first" in first
    assert "second" in second
    assert "points.reserved" in second


def test_other_return_values_are_quiet(bank, database, warnings):
    consumer = Consumer("bank", topics=["bank"], database=database)
    handlers = records_and_returns, lambda event, session: event, lambda event, session: [1, "text"]
    assert run(bank, consumer, *handlers) == ["applied"] * 3
    assert warnings() == []


@pytest.mark.parametrize("is_joined", [False, True])
def test_async_handler_warns_unless_it_records(bank, warnings, is_joined):
    database = Application(bank, "asyncpg").database if is_joined else None
    consumer = Consumer("bank", topics=["bank"], database=database)
    assert run(bank, consumer, records_and_returns_async, returns_async) == ["applied"] * 2
    [warning] = warnings()
    assert "type1" in warning


def test_batch_handler_warns(bank, database, warnings):
    consumer = Consumer("bank", topics=["bank"], database=database)
    consumer.on_batch("paid")(lambda events, session: [follow_up() for _ in events])
    assert processor(bank, consumer).process([delivery("paid"), delivery("paid")]) == ["applied"] * 2
    assert len(warnings()) == 1


def test_job_without_a_transaction_warns(bank, warnings):
    async def handle_async(job):
        return follow_up_job()

    consumer = Consumer("bank", queues=["bank"])
    assert run(bank, consumer, lambda job: follow_up_job(), handle_async) == ["applied"] * 2
    assert len(warnings()) == 2


def rehearse(handler, **options):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("paid")(handler)
    if on_dead := options.pop("on_dead", None):
        consumer.on_dead(on_dead)
    events = [Event(topic="bank", type="paid", payload={}) for _ in range(2)]
    return Rehearsal(consumer).deliver(*events, **options)


@pytest.mark.parametrize("handler", [returns, returns_async])
def test_rehearsal_warns_at_its_caller(handler):
    with pytest.warns(RuntimeWarning, match="points.reserved") as issued:
        result = rehearse(handler)
    assert result.outcomes == {"applied": 2}
    assert [each.filename for each in issued] == [__file__]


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


def test_dead_letter_callback_warns(warnings):
    def reject(event, session):
        raise Reject("invalid")

    with pytest.warns(RuntimeWarning, match="points.reserved"):
        rehearse(reject, on_dead=lambda event, failure: follow_up(), strict=False)
    assert len(warnings()) == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_eager_task_warns(is_async):
    async def function():
        return follow_up_job()

    task = Consumer("mail", queues=["mail"]).task(type="send")(function if is_async else lambda: follow_up_job())
    with eager(), pytest.warns(RuntimeWarning, match="points.reserved"):
        task.enqueue(None)


def test_recording_does_not_change_an_event(bank):
    event = follow_up()
    before = copy.copy(event), dataclasses.asdict(event), pickle.dumps(event)
    with bank.engine().begin() as connection:
        record(connection, event)
    assert (event, dataclasses.asdict(event), pickle.dumps(event)) == before
