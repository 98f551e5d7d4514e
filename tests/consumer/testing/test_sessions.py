"""Sessions and transactions in a `Rehearsal`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer, Execute, Order, Reject, first_time
from consumer.testing import Rehearsal
from outbox import Event, NoTransaction, SettingsError, record
from outbox.errors import HandlerMisuse
from outbox.postgres.drivers import refuse_autocommit
from tests.consumer.testing.rehearsals import add, effects, event
from tests.consumer.testing.rehearsals import engine as engine
from tests.consumer.testing.rehearsals import wallet as wallet


@pytest.mark.parametrize("is_joined", [False, True])
def test_first_time_is_rolled_back_with_its_handler(engine: sa.Engine, is_joined: bool) -> None:
    wallet = Consumer("wallet", topics=[event().topic], database=sessionmaker(engine) if is_joined else None)

    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        if first_time(session, "credits", event.key):
            add(session, event)
        if event.payload == 0:
            raise Reject("invalid")

    rehearsal = Rehearsal(wallet) if is_joined else Rehearsal(wallet, lambda: Session(engine))
    rehearsal.deliver(*(event(payload=n) for n in range(3)), shuffled=False, strict=False)
    assert effects(engine) == [("a", 1)]


@pytest.mark.parametrize("kind", ["new", "same", "scoped"])
def test_only_the_failed_handler_is_rolled_back(wallet: Consumer, engine: sa.Engine, kind: str) -> None:
    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        with session.begin_nested():
            add(session, event)
        record(session, Event(topic="receipts", type="receipt", payload=event.payload))
        if event.payload % 3 == 0:
            raise ValueError

    same = Session(engine)
    factory: dict[str, Callable[[], Any]] = {
        "new": lambda: Session(engine), "same": lambda: same, "scoped": lambda: scoped_session(sessionmaker(engine)),
    }  # fmt: skip
    result = Rehearsal(wallet, factory[kind]).deliver(*(event(payload=n) for n in range(9)), strict=False)
    wanted = [1, 2, 4, 5, 7, 8]
    assert effects(engine) == [("a", n) for n in wanted]
    assert sorted(e.payload for e in result.recorded) == wanted, "its recorded events must be rolled back too"
    same.close()


def test_recorded_events_can_be_delivered_to_another_consumer(wallet: Consumer, engine: sa.Engine) -> None:
    at = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=3)))

    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        record(
            session,
            Event(topic="mails", type="receipt", key="a", version=7, payload={"n": Decimal("0.10")}, time=at,
                  source="wallet", headers={"traceparent": "00-1"}),
            Event(topic="mails", type="raw", payload=b"\x00\xff", content_type="image/png"),
        )  # fmt: skip

    mails, seen = Consumer("mails", topics=["mails"]), []
    mails.on("receipt", order=Order.ANY)(lambda event, session: seen.append(event))
    mails.on("raw")(lambda event, session: seen.append(event))
    result = Rehearsal(wallet, lambda: Session(engine)).deliver(event())
    assert len(result.recorded) == 2
    assert Rehearsal(mails).deliver(*result.recorded, shuffled=False).outcomes == {"applied": 2}
    raw, receipt = sorted(seen, key=lambda envelope: envelope.type)
    assert (raw.payload, raw.content_type) == (b"\x00\xff", "image/png")
    assert (receipt.payload, receipt.key, receipt.version, receipt.time) == ({"n": "0.10"}, "a", 7, at)
    assert (receipt.source, receipt.headers) == ("wallet", {"traceparent": "00-1"})


def test_sqlite_legacy_transaction_control_is_not_autocommit() -> None:
    refuse_autocommit(SimpleNamespace(autocommit=-1))  # sqlite3.LEGACY_TRANSACTION_CONTROL
    with pytest.raises(NoTransaction):
        refuse_autocommit(SimpleNamespace(autocommit=True))


def test_no_listener_remains_on_the_user_connection(wallet: Consumer, engine: sa.Engine) -> None:
    wallet.on("credited")(lambda event, session: record(session, Event(topic="x", type="x", payload=1)))
    with engine.connect() as connection:
        rehearsal = Rehearsal(wallet, lambda: Session(connection))
        assert len(rehearsal.deliver(event()).recorded) == 1
        assert len(rehearsal.deliver(event()).recorded) == 1


def test_commit_statement_is_refused(wallet: Consumer, engine: sa.Engine) -> None:
    @wallet.on("sneaky")
    def misusing_handler(event: Any, session: Session) -> None:
        session.connection().exec_driver_sql("COMMIT")

    with pytest.raises(HandlerMisuse):
        Rehearsal(wallet, lambda: Session(engine)).deliver(event("sneaky"))


def test_commit_is_deferred_until_the_handler_returns(wallet: Consumer, engine: sa.Engine) -> None:
    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        add(session, event)
        session.commit()
        if event.key == "b":
            raise Reject("after commit()")

    result = Rehearsal(wallet, lambda: Session(engine)).deliver(event(), event(key="b"), strict=False)
    assert result.outcomes == {"applied": 1, "dead": 1}
    assert effects(engine) == [("a", 0)]


def test_rollback_discards_the_work_so_far(wallet: Consumer, engine: sa.Engine) -> None:
    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        add(session, event)
        session.rollback()
        add(session, event)

    Rehearsal(wallet, lambda: Session(engine)).deliver(event())
    assert effects(engine) == [("a", 0)]


def test_handler_that_ends_with_a_rollback_fails(wallet: Consumer, engine: sa.Engine) -> None:
    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        add(session, event)
        session.rollback()

    with pytest.raises(HandlerMisuse):
        Rehearsal(wallet, lambda: Session(engine)).deliver(event())


def test_mock_sessions_are_passed_unchanged(wallet: Consumer) -> None:
    class Fake:
        def __init__(self) -> None:
            self.added: list[Any] = []

    fake = Fake()
    wallet.on("credited")(lambda event, session: session.added.append(event.payload))
    wallet.on("raw", raw=True)(lambda event, connection: connection.added.append("raw"))
    assert Rehearsal(wallet, lambda: fake).deliver(event(), event("raw")).outcomes == {"applied": 2}
    assert sorted(map(str, fake.added)) == ["0", "raw"]


def test_unusable_sessions_are_rejected(wallet: Consumer, engine: sa.Engine) -> None:
    wallet.on("credited")(lambda event, session: None)
    with pytest.raises(SettingsError, match=r"not an AsyncSession.*sessionmaker\(create_engine"):
        Rehearsal(wallet, AsyncSession).deliver(event())
    nowhere = sa.create_engine("sqlite:////nowhere/at/all")
    with pytest.raises(SettingsError, match="session: cannot begin a transaction"):
        Rehearsal(wallet, lambda: Session(nowhere)).deliver(event())


def test_failed_commit_fails_the_event(wallet: Consumer) -> None:
    engine = sa.create_engine("sqlite://")
    sa.event.listen(engine, "connect", lambda raw, _: raw.execute("PRAGMA foreign_keys = ON"))
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE parent (id integer PRIMARY KEY)")
        connection.exec_driver_sql("CREATE TABLE child (id integer REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")

    @wallet.on("credited")
    def credit(event: Any, session: Session) -> None:
        table = "child" if event.payload else "parent"
        session.execute(sa.text(f"INSERT INTO {table} VALUES (:n)"), {"n": event.payload + 1})  # noqa: S608 - two names

    good, bad = event(payload=0), event(payload=1)
    result = Rehearsal(wallet, lambda: Session(engine)).deliver(good, bad, strict=False)
    assert (result.outcome(good), result.outcome(bad)) == ("applied", "dead")
    assert {f.event.id for f in result.failures} == {bad.id}


def test_failed_commit_rolls_everything_back(wallet: Consumer, engine: sa.Engine) -> None:
    class Refusing(Session):
        left = 1

        def commit(self) -> None:
            if Refusing.left:
                Refusing.left -= 1
                raise OSError("lost")
            super().commit()

    wallet.on("credited")(lambda event, session: add(session, event))
    result = Rehearsal(wallet, lambda: Refusing(engine)).deliver(*(event(payload=n) for n in range(3)), shuffled=False)
    assert result.outcomes == {"applied": 3}
    assert effects(engine) == [("a", 0), ("a", 1), ("a", 2)], "the handler must run once more"


def test_returned_statement_is_executed(wallet: Consumer, engine: sa.Engine) -> None:
    wallet.on("credited")(
        lambda event, _: Execute(
            sa.text("INSERT INTO effect VALUES (:key, :n)"), {"key": event.key, "n": event.payload}
        )
    )
    Rehearsal(wallet, sessionmaker(engine)).deliver(event(payload=5))
    assert effects(engine) == [("a", 5)]
    executed = []
    Rehearsal(wallet, lambda: SimpleNamespace(execute=lambda *given: executed.append(given[1]))).deliver(event())
    assert executed == [{"key": "a", "n": 0}]
