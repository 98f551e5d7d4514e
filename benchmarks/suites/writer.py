"""The cost of `record` in a transaction with one UPDATE.

The UPDATE is issued through a loaded ORM object, a Session statement or psycopg. A second UPDATE is measured for
comparison, as the minimum cost of an additional statement.

A Django producer compares `record` with a plain INSERT, an ORM insert and django-reliable-outbox. It runs in that
library's environment, and reports the median duration of a transaction. No relay runs.

Variants alternate in short slices, because COMMIT latency varies with other disk activity.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from importlib.metadata import version

import psycopg
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.harness.environments import Library, Unavailable
from benchmarks.harness.measure import Bench, Measurement
from benchmarks.harness.pipeline import deploy
from benchmarks.suites.outboxes import DJANGO, OURS
from outbox import Event, record
from outbox.postgres import schema

_DEBIT = text("UPDATE wallet SET balance = balance - :amount WHERE id = :id")
_DEBIT_RAW = "UPDATE wallet SET balance = balance - %s WHERE id = %s"
_SLICES = 5
_PRODUCER = Library("benchmarks.workload.producer_django")
#: This project's code comes from the checkout, and `record` needs these packages beside the driver.
_PEER_AND_OURS = replace(DJANGO, packages=(*DJANGO.packages, f"msgspec=={version('msgspec')}", "uuid-utils"))
_PEER = "django-reliable-outbox"
#: The roles of the Django producer's variants, other than "peer".
_ROLES = {"no event": "baseline", "`record`": ""}


class _Base(DeclarativeBase):
    pass


class _Wallet(_Base):
    __tablename__ = "wallet"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


def run(bench: Bench) -> None:
    """Measure one round, with 1% of the events per variant."""
    schema.upgrade(bench.postgres, "outbox")
    count = max(20, bench.events // 100 // _SLICES)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(bench.postgres))
    with psycopg.connect(bench.postgres) as connection:
        connection.execute("CREATE TABLE wallet (id text PRIMARY KEY, balance bigint NOT NULL DEFAULT 0)")
        connection.execute("INSERT INTO wallet SELECT 'wallet-' || n FROM generate_series(0, 999) n")
        connection.commit()

        def with_object(n: int, extra: _Extra) -> None:
            with Session(engine) as session, session.begin():
                session.get_one(_Wallet, f"wallet-{n % 1000}", with_for_update=True).balance -= 5000
                extra(session, n)

        def with_session(n: int, extra: _Extra) -> None:
            with Session(engine) as session, session.begin():
                _debit(session, n)
                extra(session, n)

        def with_psycopg(n: int, extra: _Extra) -> None:
            _debit(connection, n)
            extra(connection, n)
            connection.commit()

        clients = {"SQLAlchemy object": with_object, "SQLAlchemy statement": with_session, "psycopg": with_psycopg}
        for client, transaction in clients.items():
            for _, extra in _EXTRAS.values():
                for n in range(20):  # warm up the prepared and compiled statement caches
                    transaction(n, extra)
            for _ in range(_SLICES):
                for name, (role, extra) in bench.order(list(_EXTRAS.items())):
                    # A checkpoint would charge the next slice for full-page images.
                    with bench.measure(f"{client}: UPDATE{name}", role=role, flush=False) as measurement:
                        for n in range(count):
                            transaction(n, extra)
                        measurement.events = count
    engine.dispose()
    _measure_django(bench, count * _SLICES)


def _measure_django(bench: Bench, count: int) -> None:
    """Measure the Django producer. If the other library cannot be installed, its row has a note."""
    missing = []
    with deploy(bench, OURS) as pipeline:
        environment = pipeline.environment
        try:
            environment = _PEER_AND_OURS.environment(environment["DATABASE_URL"], bench.valkey)
        except Unavailable as error:
            missing.append(Measurement(f"Django: {_PEER}", "peer", note=str(error)))
        medians = json.loads(_PRODUCER.call(environment, str(count)))
    for name, seconds in medians.items():
        bench.measurements.append(Measurement(f"Django: {name}", _ROLES.get(name, "peer"), count, count * seconds))
    bench.measurements.extend(missing)


def _debit(connection: Session | psycopg.Connection, n: int) -> None:
    if isinstance(connection, Session):
        connection.execute(_DEBIT, {"amount": 5000, "id": f"wallet-{n % 1000}"})
    else:
        connection.execute(_DEBIT_RAW, (5000, f"wallet-{n % 1000}"))


def _event(n: int) -> Event:
    return Event(
        topic="payments",
        type="payment.received",
        key=f"wallet-{n % 1000}",
        version=n,
        payload={"amount_halala": 5000, "note": "x" * 160},
    )


_Extra = Callable[[Session | psycopg.Connection, int], None]
#: Maps a label suffix to the variant's role and its additional work in the transaction.
_EXTRAS: dict[str, tuple[str, _Extra]] = {
    "": ("baseline", lambda connection, n: None),
    " and a second UPDATE": ("peer", lambda connection, n: _debit(connection, n + 500)),
    " and record": ("", lambda connection, n: record(connection, _event(n))),
}
