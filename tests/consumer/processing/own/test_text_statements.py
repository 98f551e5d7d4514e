"""A returned text statement has the same effect whether or not it bypasses Session.execute."""

import pytest
from sqlalchemy import Text, TypeDecorator, bindparam, text
from sqlalchemy.event import listen
from sqlalchemy.orm import Session

from consumer import Execute
from consumer.processing.own.text_statements import driver_sql

INSERT = text(r"INSERT INTO notes (body) VALUES (CAST(:body AS text) || ' 5%\:x')")


class Upper(TypeDecorator):
    impl, cache_ok = Text, True

    def process_bind_param(self, value, dialect):
        return value.upper()


@pytest.mark.parametrize(
    ("statement", "bypasses", "stored"),
    [(INSERT, True, "a 5%:x"), (INSERT.bindparams(bindparam("body", type_=Upper)), False, "A 5%:x")],
)
def test_only_untyped_parameters_bypass_the_session(bank, statement, bypasses, stored):
    with bank.engine().connect() as connection:
        assert bool(driver_sql(statement, Session(), connection)) == bypasses
    bank.run(lambda *_: Execute(statement, {"body": "a"}))
    assert bank.notes == [stored]


@pytest.mark.parametrize("name", ["do_orm_execute", "after_begin", "before_execute", "before_cursor_execute"])
def test_listeners_see_the_statement(bank, name):
    calls = []

    def handle(event, session):
        listen(session.bind if name.startswith("before") else session, name, lambda *_: calls.append(name))
        return Execute(INSERT, {"body": "a"})

    bank.run(handle)
    assert (calls, bank.notes) == ([name], ["a 5%:x"])
