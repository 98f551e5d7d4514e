"""psycopg's ``pipeline()`` gives the results of a direct call."""

import asyncio
from contextlib import closing, suppress

import psycopg
import pytest
from psycopg.errors import DivisionByZero

from tests.consumer.processing.application import Application, run

INSERT = "INSERT INTO notes (body) VALUES (%s) RETURNING body"
FAIL = "SELECT 1 / 0"


def blocks_in_a_pipeline(connection):
    with connection.pipeline():
        for body in "ab":
            with connection.transaction():
                connection.execute(INSERT, [body])
    connection.rollback()


def pipeline_in_a_block(connection):
    with connection.transaction():
        with connection.pipeline():
            cursors = [connection.execute(INSERT, [body]) for body in "ab"]
        with suppress(DivisionByZero), connection.transaction(), connection.pipeline():
            connection.execute(INSERT, ["undone"])
            connection.execute(FAIL)
    return [cursor.fetchall() for cursor in cursors]


def errors_in_blocks(connection):
    with connection.pipeline():
        connection.execute(INSERT, ["a"])
        with pytest.raises(DivisionByZero), connection.transaction():
            connection.execute(INSERT, ["undone"])
            connection.execute(FAIL)
        with connection.transaction() as outer:
            connection.execute(INSERT, ["undone"])
            with connection.transaction():
                raise psycopg.Rollback(outer)
        with connection.transaction(force_rollback=True):
            connection.execute(INSERT, ["undone"])
        connection.execute(INSERT, ["b"])
    connection.commit()


def commits_and_rollbacks(connection):
    with connection.pipeline():
        connection.cursor().executemany(INSERT, [["a"], ["b"]])
        connection.commit()
        connection.execute(INSERT, ["kept only in autocommit mode"])
        connection.rollback()
        connection.execute(INSERT, ["c"])
    connection.commit()


def error_between_syncs(connection):
    with connection.pipeline() as pipeline:
        connection.execute(INSERT, ["kept only in autocommit mode"])
        pipeline.sync()
        try:
            connection.execute(INSERT, ["undone"])
            connection.execute(FAIL)
            pipeline.sync()
        except DivisionByZero:
            connection.rollback()
        connection.execute(INSERT, ["a"])
    connection.commit()


def error_in_a_nested_pipeline(connection):
    with connection.pipeline():
        connection.execute(INSERT, ["kept only in autocommit mode"])
        with pytest.raises(DivisionByZero), connection.pipeline():
            connection.execute(INSERT, ["undone"])
            connection.execute(FAIL)
    connection.rollback()


def python_error(connection):
    with suppress(KeyError), connection.pipeline():
        connection.execute(INSERT, ["kept only in autocommit mode"])
        raise KeyError
    connection.rollback()


@pytest.mark.parametrize("autocommit", [pytest.param(False, marks=pytest.mark.long), True])
def test_pipeline_gives_the_direct_result(bank, autocommit):
    app = Application(bank, "psycopg")
    services = [
        blocks_in_a_pipeline,
        pipeline_in_a_block,
        errors_in_blocks,
        commits_and_rollbacks,
        error_between_syncs,
        error_in_a_nested_pipeline,
        python_error,
    ]
    runs = []

    def work(event):
        runs.append({})
        for service in services:
            with closing(app.engine.raw_connection()) as pooled:
                connection = pooled.driver_connection
                connection.autocommit = autocommit
                result = service(connection)
                connection.autocommit = False
            with app.engine.begin() as reader:
                notes = sorted(reader.exec_driver_sql("DELETE FROM notes RETURNING body"))
            runs[-1][service.__name__] = (result, notes)

    work(None)
    assert app.run(work) == ["applied"]
    assert runs[1] == runs[0]


@pytest.mark.long
@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("wait", ["sync", "fetchall", "iteration"])
def test_error_is_raised_where_the_application_waits(bank, wait, autocommit):
    """A direct call cannot be the oracle, because its ``execute`` also raises an error that has already arrived."""

    def work(event, connection):
        connection.autocommit = autocommit
        with connection.pipeline() as pipeline:
            connection.execute(INSERT, ["undone"])
            cursor = connection.execute(FAIL)
            waits = {"sync": pipeline.sync, "fetchall": lambda: cursor.fetchall(), "iteration": lambda: list(cursor)}
            with pytest.raises(DivisionByZero):
                waits[wait]()
            connection.rollback()
            connection.execute(INSERT, ["a"])

    assert run(bank, Application(bank, "psycopg").consumer(), work, raw=True) == ["applied"]
    assert bank.notes == ["a"]


@pytest.mark.long
def test_other_session_during_a_pipeline(bank):
    app = Application(bank, "psycopg")

    def work(event, connection):
        with connection.pipeline(), connection.transaction():
            connection.execute(INSERT, ["a"])
            app.add_note("b")
        assert event.payload == 1

    assert run(bank, app.consumer(), work, work, raw=True) == ["retry", "applied"]
    assert (bank.notes, bank.failures) == (["a", "b"], [("AssertionError", 1)])


@pytest.mark.long
def test_async_pipeline_gives_the_direct_result(bank):
    app = Application(bank, "psycopg_async")

    async def work(event):
        async with app.async_engine.connect() as pooled:
            connection = (await pooled.get_raw_connection()).driver_connection
            async with connection.pipeline() as pipeline:
                async with connection.transaction():
                    await connection.execute(INSERT, ["a"])
                with pytest.raises(DivisionByZero):
                    async with connection.transaction():
                        await connection.execute(INSERT, ["undone"])
                        await connection.execute(FAIL)
                async with connection.transaction():
                    await connection.execute(INSERT, ["undone"])
                    raise psycopg.Rollback
                await connection.execute(INSERT, ["undone"])
                await pipeline.sync()
                await connection.rollback()
                await connection.execute(INSERT, ["b"])
                await connection.commit()
            async with connection.transaction(), connection.pipeline():
                await connection.execute(INSERT, ["c"])

    async def call_directly():
        await work(None)
        await app.async_engine.dispose()

    asyncio.run(call_directly())
    assert bank.notes == ["a", "b", "c"]
    assert run(bank, app.consumer(), work) == ["applied"]
    assert bank.notes == ["a", "b", "c"] * 2


@pytest.mark.long
def test_caught_error_does_not_silently_discard_a_pipelines_writes(bank):
    """As in a direct call, the error arrives at the end of the block, where nothing catches it."""

    def work(event, connection):
        connection.autocommit = True
        with connection.pipeline():
            connection.execute(INSERT, ["lost"])
            with suppress(DivisionByZero):
                connection.execute(FAIL)

    assert run(bank, Application(bank, "psycopg").consumer(), work, raw=True) == ["retry"]
    assert bank.failures == [("DivisionByZero", 1)]
