"""Statements that handlers return as `Execute`, and changes that they leave unflushed."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import sql
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from consumer import Consumer, Envelope, Execute, Order
from consumer.processing.processor import Processor
from consumer.processing.sql.pipeline import Pipeline
from tests.support.failing_handlers import APPLIED, PARKED, RETRY, bad, three
from tests.support.wallet import SOON, TOPIC, Database, deliveries, entry


class Base(DeclarativeBase):
    """Base class of the handlers' tables."""


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


ADD = "INSERT INTO public.accounts (id, balance) VALUES"
SLOWLY = "INSERT INTO public.accounts (id, balance) SELECT %s, count(*) FROM pg_sleep(%s)"


def add(event: Envelope, session: Any) -> None:
    session.add(Account(id=str(event.id), balance=1))


def add_by_statement(event: Envelope, session: Any) -> Any:
    return Execute(text(f"{ADD} (:id, 1)"), {"id": str(event.id)})


def add_raw(event: Envelope, connection: Any) -> Any:
    return Execute(f"{ADD} (%s, 1)", [str(event.id)])


async def add_later(event: Envelope, session: Any) -> Any:
    return add_by_statement(event, session)


HANDLERS = pytest.mark.parametrize("handler", [add, add_by_statement, add_raw, add_later])


@pytest.mark.parametrize("handler", [add_by_statement, add_raw, add_later])
def test_execute_costs_one_round_trip_per_event(
    handler: Any, database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    round_trips: list[object] = []

    def count(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            round_trips.append(name)
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, counted)

    processor = Processor(bad(handler, raw=handler is add_raw), engine)
    processor.process(deliveries(entry("bad"), entry("bad")))  # connects
    count(psycopg.Connection, "wait")
    count(Pipeline, "execute")
    assert processor.process(deliveries(*(entry("bad") for _ in range(16)))) == [APPLIED] * 16
    assert 16 <= len(round_trips) <= 16 + 4  # the first BEGIN, the barrier and the pool
    assert database.one("SELECT count(*) FROM public.accounts") == 18


def refused(event: Envelope, session: Any) -> None:
    session.add(Account(id=event.key, balance=-1))


def refused_statement(event: Envelope, session: Any) -> Any:
    return Execute(text(f"{ADD} (:id, -1)"), {"id": event.key})


def refusing(database: Database) -> None:
    database.connection.execute("ALTER TABLE public.accounts ADD CHECK (balance >= 0)")


@pytest.mark.long
@pytest.mark.parametrize("handler", [refused, refused_statement])
def test_constraint_violation_fails_only_its_own_event(
    handler: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    refusing(database)
    assert Processor(bad(handler), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert database.effects == 2
    assert "CheckViolation" in database.one("SELECT error FROM public.message_failures")


def test_failed_statement_does_not_raise_in_the_next_handler(database: Database, engine: sqlalchemy.Engine) -> None:
    refunded, charged = [], []

    def charge(event: Envelope, session: Any) -> Any:
        try:
            with session.begin_nested():
                session.execute(text(f"{ADD} (:id, 1)"), {"id": event.key})
        except sqlalchemy.exc.IntegrityError:
            refunded.append(event.key)
        charged.append(event.key)

    refusing(database)
    consumer = bad(refused_statement)
    consumer.on("charge")(charge)
    batch = deliveries(entry("bad", subject="A"), entry("charge", subject="B"), entry("charge", subject="C"))
    assert Processor(consumer, engine).process(batch) == [RETRY, APPLIED, APPLIED]
    assert refunded == []
    assert charged == ["B", "C"]
    assert database.all("SELECT id FROM public.accounts ORDER BY id") == ["B", "C"]


@pytest.mark.parametrize("value", ["\0", {"a": "dict"}, -1])
def test_later_handler_sees_only_successful_statements(
    value: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    seen = []

    def credit(event: Envelope, connection: Any) -> Execute:
        return Execute(f"{ADD} (%s, %s)", (event.key, value if event.key == "B" else 1))

    def look(event: Envelope, connection: Any) -> None:
        with suppress(Exception):
            seen.append(connection.execute("SELECT string_agg(id, '' ORDER BY id) FROM public.accounts").fetchone()[0])

    refusing(database)
    consumer = bad(credit, raw=True)
    consumer.on("look", raw=True)(look)
    batch = deliveries(*(entry("look" if key == "D" else "bad", subject=key) for key in "ABCDE"))
    assert Processor(consumer, engine).process(batch) == [APPLIED, RETRY, APPLIED, APPLIED, APPLIED]
    assert seen == ["AC"]
    assert database.all("SELECT id FROM public.accounts ORDER BY id") == [*"ACE"]


def test_failed_statement_reruns_no_other_job(database: Database, engine: sqlalchemy.Engine) -> None:
    done = []

    def pay(job: Envelope, session: Any) -> Any:
        done.append(job.key)
        return Execute(text(f"{ADD} (:id, :balance)"), {"id": job.key, "balance": -1 if job.key == "C" else 1})

    refusing(database)
    consumer = Consumer("ledger", queues=["accounts"])
    consumer.job("pay")(pay)
    jobs = [
        replace(each, stream="queue/accounts") for each in deliveries(*(entry("pay", subject=key) for key in "ABCDE"))
    ]
    assert [item.outcome for item in Processor(consumer, engine).run(jobs)] == [
        APPLIED,
        APPLIED,
        RETRY,
        APPLIED,
        APPLIED,
    ]
    assert done == [*"ABCDE"]


def test_failed_statement_does_not_advance_the_sequence(database: Database, engine: sqlalchemy.Engine) -> None:
    refusing(database)

    def pay(event: Envelope, connection: Any) -> Execute:
        return Execute(f"{ADD} (%s, %s)", (f"A{event.version}", -1 if event.version == 1 else 1))

    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)
    consumer.on("bad", raw=True, order=Order.NEXT)(pay)
    batch = deliveries(entry("bad", subject="A", version=1), entry("bad", subject="A", version=2))
    assert Processor(consumer, engine).process(batch) == [RETRY, PARKED]
    assert database.one("SELECT count(*) FROM public.accounts") == 0


@HANDLERS
@pytest.mark.parametrize("raw", [True, False])
def test_savepoint_rollback_keeps_earlier_events(
    raw: bool, handler: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    seen = []

    def take_back(event: Envelope, given: Any) -> None:
        count = "SELECT count(*) FROM public.accounts"
        with suppress(LookupError), given.transaction() if raw else given.begin_nested():
            seen.append(given.execute(count if raw else text(count)).fetchone()[0])
            raise LookupError

    consumer = bad(handler, raw=handler is add_raw)
    consumer.on("taken back", raw=raw)(take_back)
    batch = deliveries(entry("bad", subject="A"), entry("taken back", subject="B"), entry("bad", subject="C"))
    assert Processor(consumer, engine).process(batch) == [APPLIED] * 3
    assert (seen, database.one("SELECT count(*) FROM public.accounts")) == ([1], 2)


@pytest.mark.long
def test_orm_row_count_check_fails_the_event(database: Database, engine: sqlalchemy.Engine) -> None:
    """A trigger suppresses the update of account C."""

    def change(event: Envelope, session: Any) -> None:
        account = session.get(Account, event.key)
        if account is None:
            session.add(Account(id=event.key, balance=1))
        else:
            account.balance += 1

    processor = Processor(bad(change), engine)
    batch = [entry("bad", subject=key) for key in "ABCD"]
    assert processor.process(deliveries(*batch)) == [APPLIED] * 4
    database.connection.execute(
        "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';"
        "CREATE TRIGGER skip BEFORE UPDATE ON public.accounts FOR EACH ROW WHEN (old.id = 'C') EXECUTE FUNCTION skip()"
    )
    batch = [entry("bad", subject=key) for key in "ABCD"]
    assert processor.process(deliveries(*batch)) == [APPLIED, APPLIED, RETRY, APPLIED]
    assert database.all("SELECT balance::int FROM public.accounts ORDER BY id") == [2, 2, 1, 2]
    assert "StaleDataError" in database.one("SELECT error FROM public.message_failures")


def unsendable(event: Envelope, connection: Any) -> Any:
    return Execute(f"{ADD} (%s, 1)", ["\0"])  # a client-side error: the transaction stays usable


def missing(event: Envelope, session: Any) -> Any:
    """SQLAlchemy expects each of these rows to exist."""
    return Execute(sqlalchemy.update(Account), [{"id": "nowhere", "balance": 1}])


def gone(event: Envelope, session: Any) -> None:
    account = session.get(Account, event.key) or Account(id=event.key, balance=1)
    session.add(account)
    session.flush()
    session.connection().exec_driver_sql("DELETE FROM public.accounts")
    account.balance = 2


@pytest.mark.parametrize("handler", [unsendable, missing, gone])
def test_client_side_error_fails_its_own_event(handler: Any, database: Database, engine: sqlalchemy.Engine) -> None:

    def careless(event: Envelope, connection: Any) -> None:
        with suppress(psycopg.Error):
            connection.execute("SELECT 1")

    consumer = bad(handler, raw=handler is unsendable)
    consumer.on("careless", raw=True)(careless)
    batch = deliveries(entry("bad", subject="A"), entry("careless", subject="B"))
    assert Processor(consumer, engine).process(batch) == [RETRY, APPLIED]


def test_a_job_may_return_its_last_statement(database: Database, engine: sqlalchemy.Engine) -> None:
    consumer = Consumer("ledger", queues=["accounts"])
    consumer.job("add", raw=True)(add_raw)
    consumer.job("told", raw=True)(lambda event, connection: ("updated", {"rows": 1}))
    jobs = [replace(delivery, stream="queue/accounts") for delivery in deliveries(entry("add"), entry("told"))]
    added, other_result = Processor(consumer, engine).run(jobs)
    assert (added.outcome, added.result.json) == (APPLIED, None)
    assert (other_result.outcome, other_result.result.json) == (APPLIED, b'["updated",{"rows":1}]')
    assert database.one("SELECT count(*) FROM public.accounts") == 1


def test_all_kinds_of_handlers_together(database: Database, engine: sqlalchemy.Engine) -> None:
    """Each handler sees the earlier handlers' changes, and all changes are committed."""
    seen = []

    def add_one(event: Envelope, connection: Any) -> Any:
        (balance,) = connection.execute("SELECT balance FROM public.accounts WHERE id = 'A'").fetchone()
        seen.append(balance)
        return Execute("UPDATE public.accounts SET balance = %s WHERE id = 'A'", (balance + 1,))

    def change(event: Envelope, session: Any) -> Any:
        session.add(Account(id=str(event.id), balance=1))
        session.get(Account, "A", populate_existing=True).balance += 1
        return Execute(text("UPDATE public.accounts SET balance = balance + :more WHERE id = 'A'"), {"more": 1})

    consumer = bad(add_one, raw=True)
    consumer.on("change")(change)
    database.connection.execute("INSERT INTO public.accounts VALUES ('A', 0)")
    batch = deliveries(*(entry(kind, subject="A") for kind in ["bad", "change", "change", "bad", "bad", "change"]))
    assert Processor(consumer, engine).process(batch) == [APPLIED] * 6
    assert (seen, database.one("SELECT balance FROM public.accounts WHERE id = 'A'")) == ([0, 5, 6], 9)


@pytest.mark.parametrize(
    ("raw", "result"),
    [
        (False, sqlalchemy.update(Account).values(balance=1)),
        (False, text("UPDATE public.accounts SET balance = :b").bindparams(b=1)),
        (False, (text("UPDATE public.accounts SET balance = :b"), {"b": 1})),
        (True, sql.SQL("UPDATE public.accounts SET balance = 1")),
        (True, [sql.SQL("UPDATE public.accounts SET balance = %s"), (1,)]),
    ],
    ids=["update", "text", "a tuple", "psycopg's", "a list"],
)
def test_statement_returned_without_execute_fails_the_event(
    raw: bool, result: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    consumer = bad(lambda event, given: result, raw=raw)
    assert Processor(consumer, engine).process(deliveries(entry("bad"))) == [RETRY]
    assert "return consumer.Execute(" in database.one("SELECT error FROM public.message_failures")


def test_other_return_values_are_not_executed(database: Database, engine: sqlalchemy.Engine) -> None:
    def look(event: Envelope, connection: Any) -> Any:
        return connection.execute("SELECT 'DELETE FROM public.accounts', '{}'::jsonb").fetchone()

    database.connection.execute("INSERT INTO public.accounts VALUES ('A', 0)")
    assert Processor(bad(look, raw=True), engine).process(deliveries(entry("bad"))) == [APPLIED]
    assert database.one("SELECT count(*) FROM public.accounts") == 1


@pytest.mark.long
def test_each_failing_handler_runs_once(database: Database, engine: sqlalchemy.Engine) -> None:
    refusing(database)
    calls = 0

    def counted(event: Envelope, session: Any) -> Any:
        nonlocal calls
        calls += 1
        return refused_statement(event, session)

    processor = Processor(bad(counted), engine)
    assert processor.process(deliveries(*(entry("bad") for _ in range(100)))) == [RETRY] * 100
    assert calls == 100
