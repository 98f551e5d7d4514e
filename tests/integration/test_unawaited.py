"""What handlers return to be executed is sent together: nobody can tell, not even when one of them fails."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Any

import psycopg
import pytest
import sqlalchemy
from consumer.unawaited import Unawaited
from psycopg import sql
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from consumer import Consumer, Envelope, Execute, Order, calls, unawaited
from consumer.process import Processor
from tests.integration.test_consumer import SOON, TOPIC, Database, deliveries, entry
from tests.integration.test_consumer_failures import APPLIED, RETRY, bad, three


class Base(DeclarativeBase):
    """Of a handler's own tables."""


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


def test_what_a_handler_with_a_time_limit_leaves_to_be_executed_is_within_it(
    database: Database, engine: sqlalchemy.Engine
) -> None:
    def slow(event: Envelope, connection: Any) -> Any:
        return Execute(SLOWLY, [str(event.id), 2])

    assert Processor(bad(slow, raw=True, timeout_seconds=0.2), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert database.all("SELECT error_class FROM public.message_failures") == ["HandlerTimeout"]


@pytest.mark.parametrize("handler", [add_by_statement, add_raw, add_later])
def test_many_events_cost_few_ways_to_postgresql(
    handler: Any, database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    ways, wait = 0, psycopg.Connection.wait

    def counted(self: Any, *arguments: Any, **options: Any) -> Any:
        nonlocal ways
        ways += 1
        return wait(self, *arguments, **options)

    processor = Processor(bad(handler, raw=handler is add_raw), engine)
    processor.process(deliveries(entry("bad"), entry("bad")))  # the first knows no statement yet
    monkeypatch.setattr(psycopg.Connection, "wait", counted)
    assert processor.process(deliveries(*(entry("bad") for _ in range(16)))) == [APPLIED] * 16
    assert 0 < ways < 16
    assert database.one("SELECT count(*) FROM public.accounts") == 18


def refused(event: Envelope, session: Any) -> None:
    session.add(Account(id=event.key, balance=-1))


def refused_statement(event: Envelope, session: Any) -> Any:
    return Execute(text(f"{ADD} (:id, -1)"), {"id": event.key})


def refusing(database: Database) -> None:
    database.connection.execute("ALTER TABLE public.accounts ADD CHECK (balance >= 0)")


@pytest.mark.parametrize("handler", [refused, refused_statement])
def test_the_event_whose_change_is_refused_is_blamed(
    handler: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    refusing(database)
    assert Processor(bad(handler), engine).process(three()) == [APPLIED, RETRY, APPLIED]
    assert database.effects == 2
    assert "CheckViolation" in database.one("SELECT error FROM public.message_failures")


def test_who_catches_his_errors_catches_no_others(database: Database, engine: sqlalchemy.Engine) -> None:
    """What he does about it, nobody can take back."""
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
    assert charged == ["B", "B", "C"]
    assert database.all("SELECT id FROM public.accounts ORDER BY id") == ["B", "C"]


@pytest.mark.parametrize("value", ["\0", {"a": "dict"}, -1])
def test_who_is_at_work_finds_all_but_what_fails(value: Any, database: Database, engine: sqlalchemy.Engine) -> None:
    """Nobody knew that he would look; and he does not meet the error, in whatever way the statement fails."""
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
    assert {*seen} == {"AC"}
    assert database.all("SELECT id FROM public.accounts ORDER BY id") == [*"ACE"]


def test_who_looks_himself_has_his_last_statement_sent_at_once(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept, keep = [], Unawaited.keep

    def looked_at(self: Any, *arguments: Any) -> bool:
        kept.append(keep(self, *arguments))
        return kept[-1]

    def credit(event: Envelope, connection: Any) -> Execute:
        connection.execute("SELECT 1 FROM public.accounts WHERE id = %s FOR UPDATE", (event.key,))
        return Execute(f"{ADD} (%s, 1)", (event.key,))

    monkeypatch.setattr(Unawaited, "keep", looked_at)
    assert Processor(bad(credit, raw=True), engine).process(three()) == [APPLIED] * 3
    assert not any(kept)
    assert database.one("SELECT count(*) FROM public.accounts") == 3


def test_a_job_whose_statement_fails_has_the_others_done_no_more_often(
    database: Database, engine: sqlalchemy.Engine
) -> None:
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
    assert sorted(done) == ["A", "A", "B", "B", "C", "D", "E"]


def test_large_statements_do_not_pile_up(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    most, keep = 0, Unawaited.keep

    def looked_at(self: Any, *arguments: Any) -> bool:
        nonlocal most
        kept = keep(self, *arguments)
        most = max(most, sum(len(parameters[0]) for _, parameters, _ in self._kept))
        return kept

    monkeypatch.setattr(Unawaited, "keep", looked_at)
    handler = lambda event, connection: Execute(f"{ADD} (%s, 1)", (f"{event.id}" + "x" * 1000,))  # noqa: E731
    monkeypatch.setattr(unawaited, "_MOST_BYTES", 10_000)
    processor = Processor(bad(handler, raw=True), engine)
    for _ in range(2):
        most = 0
        assert processor.process(deliveries(*(entry("bad") for _ in range(50)))) == [APPLIED] * 50
        assert 5_000 < most <= 10_000
    assert database.one("SELECT count(*) FROM public.accounts") == 100


def test_who_commits_by_himself_commits_no_event_whose_statement_is_refused(
    database: Database, engine: sqlalchemy.Engine
) -> None:
    refusing(database)
    refused = True

    def pay(event: Envelope, connection: Any) -> Execute:
        return Execute(f"{ADD} (%s, %s)", (event.key, -1 if refused and event.key == "A" else 1))

    consumer = bad(pay, raw=True)
    consumer.on("commits", raw=True)(lambda _, connection: connection.execute("SELECT 1; COMMIT") and None)
    batch = deliveries(entry("bad", subject="A"), entry("bad", subject="B"), entry("commits", subject="C"))
    assert Processor(consumer, engine).process(batch) == [RETRY, APPLIED, APPLIED]
    assert database.one("SELECT string_agg(id, ' ') FROM public.accounts") == "B"
    assert database.processed == {"applied": 2, "waiting": 1}


def test_who_commits_by_himself_leaves_no_gap_in_a_sequence(database: Database, engine: sqlalchemy.Engine) -> None:
    refusing(database)

    def pay(event: Envelope, connection: Any) -> Execute:
        return Execute(f"{ADD} (%s, %s)", (f"A{event.version}", -1 if event.version == 1 else 1))

    consumer = Consumer("ledger", topics=[TOPIC], retry=SOON)
    consumer.on("bad", raw=True, order=Order.NEXT)(pay)
    consumer.on("commits", raw=True)(lambda _, connection: connection.execute("SELECT 1; COMMIT") and None)
    batch = deliveries(
        entry("bad", subject="A", version=1), entry("bad", subject="A", version=2), entry("commits", subject="C")
    )
    assert Processor(consumer, engine).process(batch) == [RETRY, APPLIED, APPLIED], "the first is no older one"


@HANDLERS
@pytest.mark.parametrize("raw", [True, False])
def test_who_takes_back_his_own_sees_others_and_takes_them_not_back(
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


def test_a_row_that_a_session_has_changed_is_locked_at_once(database: Database, engine: sqlalchemy.Engine) -> None:
    """Or a change that somebody else makes while a neighbour runs would be overwritten."""
    met = []

    def deposit(event: Envelope, session: Any) -> None:
        try:
            database.connection.execute("UPDATE public.accounts SET balance = balance + 100")
        except psycopg.errors.LockNotAvailable as error:
            met.append(error)

    def change(event: Envelope, session: Any) -> None:
        session.get(Account, "A").balance += 1

    database.connection.execute("INSERT INTO public.accounts VALUES ('A', 0); SET lock_timeout = '50ms'")
    consumer = bad(change)
    consumer.on("deposit")(deposit)
    batch = deliveries(entry("bad", subject="A"), entry("deposit", subject="B"))
    assert Processor(consumer, engine).process(batch) == [APPLIED] * 2
    assert len(met) == 1
    assert database.one("SELECT balance FROM public.accounts") == 1


def test_what_a_session_has_changed_is_counted(database: Database, engine: sqlalchemy.Engine) -> None:
    """The third account stays as it is, by a trigger: what SQLAlchemy says of that, its event fails with."""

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
    return Execute(f"{ADD} (%s, 1)", ["\0"])  # psycopg refuses it by itself: the transaction goes on


def missing(event: Envelope, session: Any) -> Any:
    """SQLAlchemy expects that each of these rows is there."""
    return Execute(sqlalchemy.update(Account), [{"id": "nowhere", "balance": 1}])


def gone(event: Envelope, session: Any) -> None:
    account = session.get(Account, event.key) or Account(id=event.key, balance=1)
    session.add(account)
    session.flush()
    session.connection().exec_driver_sql("DELETE FROM public.accounts")
    account.balance = 2


@pytest.mark.parametrize("handler", [unsendable, missing, gone])
def test_what_fails_without_postgresql_is_not_lost(handler: Any, database: Database, engine: sqlalchemy.Engine) -> None:
    """Its neighbour meets the error, and catches it."""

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
    added, told = Processor(consumer, engine).run(jobs)
    assert (added.outcome, added.returned.json) == (APPLIED, None)
    assert (told.outcome, told.returned.json) == (APPLIED, b'["updated",{"rows":1}]')
    assert database.one("SELECT count(*) FROM public.accounts") == 1


def test_all_kinds_of_handlers_together(database: Database, engine: sqlalchemy.Engine) -> None:
    """Each sees what those before it have left, and all of it is there at the end."""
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
def test_a_statement_that_nobody_executes_is_said(
    raw: bool, result: Any, database: Database, engine: sqlalchemy.Engine
) -> None:
    consumer = bad(lambda event, given: result, raw=raw)
    assert Processor(consumer, engine).process(deliveries(entry("bad"))) == [RETRY]
    assert "return consumer.Execute(" in database.one("SELECT error FROM public.message_failures")


def test_what_a_handler_happens_to_return_is_never_executed(database: Database, engine: sqlalchemy.Engine) -> None:
    def look(event: Envelope, connection: Any) -> Any:
        return connection.execute("SELECT 'DELETE FROM public.accounts', '{}'::jsonb").fetchone()

    database.connection.execute("INSERT INTO public.accounts VALUES ('A', 0)")
    assert Processor(bad(look, raw=True), engine).process(deliveries(entry("bad"))) == [APPLIED]
    assert database.one("SELECT count(*) FROM public.accounts") == 1


def test_where_many_fail_each_runs_a_few_times(database: Database, engine: sqlalchemy.Engine) -> None:
    refusing(database)
    calls = 0

    def counted(event: Envelope, session: Any) -> Any:
        nonlocal calls
        calls += 1
        return refused_statement(event, session)

    processor = Processor(bad(counted), engine)
    processor._lately["bad"] = (0.001, 4000.0)  # none has failed for long
    assert processor.process(deliveries(*(entry("bad") for _ in range(100)))) == [RETRY] * 100
    assert calls <= 300


def test_each_of_a_handlers_threads_finds_what_others_have_left(database: Database, engine: sqlalchemy.Engine) -> None:
    seen: list[int] = []

    def add_one(event: Envelope, connection: Any) -> Execute:
        return Execute(f"UPDATE public.accounts SET balance = balance + 1 WHERE {event.payload} = %s", (event.payload,))  # noqa: S608 - two statements

    def look(event: Envelope, connection: Any) -> None:
        query = "SELECT balance::int FROM public.accounts"
        seen.extend(row[0] for row in pool.map(lambda _: connection.execute(query).fetchone(), range(2)))

    consumer = bad(add_one, raw=True)
    consumer.on("look", raw=True)(look)
    processor = Processor(consumer, engine)
    processor._lately |= {"bad": (0.001, 4000.0), "look": (0.001, 4000.0)}
    with ThreadPoolExecutor(2) as pool:
        for turn in range(1, 11):
            database.connection.execute("DELETE FROM public.accounts; INSERT INTO public.accounts VALUES ('A', 0)")
            batch = [entry("bad", subject="A", data=str(number % 2)) for number in range(20)]
            found = processor.process(deliveries(*batch, entry("look", subject="B")))
            assert found == [APPLIED] * 21
            assert seen == [20] * 2 * turn


def test_a_stream_left_open_is_refused_before_anything_is_sent(database: Database, engine: sqlalchemy.Engine) -> None:
    left = []

    def stream(event: Envelope, connection: Any) -> Execute:
        rows = connection.cursor().stream("SELECT generate_series(1, 100000)")
        next(rows)
        left.append(rows)
        return Execute(f"{ADD} (%s, 1)", ("A",))

    assert Processor(bad(stream, raw=True), engine).process(deliveries(entry("bad"))) == [RETRY]
    assert "left a command at work" in database.one("SELECT error FROM public.message_failures")


@pytest.mark.parametrize("handler", [add, add_raw])
def test_a_command_that_ends_just_after_its_handler_loses_nothing(
    handler: Any, database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread of the handler's is at work when it returns, and no more a moment later."""
    found = iter([True])
    monkeypatch.setattr(calls, "_at_work", lambda _: next(found, False))
    assert Processor(bad(handler, raw=handler is add_raw), engine).process(deliveries(entry("bad"))) == [RETRY]
    assert database.one("SELECT count(*) FROM public.accounts") == 0
