"""Code that manages its own transaction stays inside the event's."""

from contextlib import closing, suppress

import pytest
from sqlalchemy import text

from tests.support.bank import ADD_NOTE, CREDIT, Note, Wallet


def commits(session):
    session.add(Note(body="service"))
    session.commit()


def begins(session):
    with session.begin():
        session.add(Note(body="service"))


def commits_reads_and_closes(session):
    with session:
        session.add(note := Note(body="service"))
        session.commit()
        session.refresh(note)
        assert session.get(Wallet, 1).entries == []
        session.execute(text(" select 1"))


def commits_the_connection(session):
    session.execute(ADD_NOTE, {"body": "service"})
    session.connection().connection.commit()


@pytest.mark.parametrize("service", [commits, begins, commits_reads_and_closes, commits_the_connection])
def test_commit_takes_effect_only_if_the_handler_returns(bank, service):
    def handle(event, session):
        service(session)
        service(session)
        assert bank.notes == []
        if event.payload == 0:
            raise ValueError

    assert bank.run(handle, handle) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["service"] * 2, [("ValueError", 1)])


def test_async_commit_takes_effect_only_if_the_handler_returns(bank):
    async def handle(event, session):
        async with session, session.begin():
            session.add(Note(body="begin"))
        session.add(Note(body="commit"))
        await session.commit()
        if event.payload == 0:
            raise ValueError

    assert bank.run(handle, handle) == ["retry", "applied"]
    assert bank.notes == ["begin", "commit"]


def test_commit_expires_loaded_objects(bank):
    def handle(event, session):
        wallet = session.get(Wallet, 1)
        session.execute(CREDIT, {"wallet": 1, "amount": 5})
        session.commit()
        assert wallet.balance == 5

    assert bank.run(handle) == ["applied"]


@pytest.mark.parametrize("method", ["rollback", "reset", "invalidate"])
def test_discarded_work_does_not_fail_the_event(bank, method):
    def handle(event, session):
        session.execute(ADD_NOTE, {"body": "discarded"})
        getattr(session, method)()
        commits(session)

    assert bank.run(handle, lambda event, session: commits(session)) == ["applied"] * 2
    assert bank.notes == ["service"] * 2


WRITES = {
    "pending": lambda session: session.add(Note(body="half")),
    "flushed": lambda session: (session.add(Note(body="half")), session.flush()),
    "sql": lambda session: session.execute(ADD_NOTE, {"body": "half"}),
    "connection": lambda session: session.connection().execute(ADD_NOTE, {"body": "half"}),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("block", [closing, lambda session: session.begin()], ids=["close", "begin"])
def test_work_abandoned_after_an_earlier_commit_is_never_committed(bank, block, write):
    def handle(event, session):
        commits(session)
        with suppress(ValueError), block(session):
            WRITES[write](session)
            raise ValueError

    assert bank.run(handle) == ["retry"]
    assert bank.notes == []


def test_closing_after_reads_releases_objects_and_applies_the_event(bank):
    def handle(event, session):
        with session:
            wallet = session.get(Wallet, 1)
        assert wallet not in session
        commits(session)

    assert (bank.run(handle), bank.notes) == (["applied"], ["service"])
