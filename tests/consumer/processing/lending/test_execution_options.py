"""Without ``database``, the execution options of the session's connection last until the event ends."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import insert
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer, Execute, separate_transaction
from consumer.testing import Rehearsal
from outbox import Event
from tests.consumer.processing.application import processor, run
from tests.support.bank import Note, delivery

TENANT = {"schema_translate_map": {None: "tenant"}}
PUBLIC = {"schema_translate_map": {None: "public"}}


@pytest.fixture
def consumer():
    return Consumer("bank", topics=["bank"])


def notes(bank):
    """Return the tenant's notes, and those of the default schema."""
    return bank.column("SELECT body FROM tenant.notes ORDER BY id"), bank.notes


def write(target, body):
    target.execute(insert(Note).values(body=body))


def commit_as_tenant(event, session):
    session.connection(execution_options=TENANT)
    write(session, "first")
    session.commit()
    session.add(Note(body="second"))


def following(event, session):
    write(session, "following")


@pytest.mark.parametrize("ending", ["commit", "rollback", "close"])
def test_options_last_until_the_event_ends(bank, consumer, ending):
    def handle(event, session):
        session.connection().execution_options(**TENANT)
        getattr(session, ending)()
        write(session, "first")
        session.commit()
        return Execute(insert(Note), {"body": "second"})

    assert run(bank, consumer, handle, following) == ["applied"] * 2
    assert notes(bank) == (["first", "second"], ["following"])


def test_options_of_an_async_handler(bank, consumer):
    async def handle(event, session):
        if event.payload == 0:
            await session.connection(execution_options=TENANT)
        await session.commit()
        session.add(Note(body=str(event.payload)))

    assert run(bank, consumer, handle, handle) == ["applied"] * 2
    assert notes(bank) == (["0"], ["1"])


def test_options_of_a_failed_attempt_end_with_it(bank, consumer):
    def fail(event, session):
        commit_as_tenant(event, session)
        raise ValueError

    assert run(bank, consumer, fail, following) == ["retry", "applied"]
    assert notes(bank) == ([], ["following"])


def test_options_of_a_batch(bank, consumer):
    consumer.on_batch("batch")(commit_as_tenant)
    consumer.on("following")(following)
    deliveries = [delivery("batch"), delivery("batch"), delivery("following")]
    assert processor(bank, consumer).process(deliveries) == ["applied"] * 3
    assert notes(bank) == (["first", "second"], ["following"])


def test_options_of_the_wrapper(bank, consumer):
    @consumer.around
    def select_tenant(event, session):
        if event.payload == 0:
            session.connection(execution_options=TENANT)
        yield
        write(session, "wrapper")

    def handle(event, session):
        session.commit()
        write(session, "handler")

    assert run(bank, consumer, handle, following) == ["applied"] * 2
    assert notes(bank) == (["handler", "wrapper"], ["following", "wrapper"])


@pytest.mark.parametrize("is_in_thread", [False, True])
def test_options_can_change_after_a_commit(bank, consumer, is_in_thread):
    def proceed(session):
        write(session, "kept")
        session.commit()
        session.connection(execution_options={"schema_translate_map": None})
        write(session, "changed")
        session.commit()
        write(session, "still changed")

    def handle(event, session):
        session.connection(execution_options=TENANT)
        session.commit()
        if is_in_thread:  # which lacks the handler's context
            with ThreadPoolExecutor(1) as pool:
                pool.submit(proceed, session).result()
        else:
            proceed(session)

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["kept"], ["changed", "still changed"])


def test_options_reach_the_sessions_bind_but_no_separate_transaction(bank, consumer):
    def handle(event, session):
        session.connection(execution_options=TENANT)
        with session.get_bind().begin() as connection:
            write(connection, "bind")
        with Session(session.bind) as other:
            other.connection(execution_options=PUBLIC)
        session.commit()
        with separate_transaction(), Session(session.bind) as separate, separate.begin():
            write(separate, "separate")
            write(session, "own")

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["bind", "own"], ["separate"])


def test_read_only_option_ends_with_its_transaction(bank, consumer):
    def handle(event, session):
        session.connection(execution_options={"postgresql_readonly": True, **TENANT})
        session.commit()
        write(session, "written")

    assert run(bank, consumer, handle) == ["applied"]
    assert notes(bank) == (["written"], [])


def test_options_in_a_rehearsal(bank, consumer):
    consumer.on("tenant")(commit_as_tenant)
    consumer.on("following")(following)
    engine = bank.engine().execution_options(**PUBLIC)
    events = [Event(topic="bank", type=kind, key="k", payload=0) for kind in ("tenant", "following")]
    Rehearsal(consumer, lambda: Session(engine)).deliver(*events, shuffled=False)
    assert notes(bank) == (["first", "second"], ["following"])


def test_commit_ends_the_options_with_database(bank):
    consumer = Consumer("bank", topics=["bank"], database=sessionmaker(bank.engine()))
    assert run(bank, consumer, commit_as_tenant) == ["applied"]
    assert notes(bank) == (["first"], ["second"])
