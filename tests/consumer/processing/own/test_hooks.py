"""SQLAlchemy's commit and rollback hooks run once, around the real end of the transaction."""

import asyncio

import pytest
from sqlalchemy.event import listen, remove
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer, Execute, Reject
from consumer.testing import Rehearsal
from outbox import Event
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, Note, Wallet
from tests.support.failing_handlers import errors


def observed(bank):
    """Return a sessionmaker, and a log of its hooks with the number of committed notes at each."""
    factory, log = sessionmaker(bank.engine()), []
    for name in ("before_commit", "after_commit", "after_rollback"):
        listen(factory, name, lambda _, name=name: log.append((name, len(bank.notes))))
    return factory, log


def adds(event, session):
    session.add(Note(body="note"))


def commits(event, session):
    adds(event, session)
    session.commit()


def returns_execute(event, session):
    return Execute(ADD_NOTE, {"body": "note"})


async def adds_async(event, session):
    adds(event, session)


def adds_in_savepoint(event, session):
    with session.begin_nested():
        adds(event, session)


async def adds_in_savepoint_async(event, session):
    async with session.begin_nested():
        adds(event, session)


def leaves_savepoint_open(event, session):
    session.begin_nested()
    adds(event, session)


def commits_transaction_object(event, session):
    adds(event, session)
    session.get_transaction().commit()


def fail(_):
    raise ValueError("hook failed")


@pytest.mark.parametrize("handler", [adds, commits, returns_execute, adds_async])
def test_commit_hooks_run_once_around_the_real_commit(bank, handler):
    factory, log = observed(bank)
    bank.run(handler, handler, session_factory=factory)
    assert log == [("before_commit", 0), ("after_commit", 1), ("before_commit", 1), ("after_commit", 2)]


@pytest.mark.parametrize(
    "handler", [adds_in_savepoint, adds_in_savepoint_async, leaves_savepoint_open, commits_transaction_object]
)
def test_after_commit_hook_ignores_commits_inside_the_transaction(bank, handler):
    factory, log = observed(bank)
    assert bank.run(handler, handler, session_factory=factory) == ["applied"] * 2
    assert [notes for name, notes in log if name == "after_commit"] == [1, 2]


def test_after_commit_hooks_of_the_instance_wait_for_the_real_commit(bank):
    log = []

    def removed(_):
        log.append("removed")

    class ListeningSession(Session):
        def __init__(self, **options):
            super().__init__(**options)
            listen(self, "after_commit", lambda _: log.append(("constructor", len(bank.notes))))

    def handle(event, session):
        listen(session, "after_commit", removed)
        with session.begin_nested():
            adds(event, session)
            listen(session, "after_commit", lambda _: log.append(("once", len(bank.notes))), once=True)
        remove(session, "after_commit", removed)
        assert event.payload == 1

    assert bank.run(handle, handle, session_factory=ListeningSession) == ["retry", "applied"]
    assert log == [("constructor", 1), ("once", 1)]


@pytest.mark.parametrize("handler", [adds, commits, adds_async])
def test_before_commit_hook_sees_pending_objects(bank, handler):
    factory = sessionmaker()
    listen(factory, "before_commit", lambda session: session.add_all([Note(body="audit") for _ in session.new]))
    bank.run(handler, session_factory=factory)
    assert sorted(bank.notes) == ["audit", "note"]


def test_tasks_started_by_an_async_handlers_hook_are_awaited(bank):
    sent = []

    async def notify():
        await asyncio.sleep(0.01)
        sent.append(len(bank.notes))

    listen(factory := sessionmaker(), "after_commit", lambda _: asyncio.create_task(notify()))
    bank.run(adds_async, adds_async, session_factory=factory)
    assert sent == [1, 2]


