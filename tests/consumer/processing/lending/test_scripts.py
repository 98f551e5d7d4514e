"""Strings of several statements, and SQL that the server reads differently from the consumer."""

import asyncio
import random
from contextlib import closing, suppress

import psycopg
import pytest
from sqlalchemy.util import greenlet_spawn

from consumer.processing.lending import cursor as views
from consumer.processing.sql.text import ParsedSql
from outbox.errors import HandlerMisuse
from tests.consumer.processing.application import Application, error

INSERT = "INSERT INTO notes (body) VALUES (%s) RETURNING body"
STATEMENTS = [
    *[INSERT, "SAVEPOINT a"] * 3,
    *["ROLLBACK TO a"] * 2,
    "RELEASE a",
    'SAVEPOINT "A"',
    'ROLLBACK TO "A"',
    "BEGIN",
    "SELECT set_config('a.b', %s, true)",
    "SELECT coalesce(current_setting('a.b', true), ''), '100%%;'",
    "SELECT 1 / 0",
]


def observe(connection, seed):
    """Execute random scripts, and return their results, errors and writes."""
    generator = random.Random(seed)
    seen = []
    for _ in range(4):
        script = "; ".join([*generator.choices(STATEMENTS, k=generator.randint(1, 3)), "SELECT count(*) FROM notes"])
        values = [str(generator.random()) for _ in range(script.count("%s"))]
        cursor = connection.cursor()
        try:
            cursor.execute(script, values or None)
        except Exception as failure:
            seen.append((script, type(failure)))
            continue
        seen.append((script, cursor.description and cursor.fetchall()))
        while isinstance(cursor, psycopg.Cursor) and cursor.nextset():
            seen.append(cursor.description and cursor.fetchall())
    return seen


@pytest.mark.long
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async"])
@pytest.mark.parametrize("seeds", [10, pytest.param(200, marks=pytest.mark.extended)])
def test_scripts_give_the_direct_result(bank, driver, level, seeds):
    factory = {"psycopg": psycopg.ClientCursor, "psycopg_async": psycopg.AsyncClientCursor}.get(driver)
    app = Application(bank, driver, connect_args={"cursor_factory": factory})
    runs = []

    def work(event):
        runs.append([])
        for seed in range(seeds):
            with app.engine.connect().execution_options(isolation_level=level) as connection:
                runs[-1] += observe(connection.connection, seed)
                if event is None:  # in autocommit mode, psycopg2's rollback() ignores a BEGIN in SQL
                    connection.connection.cursor().execute("ROLLBACK")
        with app.engine.begin() as connection:
            runs[-1] += sorted(connection.exec_driver_sql("DELETE FROM notes RETURNING body"))

    asyncio.run(greenlet_spawn(lambda: (work(None), app.engine.dispose())))
    assert app.run(work) == ["applied"]
    assert runs[1] == runs[0]


def test_script_takes_bytes_named_parameters_and_executemany(bank):
    app = Application(bank, "psycopg2")
    script = "SAVEPOINT a; INSERT INTO notes (body) VALUES ('é' || %(n)s); RELEASE a"

    def work(event):
        with closing(app.engine.raw_connection()) as connection:
            connection.cursor().execute(script.encode(), vars={"n": 1})
            connection.cursor().executemany(script, [{"n": 2}, {"n": 3}])
            with pytest.raises(TypeError):
                connection.cursor().execute(f"SAVEPOINT a; {INSERT}", ["one", "too many"])
            connection.commit()

    assert app.run(work) == ["applied"]
    assert bank.notes == ["é1", "é2", "é3"]


def run_and_catch(app, *statements):
    def work(event):
        app.add_note("before")
        with suppress(HandlerMisuse), app.engine.begin() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    return app.run(work, lambda event: app.add_note("next"))


@pytest.mark.parametrize(
    "statements",
    [["/* a /* b */ */ COMMIT"], ["SET LOCAL standard_conforming_strings = off", r"SELECT '\''; COMMIT -- '"]],
)
def test_hidden_commit_is_refused(app, bank, statements):
    assert run_and_catch(app, *statements) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["next"], [("HandlerMisuse", 1)])
    assert "COMMIT" in error(bank)


@pytest.fixture
def misread(monkeypatch):
    monkeypatch.setattr(views, "parse", lambda *_, **__: ParsedSql("misread"))


@pytest.mark.parametrize("statement", ["SAVEPOINT a", "ROLLBACK", "ROLLBACK AND CHAIN"])
def test_unexpected_command_tag_fails_by_name(app, bank, misread, statement):
    assert run_and_catch(app, statement) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["next"], [("HandlerMisuse", 1)])
    assert statement.split()[0] in error(bank)


@pytest.mark.parametrize(
    ("driver", "statement", "options"),
    [
        ("psycopg", "SELECT 1; SAVEPOINT a; SELECT 2", {}),
        ("psycopg2", "ROLLBACK; SELECT 1", {}),
        ("asyncpg", "ROLLBACK", {"prepared_statement_cache_size": 0}),
    ],
)
def test_control_without_a_visible_tag_fails_by_name(bank, misread, driver, statement, options):
    assert run_and_catch(Application(bank, driver, connect_args=options), statement) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["next"], [("HandlerMisuse", 1)])


@pytest.mark.parametrize("statement", ["COMMIT", "COMMIT AND CHAIN"])
def test_misread_commit_is_reported(app, bank, misread, statement, caplog):
    assert run_and_catch(app, statement) == ["applied"] * 2
    assert bank.notes == ["before", "next"]
    assert "transaction_ended" in [getattr(record, "action", None) for record in caplog.records]
