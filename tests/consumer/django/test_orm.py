"""Django's connection for `record` and `first_time`; Django's ORM in a handler."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from psycopg import sql

from consumer import Consumer, first_time
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from outbox import Event, NoTransaction, record
from outbox.envelope import uuid7
from outbox.postgres import connections as postgres_connections
from outbox.transport import Delivery

APPLIED, RETRY = Outcome.APPLIED, Outcome.RETRY
SEEN = datetime.datetime(2026, 7, 1, 12, 30, tzinfo=datetime.UTC)


def event(**more: Any) -> Event:
    return Event(topic="orders", type="order.placed", key="ali", payload={"amount_cents": 500}, **more)


def count(url: str, table: str) -> int:
    with psycopg.connect(url) as connection:
        return len(connection.execute(sql.SQL("SELECT FROM {}").format(sql.Identifier(table))).fetchall())


# --- recording -----------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_events_are_in_djangos_transaction(django_database_url: str) -> None:
    from django.db import connection, transaction

    with transaction.atomic():
        record(connection, event(headers={"a": "b"}))
        with pytest.raises(ZeroDivisionError), transaction.atomic():  # a savepoint
            record(connection, event())
            assert first_time(connection, "hooks", "1")
            raise ZeroDivisionError
        assert first_time(connection, "hooks", "1")
        assert count(django_database_url, "outbox") == 0
    assert count(django_database_url, "outbox") == 1
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        record(connection, event())
        raise ZeroDivisionError
    assert count(django_database_url, "outbox") == 1


@pytest.mark.long
def test_record_requires_a_usable_transaction(django_database_url: str) -> None:
    from django.db import connection, transaction

    with pytest.raises(NoTransaction, match=r"Django: `with transaction.atomic\(\)`"):
        record(connection, event())
    with transaction.atomic():
        with pytest.raises(ZeroDivisionError), transaction.atomic(savepoint=False):
            raise ZeroDivisionError
        with pytest.raises(transaction.TransactionManagementError):  # as Django's own statements do
            record(connection, event())
    assert count(django_database_url, "outbox") == 0


# --- handling ------------------------------------------------------------------------------------------------------


class Shop:
    """A consumer of one type, whose handler is passed with the events."""

    def __init__(self, url: str) -> None:
        self.url, self.work = url, lambda: None
        self.engine = postgres_connections.engine(url, "test")
        self.consumer = Consumer("shop", topics=["orders"], database="default")
        self.consumer.on("order.placed")(lambda event: self.work())
        self.processor = Processor(self.consumer, self.engine)

    def __call__(self, work: Callable[[], object]) -> Outcome:
        self.work = work  # type: ignore[assignment]
        fields = {"id": str(uuid7()), "type": "order.placed", "subject": "ali", "data": "{}"}
        (outcome,) = self.processor.process(
            [Delivery("orders", "1-0", {n.encode(): v.encode() for n, v in fields.items()})]
        )
        return outcome

    @property
    def failures(self) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url) as connection:
            return connection.execute(
                "SELECT error_class, attempts, error FROM message_failures ORDER BY id"
            ).fetchall()


@pytest.fixture
def shop(django_database_url: str) -> Iterator[Shop]:
    made = Shop(django_database_url)
    yield made
    made.processor.close()
    made.engine.dispose()


def total(customer: str = "ali") -> Any:
    from examples.django.orders.models import Total

    return Total.objects.create(customer=customer, amount_cents=1, last_order_at=SEEN)


@pytest.mark.long
def test_orm_writes_commit_with_the_ledger_row(shop: Shop) -> None:
    from django.db import connection

    def fail() -> None:
        total("omar")
        raise ZeroDivisionError

    def see() -> None:
        total()
        assert count(shop.url, "orders_total") == 0  # others do not see it yet
        record(connection, event())

    assert shop(fail) == RETRY
    assert (count(shop.url, "orders_total"), count(shop.url, "processed_messages")) == (0, 1)
    assert shop(see) == APPLIED
    assert (count(shop.url, "orders_total"), count(shop.url, "processed_messages")) == (1, 2)
    assert count(shop.url, "outbox") == 1


@pytest.mark.long
def test_savepoints_and_server_side_cursors(shop: Shop) -> None:
    from django.db import IntegrityError, transaction

    from examples.django.orders.models import Total

    @transaction.atomic
    def work() -> None:
        total()
        with pytest.raises(IntegrityError), transaction.atomic():
            total()
        total("omar")
        assert len(list(Total.objects.select_for_update().iterator(chunk_size=1))) == 2  # a server-side cursor

    assert shop(work) == APPLIED
    assert count(shop.url, "orders_total") == 2


@pytest.mark.long
def test_server_side_cursors_with_server_side_binding(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    from django.db import connections

    from examples.django.orders.models import Total

    monkeypatch.setitem(connections.settings["default"]["OPTIONS"], "server_side_binding", True)
    found = []
    assert shop(lambda: (total(), found.extend(Total.objects.iterator()))) == APPLIED
    assert [each.customer for each in found] == ["ali"]


@pytest.mark.long
def test_errors_are_classified_as_without_django(shop: Shop) -> None:
    from django.db import connection

    def deadlock() -> None:
        with connection.cursor() as cursor:
            cursor.execute("DO $$ BEGIN RAISE 'for the sake of another' USING ERRCODE = '40P01'; END $$")

    assert shop(lambda: (total(), total())) == RETRY
    ((name, attempts, error),) = shop.failures
    assert (name, attempts) == ("UniqueViolation", 1)
    assert "ali" not in error  # values are not stored
    shop(deadlock)
    assert [(name, attempts) for name, attempts, _ in shop.failures][1:] == [("DeadlockDetected", 0)]