@pytest.mark.usefixtures("late_statement_timeout")
def test_after_commit_hook_times_out(bank, caplog, clock):
    def hang(session):
        clock.start()
        session.connection().exec_driver_sql("SELECT pg_sleep(30)")

    listen(factory := sessionmaker(), "after_commit", hang)
    assert bank.run(adds, session_factory=factory, timeout_seconds=0.1) == ["applied"]
    assert [record.exc_info[0].__name__ for record in caplog.records] == ["HandlerTimeout"]


FAILURES = {
    "exception": fail,
    "rollback": lambda session: session.rollback(),
    "rollback_and_query": lambda session: (session.rollback(), session.get(Wallet, 1)),
    "flush": lambda session: session.add(Wallet(id=1, balance=0)),
    "commit": lambda session: session.execute(ADD_ORPHAN),
    "before_commit": lambda session: (listen(session, "before_commit", fail), adds(None, session)),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_failure_runs_the_rollback_hook_and_no_after_commit_hook(bank, failure):
    def handle(event, session):
        commits(event, session)
        FAILURES[failure](session)

    factory, log = observed(bank)
    assert bank.run(handle, session_factory=factory) == ["retry"]
    rollbacks = 2 if failure == "rollback_and_query" else 1  # the query begins a second Session transaction
    assert [entry for entry in log if entry[0] != "before_commit"] == [("after_rollback", 0)] * rollbacks


@pytest.mark.parametrize("hook", [fail, lambda session: session.execute(ADD_NOTE, {"body": "late"})])
def test_failing_after_commit_hook_is_logged_and_the_event_stays_applied(bank, caplog, hook):
    listen(factory := sessionmaker(), "after_commit", hook)
    assert bank.run(adds, adds, session_factory=factory) == ["applied"] * 2
    assert bank.notes == ["note"] * 2
    assert errors(caplog) == ["hook_failed"] * 2


def test_failing_rollback_hook_does_not_hide_the_handlers_error(bank, caplog):
    listen(factory := sessionmaker(), "after_rollback", fail)
    outcomes = bank.run(lambda *given: (adds(*given), 1 / 0), adds, session_factory=factory)
    assert (outcomes, bank.failures) == (["retry", "applied"], [("ZeroDivisionError", 1)])
    assert errors(caplog) == ["hook_failed", "handler_failed"]


def test_after_commit_hook_can_read_expired_objects(bank):
    bodies = []

    def handle(event, session):
        session.add(note := Note(body=str(event.payload)))
        listen(session, "after_commit", lambda _: bodies.append(note.body))
        session.commit()

    bank.run(handle, handle)
    assert bodies == bank.notes == ["0", "1"]


@pytest.mark.parametrize("consumer_has_factory", [True, False])
def test_rehearsal_runs_hooks_once(bank, consumer_has_factory):
    factory, log = observed(bank)
    consumer = Consumer("bank", topics=["bank"], session_factory=factory if consumer_has_factory else None)

    @consumer.on("noted")
    def handle(event, session):
        commits(event, session)
        if event.payload["fails"]:
            raise Reject("no")

    events = [Event(topic="bank", type="noted", payload={"fails": fails}) for fails in (False, True)]
    Rehearsal(consumer, factory).deliver(*events, shuffled=False, strict=False)
    expected = [("before_commit", 0), ("after_commit", 1), ("before_commit", 1), ("after_rollback", 1)]
    assert log == (expected if consumer_has_factory else [])


def test_rehearsal_runs_no_after_commit_hook_at_a_savepoint(bank):
    factory, log = observed(bank)
    consumer = Consumer("bank", topics=["bank"], session_factory=factory)
    consumer.on("noted")(adds_in_savepoint)
    Rehearsal(consumer, factory).deliver(Event(topic="bank", type="noted", payload={}))
    assert [notes for name, notes in log if name == "after_commit"] == [1]


def test_rehearsal_raises_a_hooks_error(bank):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("noted")(lambda event, session: listen(session, "after_commit", fail))
    with pytest.raises(ValueError, match="hook failed"):
        Rehearsal(consumer, sessionmaker(bank.engine())).deliver(Event(topic="bank", type="noted", payload={}))
