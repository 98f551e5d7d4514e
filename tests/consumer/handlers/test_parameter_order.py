"""A function whose parameters are in the wrong order is refused or explained, and one that works is left alone."""

import functools
from typing import Annotated

import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, FailureDetails, Reject
from consumer.testing import Rehearsal
from outbox import Event, Job
from outbox.errors import SettingsError

ADVICE = r"takes \(.*\), but is called with \(event, "
EVENT = Event(topic="orders", type="placed", payload={})


@pytest.fixture
def shop():
    return Consumer("shop", topics=["orders"])


def advice(caplog):
    return [each.getMessage() for each in caplog.records if getattr(each, "action", "") == "handler_advice"]


def both(session: Session, event: Envelope[dict]): ...
def only_session(db: Annotated[Session, "db"], order): ...
def only_event(first: "Unimported", second: "Envelope"): ...  # noqa: F821 - as if imported for type checking
def batch(session, events: list[Envelope]): ...
def raw(connection: psycopg.Connection[tuple], event): ...
async def asynchronous(session: AsyncSession, event): ...
def dead_session_first(session: Session, event, failure): ...
def dead_failure_first(why: FailureDetails, event): ...


@pytest.mark.parametrize(
    "register",
    [
        lambda shop: shop.on("placed")(both),
        lambda shop: shop.on("placed")(only_session),
        lambda shop: shop.on("placed")(only_event),
        lambda shop: shop.on("placed")(asynchronous),
        lambda shop: shop.on("placed", raw=True)(raw),
        lambda shop: shop.on_batch("placed")(batch),
        lambda shop: shop.on_dead(dead_session_first),
        lambda shop: shop.on_dead(dead_failure_first),
        lambda _: Consumer("mailer", queues=["mail"]).job("send")(both),
        lambda _: Consumer("mailer", queues=["mail"]).periodic(cron="0 0 * * *")(both),
    ],
)
def test_annotations_prove_the_mistake_at_registration(shop, register):
    with pytest.raises(SettingsError, match=ADVICE):
        register(shop)


def swapped(session, event):
    session.execute(event.payload)


async def swapped_async(session, event):
    await session.execute(event.payload)


@pytest.mark.parametrize("function", [swapped, swapped_async])
def test_failure_names_the_cause(shop, function):
    shop.on("placed")(function)
    with pytest.raises(AttributeError, match=ADVICE):
        Rehearsal(shop).deliver(EVENT)
    result = Rehearsal(shop).deliver(EVENT, strict=False)
    assert "takes (session, event)" in [*result.dead, *result.waiting][0].error


def test_failure_of_a_job_names_the_cause():
    mailer = Consumer("mailer", queues=["mail"])
    mailer.job("send")(lambda session, job: session.execute(job))
    with pytest.raises(AttributeError, match=ADVICE):
        Rehearsal(mailer).deliver(Job(queue="mail", type="send", payload={}))


@pytest.mark.parametrize(
    "callback", [lambda session, event, failure: session.add(event), lambda event, session: session.add(event)]
)
def test_failure_of_the_callback_names_the_cause(shop, caplog, callback):
    @shop.on("placed")
    def reject(event):
        raise Reject("no")

    shop.on_dead(callback)
    Rehearsal(shop).deliver(EVENT, strict=False)
    assert "the on_dead callback takes" in advice(caplog)[0]
    (failed,) = [each for each in caplog.records if getattr(each, "action", "") == "on_dead_failed"]
    assert "the on_dead callback takes" in failed.exc_info[1].__notes__[0]


def test_batch_handler_that_would_silently_do_nothing_is_reported(shop, caplog):
    @shop.on_batch("placed")
    def save(session, events):
        for event in events:  # a Session is iterable
            session.add(event)

    Rehearsal(shop)
    assert "takes (session, events)" in advice(caplog)[0]


def reordering(function):
    @functools.wraps(function)
    def wrapper(event, session):
        return function(session, event)

    return wrapper


def reversing(function):
    return functools.wraps(function)(lambda *arguments: function(*reversed(arguments)))


def unannotated(session, event):
    assert event.type == "placed"


def annotated(session: Session, event):
    assert event.type == "placed"


@pytest.mark.parametrize(
    "function",
    [
        lambda event, session: None,
        lambda session: None,
        lambda session, db: None,
        lambda message, event: None,
        lambda *arguments: None,
        reordering(annotated),
        functools.partial(lambda session, event, db: None, "first"),
    ],
)
def test_working_handler_gets_no_advice(shop, caplog, function):
    shop.on("placed")(function)
    assert Rehearsal(shop).deliver(EVENT).outcome(EVENT) == "applied"
    assert not advice(caplog)


@pytest.mark.parametrize("function", [lambda session, event: session.type, reversing(unannotated)])
def test_names_alone_refuse_nothing(shop, function):
    shop.on("placed")(function)
    assert Rehearsal(shop).deliver(EVENT).outcome(EVENT) == "applied"


def test_annotations_behind_a_decorator_refuse_nothing(shop):
    shop.on("placed")(reversing(annotated))
    assert Rehearsal(shop).deliver(EVENT).outcome(EVENT) == "applied"
