"""The shared workload: update one wallet and commit."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from typing import Any

import psycopg

WALLETS, AMOUNT = 1000, 5000
#: PostgreSQL timestamps the last job, so timing does not depend on the poll interval.
CREDIT = """
    UPDATE wallet
    SET balance = balance + %s, last_at = clock_timestamp()
    WHERE id = %s
"""
#: The batch form, which takes arrays of wallet IDs and amounts.
CREDIT_MANY = """
    UPDATE wallet
    SET balance = balance + batch.amount, last_at = clock_timestamp()
    FROM (
        SELECT id, sum(amount) AS amount FROM unnest(%s::text[], %s::bigint[]) AS batch (id, amount) GROUP BY id
    ) AS batch
    WHERE wallet.id = batch.id
"""
_CREATE = """
    CREATE TABLE IF NOT EXISTS wallet (
        id text PRIMARY KEY, balance bigint NOT NULL, version bigint, last_at timestamptz)
"""
_NOTE = "x" * 160
_thread_local = threading.local()


def jobs(count: int) -> Iterator[tuple[str, int, str]]:
    """Yield the arguments of `count` jobs of about 200 bytes each, cycling through the wallets."""
    for number in range(count):
        yield f"wallet-{number % WALLETS}", AMOUNT, _NOTE


def credit(wallet: str, amount_halala: int, note: str) -> None:
    """Credit a wallet on a thread-local autocommit connection, so that a job costs one round trip."""
    if not hasattr(_thread_local, "connection"):
        _thread_local.connection = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
    _thread_local.connection.execute(CREDIT, (amount_halala, wallet))


def reset_wallets(connection: psycopg.Connection[Any]) -> None:
    """Create the wallets with zero balances. They stay locked until any enclosing transaction ends."""
    with connection.transaction():
        connection.execute(_CREATE)
        connection.execute("LOCK TABLE wallet IN EXCLUSIVE MODE")
        connection.execute("DELETE FROM wallet")
        connection.execute("INSERT INTO wallet SELECT 'wallet-' || n, 0 FROM generate_series(0, %s) n", (WALLETS - 1,))
        connection.execute("ANALYZE wallet")


def discrepancies(connection: psycopg.Connection[Any], count: int) -> str:
    """Describe losses and duplicates among `count` jobs, comparing per wallet so that they cannot cancel out."""
    expected = {f"wallet-{n}": AMOUNT * len(range(n, count, WALLETS)) for n in range(WALLETS)}
    found = dict(connection.execute("SELECT id, balance FROM wallet").fetchall())
    lost = sum(max(0, balance - found[wallet]) for wallet, balance in expected.items()) // AMOUNT
    twice = sum(max(0, found[wallet] - balance) for wallet, balance in expected.items()) // AMOUNT
    return ", ".join([f"{lost} lost"] * bool(lost) + [f"{twice} applied twice"] * bool(twice))
