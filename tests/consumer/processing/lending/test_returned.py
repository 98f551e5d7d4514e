"""A returned `Execute` shares the commit's round trip on psycopg, and has the same effect as any other statement."""

import sys
from contextlib import suppress

import pytest
import sqlalchemy
from sqlalchemy import Text, TypeDecorator, bindparam, insert, text
from sqlalchemy.event import listen

from consumer import Execute, Order
from consumer.processing.lending.loan import Loan
from tests.consumer.processing.application import Application, error, processor, run
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, CREDIT, Note, delivery

ADD_RAW = "INSERT INTO notes (body) VALUES (%s)"
#: The statement of each form, by the note that it adds.
FORMS = {
    "raw": lambda body: Execute(ADD_RAW, [body]),
    "text": lambda body: Execute(ADD_NOTE, {"body": body}),
    "core": lambda body: Execute(insert(Note.__table__).inline(), {"body": body}),
}
CASES = pytest.mark.parametrize(
    ("driver", "form"), [*(("psycopg", form) for form in FORMS), ("psycopg_async", "text"), ("psycopg_async", "core")]
)


class Upper(TypeDecorator):
    impl = Text
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return value.upper()


@pytest.fixture
def app(bank):
    return Application(bank, "psycopg")


def noting(app, form):
    """Return a function that processes one event for each body, and the libpq connections that it has opened."""
    connections = []
    listen(app.engine, "connect", lambda raw, _: connections.append(getattr(raw, "driver_connection", raw).pgconn))
    consumer = app.consumer()
    consumer.on("noted", raw=form == "raw")(app.adapted(lambda event, session: FORMS[form](event.payload)))
    running = processor(app.bank, consumer)
    return lambda *bodies: running.process([delivery("noted", body) for body in bodies]), connections


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg supports tracing only on Linux")
@CASES
def test_each_event_takes_one_round_trip_and_binds_its_values(bank, tmp_path, driver, form):
    process, connections = noting(Application(bank, driver), form)
    process("first")
    with (tmp_path / "trace").open("wb") as trace:
        connections[-1].trace(trace.fileno())
        try:
            assert process(*["secret"] * 16) == ["applied"] * 16
        finally:
            connections[-1].untrace()
    messages = (tmp_path / "trace").read_text(errors="replace").splitlines()
    assert sum("ReadyForQuery" in message for message in messages) <= 16 + 4  # the first BEGIN and the pool
    assert {message.split("\t")[3] for message in messages if "secret" in message} == {"Bind"}
    assert bank.notes == ["first", *["secret"] * 16]


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg supports tracing only on Linux")
@pytest.mark.parametrize(("order", "expected"), [(Order.ANY, 3), (Order.LATEST, 3), (Order.NEXT, 4)])
@pytest.mark.parametrize("is_returned", [False, True])
def test_round_trips_of_a_lone_event(app, bank, tmp_path, order, expected, is_returned):
    consumer = app.consumer()

    @consumer.on("noted", order=order)
    def note(event, session):
        return (Execute if is_returned else session.execute)(ADD_NOTE, {"body": "x"})

    running = processor(bank, consumer)
    for version in range(1, 10):  # prepares the statements
        running.process([delivery("noted", version=version)])
    with app.engine.connect() as connection:
        pgconn = connection.connection.driver_connection.pgconn
    with (tmp_path / "trace").open("wb") as trace:
        pgconn.trace(trace.fileno())
        try:
            assert running.process([delivery("noted", version=10)]) == ["applied"]
        finally:
            pgconn.untrace()
    assert (tmp_path / "trace").read_bytes().count(b"ReadyForQuery") == expected - is_returned


@pytest.mark.long
@CASES
@pytest.mark.parametrize("body", ["refused", "\0"])
def test_error_fails_only_its_own_event(bank, driver, form, body):
    bank.connection.execute("ALTER TABLE notes ADD CHECK (body <> 'refused')")
    process, connections = noting(Application(bank, driver), form)
    process("a")
    opened = len(connections)
    assert process("b", body, "c", "d") == ["applied", "retry", "applied", "applied"]
    assert bank.notes == [*"abcd"]
    assert len(connections) == opened


def test_deferred_constraint_fails_only_its_own_event(app, bank):
    orphan = Execute(text("INSERT INTO entries (wallet_id) VALUES (:id)"), {"id": 404})
    assert app.run(lambda event, session: orphan, lambda event, session: FORMS["text"]("a")) == ["retry", "applied"]
    assert "ForeignKeyViolation" in error(bank)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
def test_the_events_commit_checks_the_constraints_of_the_handlers_session(bank, driver, monkeypatch):
    checks = []
    monkeypatch.setattr(Loan, "_check_constraints", lambda *_: checks.append(1))

    def orphan(event, session):
        getattr(session, "sync_session", session).execute(ADD_ORPHAN)

    outcomes = Application(bank, driver).run(orphan, lambda event, session: FORMS["text"]("a"))
    assert (outcomes, checks) == (["retry", "applied"], [])
    assert bank.failures == [("ForeignKeyViolation", 1)]


