"""Work that cannot be kept fails the event by name, and `separate_transaction` opts out."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import scoped_session

from consumer import Reject, separate_transaction
from consumer.processing.lending import database
from tests.consumer.processing.application import Application, error, run
from tests.support.bank import ADD_NOTE, CREDIT, Note, Wallet

DUPLICATE = text("INSERT INTO wallets VALUES (1, 0)")


def flushed_and_left_open(app):
    app.Session().execute(ADD_NOTE, {"body": "lost"})


def added_and_left_open(app):
    app.Session().add(Note(body="lost"))


def changed_and_left_open(app):
    session = app.Session()
    session.get(Wallet, 1).balance = 5


def connection_left_open(app):
    app.engine.connect().execute(ADD_NOTE, {"body": "lost"})


def rollback_over_a_later_commit(app):
    with app.Session() as outer:
        outer.execute(CREDIT, {"amount": 1, "wallet": 1})
        app.add_note("lost")


def commit_in_sql(app):
    with app.engine.connect() as connection:
        try:
            connection.exec_driver_sql("SELECT 1; /* done */ COMMIT")
        except Exception:
            return


def commit_after_a_caught_error(app):
    with app.Session.begin() as session:
        session.execute(ADD_NOTE, {"body": "lost"})
        with pytest.raises(IntegrityError):
            session.execute(DUPLICATE)


def stricter_isolation(app):
    app.engine.execution_options(isolation_level="SERIALIZABLE").connect()


def outer_session_committed_in_the_block(app):
    session = app.Session()
    session.connection()
    with separate_transaction():
        session.add(Note(body="lost"))
        session.commit()


def uncommitted_in_the_block(app):
    with separate_transaction():
        flushed_and_left_open(app)


@pytest.mark.parametrize(
    ("function", "names"),
    [
        (flushed_and_left_open, ["uncommitted", "insert into notes"]),
        (added_and_left_open, ["uncommitted"]),
        (changed_and_left_open, ["uncommitted"]),
        (connection_left_open, ["uncommitted", "insert into notes"]),
        (rollback_over_a_later_commit, ["update wallets", "insert into notes", "separate_transaction"]),
        (commit_in_sql, ["COMMIT"]),
        (commit_after_a_caught_error, ["savepoint", "insert into notes"]),
        (stricter_isolation, ["SERIALIZABLE"]),
        (outer_session_committed_in_the_block, ["new session"]),
        (uncommitted_in_the_block, ["uncommitted", "insert into notes"]),
    ],
)
def test_fails_by_name_and_spares_the_next_event(app, bank, function, names):
    outcomes = app.run(lambda event: (app.add_note("undone"), function(app))[1], lambda event: app.add_note("next"))
    assert outcomes == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["next"], [("HandlerMisuse", 1)])
    assert [name for name in names if name not in error(bank)] == []


def test_reader_left_open_is_no_failure_and_serves_the_next_event(app, bank):
    session = app.Session()

    def read(event):
        session.add(Note(body=str(event.payload)))
        session.commit()
        session.get(Wallet, 1).balance = 0  # unchanged

    assert app.run(read, read) == ["applied"] * 2
    assert bank.notes == ["0", "1"]


def test_handlers_own_error_is_not_hidden_by_the_conflict(app, bank):
    def reject(event):
        with app.Session() as outer:
            outer.execute(CREDIT, {"amount": 1, "wallet": 1})
            app.add_note("a")
            raise Reject("no")

    assert app.run(reject) == ["dead"]


def test_real_commit_through_the_driver_is_reported(bank, caplog):
    app = Application(bank, "psycopg")

    def escape(event):
        with app.Session.begin() as session:
            session.execute(ADD_NOTE, {"body": "a"})
            session.connection().connection.pgconn.exec_(b"COMMIT")

    assert app.run(escape, lambda event: app.add_note("b")) == ["applied"] * 2
    assert bank.notes == ["a", "b"]
    assert "transaction_ended" in [getattr(record, "action", None) for record in caplog.records]


def test_separate_transaction_survives_the_failure(app, bank):
    def audit(event):
        with app.Session() as session:
            wallet = session.get(Wallet, 1)
            session.commit()
            with separate_transaction():
                app.add_note(f"audit {wallet.id}")  # loads the expired attribute through the outer session
            wallet.balance = 7
            session.commit()
        raise ValueError

    assert app.run(audit) == ["retry"]
    assert (bank.notes, bank.column("SELECT sum(balance) FROM wallets")) == (["audit 1"], [0])
    assert bank.failures == [("ValueError", 1)]


def test_separate_transaction_replaces_the_scoped_session(sync_app, bank):
    scoped = scoped_session(sync_app.Session)

    def audit(event):
        scoped.add(Note(body="undone"))
        with separate_transaction():
            scoped.add(Note(body="audit"))
            scoped.commit()
        scoped.commit()
        raise ValueError

    assert run(bank, sync_app.consumer(database=scoped), audit) == ["retry"]
    assert (bank.notes, bank.failures) == (["audit"], [("ValueError", 1)])


def test_separate_transaction_does_not_wait_for_the_event_forever(app, bank, monkeypatch):
    monkeypatch.setattr(database, "SEPARATE_LOCK_SECONDS", 0.05)

    def credit():
        with app.engine.begin() as connection:
            connection.execute(CREDIT, {"amount": 1, "wallet": 1})

    def twice(event):
        credit()
        with separate_transaction():
            credit()

    assert app.run(twice) == ["retry"]
    assert bank.failures == [("HandlerMisuse", 1)]
    assert "lock" in error(bank)


def test_separate_transaction_does_nothing_outside_a_handler(bank):
    with separate_transaction():
        Application(bank, "psycopg").add_note("a")
    assert bank.notes == ["a"]
