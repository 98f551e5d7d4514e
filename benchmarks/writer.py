"""What `record` adds to a transaction of one UPDATE: by a mapped object of a SQLAlchemy Session, which is loaded before, by a statement that
a Session executes, and by psycopg. What a second UPDATE adds is measured, too: the least that anything costs which goes to the database by itself.

The sides of a way have many short turns, one after the other, since what a COMMIT takes changes with what else the disk has to do.
"""

from __future__ import annotations

from collections.abc import Callable

import psycopg
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.measure import Bench
from outbox import Event, record
from outbox.postgres import schema

_DEBIT = text("UPDATE wallet SET balance = balance - :amount WHERE id = :id")
_DEBIT_RAW = "UPDATE wallet SET balance = balance - %s WHERE id = %s"
_SLICES = 5


class _Base(DeclarativeBase):
    pass


class _Wallet(_Base):
    __tablename__ = "wallet"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


def run(bench: Bench) -> None:
    """All turns: a hundredth of the events."""
    schema.upgrade(bench.postgres, "outbox")
    count = max(20, bench.events // 100 // _SLICES)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(bench.postgres))
    with psycopg.connect(bench.postgres) as connection:
        connection.execute("CREATE TABLE wallet (id text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)")
        connection.execute("INSERT INTO wallet SELECT 'wallet-' || n FROM generate_series(0, 999) n")
        connection.commit()

        def with_object(n: int, more: _More) -> None:
            with Session(engine) as session, session.begin():
                session.get_one(_Wallet, f"wallet-{n % 1000}", with_for_update=True).balance -= 5000
                more(session, n)

        def with_session(n: int, more: _More) -> None:
            with Session(engine) as session, session.begin():
                _debit(session, n)
                more(session, n)

        def with_psycopg(n: int, more: _More) -> None:
            _debit(connection, n)
            more(connection, n)
            connection.commit()

        ways = {"SQLAlchemy object": with_object, "SQLAlchemy statement": with_session, "psycopg": with_psycopg}
        for way, transaction in ways.items():
            for _, more in _MORE.values():
                for n in range(20):  # statements are prepared, and the compiled ones kept
                    transaction(n, more)
            for _ in range(_SLICES):
                for name, (role, more) in bench.order(list(_MORE.items())):
                    with bench.turn(f"{way}: UPDATE{name}", role=role) as turn:
                        for n in range(count):
                            transaction(n, more)
                        turn.events = count
    engine.dispose()


def _debit(connection: Session | psycopg.Connection, n: int) -> None:
    if isinstance(connection, Session):
        connection.execute(_DEBIT, {"amount": 5000, "id": f"wallet-{n % 1000}"})
    else:
        connection.execute(_DEBIT_RAW, (5000, f"wallet-{n % 1000}"))


def _event(n: int) -> Event:
    return Event(
        topic="payments", type="payment.received", key=f"wallet-{n % 1000}", version=n,
        payload={"amount_halala": 5000, "note": "x" * 160},
    )  # fmt: skip


_More = Callable[[Session | psycopg.Connection, int], None]
#: What else is done in the transaction, with the side's role.
_MORE: dict[str, tuple[str, _More]] = {
    "": ("baseline", lambda connection, n: None),
    " and another": ("peer", lambda connection, n: _debit(connection, n + 500)),
    " and record": ("", lambda connection, n: record(connection, _event(n))),
}
