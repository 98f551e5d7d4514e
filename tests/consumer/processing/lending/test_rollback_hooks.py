"""A Session's rollback listeners learn that the event's failure has undone its transactions."""

import gc
import weakref

import pytest
from sqlalchemy.event import listen

from consumer.processing.lending.transactions import WorkerTransactions
from tests.support.bank import ADD_ORPHAN, Note


@pytest.mark.parametrize("failure", [None, "handler", "commit"])
def test_each_commit_gets_one_outcome_with_its_state(app, bank, monkeypatch, failure):
    calls = []
    commit = WorkerTransactions.commit

    def failing_commit(self, *arguments, **options):
        monkeypatch.setattr(WorkerTransactions, "commit", commit)
        self.raw.execute(ADD_ORPHAN.text + " RETURNING id")
        commit(self, *arguments, **options)

    def handle(event):
        with app.Session() as session:
            listen(session, "after_flush", lambda *_: session.info.update(added=list(session.new)))
            listen(session, "after_commit", lambda _: calls.append(("commit", session.info.pop("added")[0].body)))
            listen(session, "after_rollback", lambda _: calls.append(("rollback", session.info.pop("added")[0].body)))
            listen(session, "after_soft_rollback", lambda *_: app.add_note("undone"))
            for body in "ab":
                session.add(Note(body=body))
                session.commit()
        if failure == "commit":
            monkeypatch.setattr(WorkerTransactions, "commit", failing_commit)
        assert failure != "handler"

    assert app.run(handle) == ["retry" if failure else "applied"]
    assert calls == [("rollback" if failure else "commit", body) for body in "ab"]
    assert bank.notes == (["undone", "undone"] if failure else ["a", "b"])


def test_sessions_own_rollback_is_not_reported_again(app):
    calls = []

    def handle(event):
        with app.Session.begin() as session:
            listen(session, "after_rollback", calls.append)
            session.connection()
            raise ConnectionError

    assert app.run(handle) == ["retry"]
    assert len(calls) == 1


def test_session_is_freed_without_the_garbage_collector(sync_app):
    sessions = []

    def handler(event):
        with sync_app.Session() as session:
            sessions.append(weakref.ref(session))
            session.connection()
            session.commit()

    gc.disable()
    try:
        assert sync_app.run(handler) == ["applied"]
        assert sessions[0]() is None
    finally:
        gc.enable()
