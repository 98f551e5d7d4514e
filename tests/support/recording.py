"""Models and queries for writer tests."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg import sql
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from outbox import Event


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


def event(n: int = 1, **fields: Any) -> Event:
    return Event(**{"topic": "payments", "type": "credited", "key": "A", "payload": {"n": n}, **fields})


def rows(url: str, columns: str = "event_id, key, version, type, data") -> list[tuple[Any, ...]]:
    with psycopg.connect(url) as connection:
        return connection.execute(sql.SQL(f"SELECT {columns} FROM outbox ORDER BY position")).fetchall()  # noqa: S608 - ours


def balance(url: str) -> int:
    with psycopg.connect(url) as connection:
        row = connection.execute("SELECT balance FROM accounts").fetchone()
    assert row is not None
    return int(row[0])
