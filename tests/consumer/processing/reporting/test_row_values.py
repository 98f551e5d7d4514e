"""Row values reach no log, span or stored error, however a handler wraps the exception."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from typing import Any

import django.db
import psycopg
import pydantic
import pytest
import sqlalchemy
from sqlalchemy import text

from consumer import Consumer, Envelope, Retry
from consumer.processing.processor import Processor
from outbox.telemetry.logs import JsonFormatter, TextFormatter
from outbox.text.exceptions import MAX_CAUSES, MAX_TRACEBACK_CHARACTERS, SafeError
from tests.support.wallet import TOPIC, Database, deliveries, entry

SECRET = 'S3cr3t "Zoë"\nQu1nn'
PARTS = ("s3c", "zoë", "zo\\u00eb", "qu1nn")

#: Statements that fail on a value, and text that their description must keep.
STATEMENTS = {
    "INSERT INTO t (name) VALUES (:v), (:v)": "t_name_key",
    "INSERT INTO t (name, amount) VALUES (:v, -1)": "t_amount_check",
    "INSERT INTO t (code) VALUES (:v)": "value too long for type character varying(3)",
    "INSERT INTO t (amount) VALUES (CAST(CAST(:v AS text) AS int))": "invalid input syntax for type integer",
    "SELECT CAST(CAST(:v AS text) AS json)": "invalid input syntax for type json",
    "SELECT now() AT TIME ZONE :v": "SQLSTATE 22023",
    "SELECT to_tsquery(:v)": "syntax error in tsquery",
    "SELECT CAST(replace(:v, '\"', '') AS text), 1 / 0": "division by zero",
    "INSERT INTO nowhere VALUES (:v)": 'relation "nowhere" does not exist',
}


class Order(pydantic.BaseModel):
    amount: int


def caught(work: Callable[[], object]) -> Exception:
    try:
        work()
    except Exception as error:
        return error
    raise AssertionError("no exception was raised")


@pytest.fixture
def errors(engine: sqlalchemy.Engine) -> list[tuple[Exception, str]]:
    """Real errors that contain SECRET, each with text that must survive."""
    found: list[tuple[Exception, str]] = []
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.execute(
            text("CREATE TEMP TABLE t (name text UNIQUE, code varchar(3), amount int CHECK (amount > 0))")
        )
        for statement, kept in STATEMENTS.items():
            with pytest.raises(sqlalchemy.exc.DBAPIError) as raised:
                connection.execute(text(statement), {"v": SECRET})
            raised.value.hide_parameters = False  # as on an application's engine
            driver = raised.value.orig
            assert isinstance(driver, psycopg.Error)
            wrapper = django.db.DatabaseError(*driver.args)
            wrapper.__cause__ = driver
            found += [(raised.value, kept), (driver, kept), (wrapper, kept)]
        boolean = sqlalchemy.select(sqlalchemy.bindparam("v", type_=sqlalchemy.Boolean))
        found.append((caught(lambda: connection.execute(boolean, {"v": SECRET})), "TypeError"))
    found.append((caught(lambda: Order.model_validate({"amount": SECRET})), "amount: int_parsing"))
    return found


def chained(error: Exception, message: object, *, cause: bool = True, hidden: bool = False) -> Exception:
    outer = RuntimeError(message)
    outer.__context__, outer.__cause__ = error, error if cause else None
    outer.__suppress_context__ = cause or hidden
    return outer


def noted(error: Exception) -> Exception:
    outer = chained(error, "failed")
    outer.add_note(f"because of {error}")
    return outer


def details(error: Any) -> object:
    if isinstance(error, pydantic.ValidationError):
        return error.errors(), error.json()
    driver = getattr(error, "orig", None) or error.__cause__ or error
    return getattr(error, "params", None), getattr(getattr(driver, "diag", None), "message_detail", None)


WRAPPERS: dict[str, Callable[[Exception], Exception]] = {
    "bare": lambda error: error,
    "cause": lambda error: chained(error, f"failed: {error}"),
    "context": lambda error: chained(error, f"failed: {error!r}", cause=False),
    "from None": lambda error: chained(error, f"{type(error).__name__}: {error}", cause=False, hidden=True),
    "twice": lambda error: chained(inner := chained(error, f"failed: {error}"), f"again: {inner!r}"),
    "argument": lambda error: RuntimeError(type(error).__name__, error),
    "JSON": lambda error: chained(error, json.dumps({"error": str(error)})),
    "upper case": lambda error: chained(error, str(error).upper()),
    "shortened": lambda error: chained(error, str(error)[: str(error).find("S3c") + 4]),
    "attributes": lambda error: chained(error, f"failed: {details(error)}"),
    "note": noted,
    "group": lambda error: ExceptionGroup(f"failed: {error}", [ValueError(), ExceptionGroup("inner", [error])]),
}


def outputs(error: Exception) -> str:
    """Return everything that is stored, put on a span or logged, also if the application logs the error itself."""
    safe = SafeError(error)
    shown = [safe.summary(), *safe.causes(), safe.traceback()]
    for formatter, logged, message in (
        (logging.Formatter(), safe.exception(), "failed"),
        (TextFormatter(), error, f"failed: {error}"),
        (JsonFormatter(), error, f"failed: {error}"),
    ):
        exc_info = (type(logged), logged, logged.__traceback__)
        shown.append(formatter.format(logging.makeLogRecord({"msg": message, "exc_info": exc_info})))
    return "\n".join(shown)


@pytest.mark.long
def test_values_are_removed_and_the_explanation_is_kept(errors: list[tuple[Exception, str]]) -> None:
    for error, kept in errors:
        for name, wrap in WRAPPERS.items():
            shown = outputs(wrap(error.with_traceback(None)))
            assert not [part for part in PARTS if part in shown.lower()], (name, shown)
            assert kept in shown or (kept == "TypeError" and name in ("from None", "argument")), (name, shown)


def test_a_safe_copy_passes_through_the_log_formatter(errors: list[tuple[Exception, str]]) -> None:
    for error, _ in errors:
        copy = SafeError(chained(error, f"failed: {error}")).exception()
        assert SafeError(copy).exception() is copy


def test_plpgsql_message_is_replaced_by_its_location(engine: sqlalchemy.Engine) -> None:
    with engine.connect() as connection:
        connection.exec_driver_sql(
            "CREATE FUNCTION pg_temp.debit(name text) RETURNS void LANGUAGE plpgsql "
            "AS 'BEGIN RAISE EXCEPTION USING MESSAGE = ''insufficient funds: '' || name; END'"
        )
        error = caught(lambda: connection.execute(text("SELECT pg_temp.debit('S3c' || 'r3t')")))
    assert "debit(text) line 1" in SafeError(error).summary()
    for copied in (error, error.orig.diag.message_primary):
        assert "S3cr3t" not in outputs(chained(error, f"failed: {copied}"))


def test_dictionary_keys_are_removed_from_validation_errors() -> None:
    class Ledger(pydantic.BaseModel):
        balances: list[dict[str, int]]

    error = caught(lambda: Ledger(balances=[{"S3cr3t": "x"}]))
    assert "balances.0.***: int_parsing" in SafeError(error).summary()


def test_values_are_removed_from_copied_text(errors: list[tuple[Exception, str]]) -> None:
    for error, kept in errors:
        if kept != "SQLSTATE 22023" or isinstance(error, sqlalchemy.exc.StatementError):  # else not recognizable
            shown = outputs(RuntimeError(f"failed: {error}"))
            assert not [part for part in PARTS if part in shown.lower()], shown


def test_the_applications_message_is_kept(errors: list[tuple[Exception, str]]) -> None:
    error = chained(errors[0][0], "a customer with this key already exists")
    assert SafeError(error).summary() == "RuntimeError: a customer with this key already exists"
    assert error.__cause__ is errors[0][0]
    plain = ValueError("no price")
    assert SafeError(plain).exception() is plain


@pytest.mark.parametrize(
    ("state", "message", "expected"),
    [
        ("22P02", "ungültige Eingabesyntax für Typ integer: »S3cr3t«", "SQLSTATE 22P02"),
        ("22008", "valeur du champ date en dehors des limites : 1984-13-01", "SQLSTATE 22008"),
        ("22001", "Wert zu lang für Typ character varying(3)", "Wert zu lang für Typ character varying(3)"),
        ("42601", "erreur de syntaxe sur ou près de « S3cr3t »", "erreur de syntaxe sur ou près de ***"),
    ],
)
def test_translated_messages(state: str, message: str, expected: str) -> None:
    fields = psycopg.pq.DiagnosticField
    info: Any = {fields.SQLSTATE: state.encode(), fields.MESSAGE_PRIMARY: message.encode()}
    error = psycopg.errors.lookup(state)(message, info=info)
    assert SafeError(chained(error, f"failed: {error}")).summary() == f"RuntimeError: failed: {expected}"


@pytest.mark.long
def test_descriptions_are_bounded() -> None:
    first = error = ValueError("x" * 100_000)
    for _ in range(5000):
        error = chained(error, "y" * 3000)
    first.__context__ = error
    for safe in (SafeError(error), SafeError(ExceptionGroup("many", [ValueError(n) for n in range(5000)]))):
        assert len(safe.causes()) == MAX_CAUSES
        assert 0 < len(safe.traceback()) < MAX_TRACEBACK_CHARACTERS + 100


@pytest.mark.parametrize(("attempts", "table"), [(1, "dead_letters"), (2, "message_failures")])
def test_causes_and_traceback_are_stored(
    attempts: int, table: str, database: Database, engine: sqlalchemy.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    app = Consumer("wallet", topics=[TOPIC])

    @app.on("bad", retry=Retry(attempts=attempts))
    def register(event: Envelope, session: Any) -> None:
        try:
            session.execute(text("INSERT INTO public.names VALUES (:name), (:name)"), event.payload)
        except sqlalchemy.exc.IntegrityError as error:
            raise RuntimeError(f"cannot register: {error}") from error

    Processor(app, engine).process(deliveries(entry("bad", {"name": SECRET})))
    with engine.connect() as connection:
        error, causes, traceback = connection.execute(text(f"SELECT error, causes, traceback FROM {table}")).one()  # noqa: S608 - a constant
    assert error.startswith("RuntimeError: cannot register: duplicate key")
    assert [cause.partition(":")[0] for cause in causes] == ["UniqueViolation"]
    assert "in register" in traceback
    assert "invocation.py" not in traceback
    assert "S3cr3t" not in f"{error} {causes} {traceback} {caplog.text}"