def test_error_of_the_next_ledger_insert_is_not_the_handlers(app, bank):
    process, _ = noting(app, "raw")
    bank.connection.execute("""
        CREATE SEQUENCE inserts;
        CREATE FUNCTION fail_second() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('inserts') = 2 THEN RAISE 'refused'; END IF; RETURN NEW; END $$;
        CREATE TRIGGER fail BEFORE INSERT ON processed_messages FOR EACH ROW EXECUTE FUNCTION fail_second()
    """)
    assert process("a", "b") == ["applied", "applied"]
    assert (bank.notes, bank.failures) == (["a", "b"], [])


def test_application_may_deallocate_between_fetches(app, bank, monkeypatch):
    calls = []

    def counted(body):
        calls.append(body)
        return Execute(ADD_RAW, [body])

    monkeypatch.setitem(FORMS, "raw", counted)
    process, _ = noting(app, "raw")
    process("a")
    process("b")
    with app.engine.begin() as connection:
        connection.exec_driver_sql("DEALLOCATE ALL")
    assert process("c") == ["applied"]
    assert bank.notes == calls == [*"abc"]


def test_typed_parameters_are_converted(app, bank):
    statement = text(r"INSERT INTO notes (body) VALUES (CAST(:body AS text) || ' 5%\:x')")
    typed = statement.bindparams(bindparam("body", type_=Upper))
    app.run(lambda event, session: Execute(statement, {"body": "a"}), lambda event, s: Execute(typed, {"body": "a"}))
    assert bank.notes == ["a 5%:x", "A 5%:x"]


@pytest.mark.parametrize("name", ["do_orm_execute", "after_begin", "before_commit", "after_commit"])
def test_listeners_of_the_session_are_called(app, bank, name):
    calls = []
    listen(app.Session, name, lambda *_: calls.append(name))
    app.run(lambda event, session: FORMS["text"]("a"))
    assert (calls, bank.notes) == ([name], ["a"])


@pytest.mark.parametrize("name", ["before_cursor_execute", "do_execute"])
def test_listeners_of_the_engine_see_the_statement(app, bank, name):
    seen = []
    listen(app.engine, name, lambda *arguments: seen.extend(each for each in arguments if isinstance(each, str)))
    app.run(lambda event, session: FORMS["text"]("a"))
    assert any("INSERT INTO notes" in each for each in seen)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
@pytest.mark.parametrize("name", ["before_commit", "checkin"])
def test_later_statement_follows_it(bank, driver, name):
    app = Application(bank, driver)
    follow = "INSERT INTO notes (body) SELECT 'after ' || body FROM notes"

    def handle(event, session):
        if name == "checkin":
            listen(app.engine, name, lambda raw, _: hasattr(raw, "loan") and raw.cursor().execute(follow))
        else:
            listen(getattr(session, "sync_session", session), name, lambda each: each.execute(text(follow)))
        return FORMS["text"]("a")

    assert app.run(handle) == ["applied"]
    assert bank.notes == ["a", "after a"]


def test_listener_cannot_hide_its_error(app, bank):
    def look(session):
        with suppress(sqlalchemy.exc.DBAPIError):
            session.execute(text("SELECT 1"))

    def handle(event, session):
        listen(session, "before_commit", look)
        return Execute(CREDIT, {"amount": None, "wallet": 1})

    assert app.run(handle) == ["retry"]


def test_rollback_by_a_listener_fails_the_event(app, bank):
    def handle(event, session):
        listen(session, "before_commit", lambda each: each.connection().connection.rollback())
        return FORMS["text"]("a")

    assert app.run(handle) == ["retry"]
    assert bank.notes == []


def test_local_settings_apply_to_it(app, bank):
    def handle(event, session):
        session.execute(text("SET LOCAL search_path = tenant"))
        return FORMS["text"]("a")

    assert app.run(handle) == ["applied"]
    assert (bank.notes, bank.column("SELECT body FROM tenant.notes")) == ([], ["a"])


def test_it_may_satisfy_a_deferred_constraint(app, bank):
    def handle(event, session):
        session.execute(ADD_ORPHAN)
        return Execute(text("INSERT INTO wallets VALUES (:id, 0)"), {"id": 404})

    assert app.run(handle) == ["applied"]


def test_wrapper_sees_its_error(app, bank):
    seen = []
    consumer = app.consumer()

    @consumer.around
    def around(event, session):
        try:
            yield
        except sqlalchemy.exc.IntegrityError as caught:
            seen.append(caught)
            raise

    assert run(bank, consumer, lambda event, session: Execute(CREDIT, {"amount": None, "wallet": 1})) == ["retry"]
    assert len(seen) == 1


@pytest.mark.long
@pytest.mark.usefixtures("late_statement_timeout")
def test_timeout_covers_it(app, bank):
    slow = Execute("INSERT INTO notes (body) SELECT count(*) FROM pg_sleep(%s)", [30])
    assert app.run(lambda event, connection: slow, raw=True, timeout_seconds=0.2) == ["retry"]
    assert bank.failures == [("HandlerTimeout", 1)]
