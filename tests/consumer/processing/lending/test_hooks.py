"""SQLAlchemy's commit and rollback hooks wait for the real end of the transaction."""

import asyncio

import pytest
from sqlalchemy.event import listen, remove
from sqlalchemy.orm import Session, sessionmaker

from consumer import Consumer, Execute, Reject
from consumer.testing import Rehearsal
from outbox import Event
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, Note, Wallet
from tests.support.failing_handlers import errors


@pytest.fixture
def on(bank):
    """Return a function that listens to every Session until the test ends."""

    def add(name, listener):
        listen(Session, name, listener)
        bank.callback(remove, Session, name, listener)

    return add


@pytest.fixture
def log(bank, on):
    """The hooks that have run, with the number of committed notes at each."""
    entries = []
    for name in ("before_commit", "after_commit", "after_rollback"):
        on(name, lambda _, name=name: entries.append((name, len(bank.notes))))
    return entries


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
def test_commit_hooks_run_once_around_the_real_commit(bank, log, handler):
    bank.run(handler, handler)
    assert log == [("before_commit", 0), ("after_commit", 1), ("before_commit", 1), ("after_commit", 2)]


@pytest.mark.parametrize(
    ("handler", "calls"),
    [(adds_in_savepoint, 2), (adds_in_savepoint_async, 2), (leaves_savepoint_open, 2), (commits_transaction_object, 1)],
)
def test_after_commit_hook_of_a_savepoint_waits_for_the_real_commit(bank, log, handler, calls):
    """SQLAlchemy also fires the event when it releases a savepoint."""
    assert bank.run(handler, handler) == ["applied"] * 2
    assert [notes for name, notes in log if name == "after_commit"] == [1] * calls + [2] * calls


def test_after_commit_hooks_of_the_instance_wait_for_the_real_commit(bank):
    log = []

    def until_removed(_):
        log.append("savepoint")

    class ListeningSession(Session):
        def __init__(self, **options):
            super().__init__(**options)
            listen(self, "after_commit", lambda _: log.append(("constructor", len(bank.notes))))

    def handle(event, session: ListeningSession):
        listen(session, "after_commit", until_removed)
        with session.begin_nested():
            adds(event, session)
            listen(session, "after_commit", lambda _: log.append(("once", len(bank.notes))), once=True)
        remove(session, "after_commit", until_removed)
        assert event.payload == 1

    assert bank.run(handle, handle) == ["retry", "applied"]
    assert log == [("constructor", 1), "savepoint", ("once", 1), ("constructor", 1)]


@pytest.mark.parametrize("handler", [adds, commits, adds_async])
def test_before_commit_hook_sees_pending_objects(bank, on, handler):
    on("before_commit", lambda session: session.add_all([Note(body="audit") for _ in session.new]))
    bank.run(handler)
    assert sorted(bank.notes) == ["audit", "note"]


def test_tasks_started_by_an_async_handlers_hook_are_awaited(bank, on):
    sent = []

    async def notify():
        await asyncio.sleep(0.01)
        sent.append(len(bank.notes))

    on("after_commit", lambda _: asyncio.create_task(notify()))
    bank.run(adds_async, adds_async)
    assert sent == [1, 2]


@pytest.mark.usefixtures("late_statement_timeout")
@pytest.mark.long
def test_after_commit_hook_times_out(bank, on, caplog, clock):
    def hang(session):
        clock.start()
        session.connection().exec_driver_sql("SELECT pg_sleep(30)")

    on("after_commit", hang)
    assert bank.run(adds, timeout_seconds=0.1) == ["applied"]
    assert [record.exc_info[0].__name__ for record in caplog.records] == ["HandlerTimeout"]


FAILURES = {
    "exception": (fail, 1),
    "flush": (lambda session: session.add(Wallet(id=1, balance=0)), 2),
    "commit": (lambda session: session.execute(ADD_ORPHAN), 2),
    "before_commit": (lambda session: (listen(session, "before_commit", fail), adds(None, session)), 2),
}


@pytest.mark.parametrize(("failure", "rollbacks"), FAILURES.values(), ids=FAILURES)
def test_failure_runs_the_rollback_hook_and_no_after_commit_hook(bank, log, failure, rollbacks):
    def handle(event, session):
        commits(event, session)
        failure(session)

    assert bank.run(handle) == ["retry"]
    assert [entry for entry in log if entry[0] != "before_commit"] == [("after_rollback", 0)] * rollbacks


def test_failing_after_commit_hook_is_logged_and_the_event_stays_applied(bank, on, caplog):
    on("after_commit", fail)
    assert bank.run(adds, adds) == ["applied"] * 2
    assert bank.notes == ["note"] * 2
    assert errors(caplog) == ["hook_failed"] * 2


def test_failing_rollback_hook_does_not_hide_the_handlers_error(bank, on, caplog):
    on("after_rollback", fail)
    outcomes = bank.run(lambda *given: (adds(*given), 1 / 0), adds)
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


def test_rehearsal_runs_hooks_once(bank, log):
    consumer = Consumer("bank", topics=["bank"])

    @consumer.on("noted")
    def handle(event, session):
        commits(event, session)
        if event.payload["fails"]:
            raise Reject("no")

    events = [Event(topic="bank", type="noted", payload={"fails": fails}) for fails in (False, True)]
    Rehearsal(consumer, sessionmaker(bank.engine())).deliver(*events, shuffled=False, strict=False)
    assert log == [("before_commit", 0), ("after_commit", 1), ("before_commit", 1), ("after_rollback", 1)]


def test_rehearsal_raises_a_hooks_error(bank):
    consumer = Consumer("bank", topics=["bank"])
    consumer.on("noted")(lambda event, session: (adds(event, session), listen(session, "after_commit", fail)))
    with pytest.raises(ValueError, match="hook failed"):
        Rehearsal(consumer, sessionmaker(bank.engine())).deliver(Event(topic="bank", type="noted", payload={}))
