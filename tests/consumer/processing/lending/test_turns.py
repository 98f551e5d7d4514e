"""A handler's concurrent tasks and threads exclude each other, as they would through PostgreSQL's locks."""

import asyncio
import time

import pytest
from sqlalchemy import func, select

from consumer.processing.lending import turns
from tests.consumer.processing.application import error, run
from tests.support.bank import ADD_NOTE, Wallet


@pytest.mark.parametrize("lock", ["row", "advisory"])
def test_tasks_lose_no_update(async_app, bank, lock):
    async def credit():
        async with async_app.database.begin() as session:
            if lock == "advisory":
                await session.execute(select(func.pg_advisory_xact_lock(1)))
            wallet = await session.get(Wallet, 1, with_for_update=lock == "row" or None)
            await asyncio.sleep(0.01)
            wallet.balance += 1

    async def work(event, session):
        await session.execute(ADD_NOTE, {"body": "enclosing"})
        await asyncio.gather(*(credit() for _ in range(5)))

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert bank.column("SELECT sum(balance) FROM wallets") == [5]


def test_threads_lose_no_update(sync_app, bank):
    def credit():
        with sync_app.Session.begin() as session:
            wallet = session.get(Wallet, 1, with_for_update=True)
            time.sleep(0.01)
            wallet.balance += 1

    async def credit_all():
        await asyncio.gather(*(asyncio.to_thread(credit) for _ in range(5)))

    assert sync_app.run(lambda event: asyncio.run(credit_all())) == ["applied"]
    assert bank.column("SELECT sum(balance) FROM wallets") == [5]


def test_one_task_rolls_back_while_others_commit(async_app, bank):
    async def add(body):
        async with async_app.database.begin() as session:
            await session.execute(ADD_NOTE, {"body": body})
            await asyncio.sleep(0.01)
            assert body != "b"

    async def work(event):
        await asyncio.gather(*map(add, "abc"), return_exceptions=True)

    assert run(bank, async_app.consumer(), work) == ["applied"]
    assert sorted(bank.notes) == ["a", "c"]


def test_tasks_that_wait_for_each_other_fail_by_name(async_app, bank, monkeypatch):
    monkeypatch.setattr(turns, "_WAIT_SECONDS", 0.05)

    async def add(both):
        async with async_app.database.begin() as session:
            await session.execute(ADD_NOTE, {"body": "a"})
            await both.wait()

    async def work(event):
        both = asyncio.Barrier(2)
        await asyncio.gather(add(both), add(both))

    assert run(bank, async_app.consumer(), work) == ["retry"]
    assert "another task" in error(bank)
