"""Cancelled producer tasks and idle connections."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from sqlalchemy import event as hooks
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record_async
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually
from tests.support.wallet import TABLES, TOPIC, wallet


@pytest.mark.long
def test_cancelled_producers_record_events_only_with_their_business_data(
    database_url: str, redis_url: str, prefix: str
) -> None:
    """Cancel a third of 300 tasks at random times, with 100 ms of response latency.

    The business row and its event commit atomically. No connection leaks, stays in a transaction or returns another
    query's result.
    """
    chance = random.Random(49)
    with Proxy(port_of(database_url)) as proxy, RelayHarness(database_url, redis_url, prefix) as harness:
        harness.db.execute(TABLES + "; CREATE TABLE public.orders (event_id uuid PRIMARY KEY, n int)")
        proxy.delay_seconds = 0.1
        url = through(proxy, database_url).replace("postgresql://", "postgresql+psycopg://")
        committed: set[str] = set()

        async def order(engine: Any, n: int) -> None:
            async with AsyncSession(engine) as session:
                event = Event(topic=TOPIC, type="credited", key=f"k{n}", payload={"amount": "1.00"})
                await session.execute(text("INSERT INTO public.orders VALUES (:id, :n)"), {"id": event.id, "n": n})
                await record_async(session, event)
                assert (await session.execute(text("SELECT :n"), {"n": str(n)})).scalar_one() == str(n)
                await session.commit()
            committed.add(str(event.id))

        async def main() -> None:
            engine = create_async_engine(url, pool_size=20, max_overflow=0)
            checked_out = []
            hooks.listen(engine.sync_engine, "checkout", lambda *_: checked_out.append(1))
            for start in range(0, 300, 60):
                tasks = [asyncio.create_task(order(engine, n)) for n in range(start, start + 60)]

                async def cancel(task: asyncio.Task[None]) -> None:
                    await asyncio.sleep(chance.uniform(0, 1.5))
                    task.cancel()

                cancelling = [asyncio.create_task(cancel(task)) for task in tasks[::3]]
                found = await asyncio.gather(*tasks, return_exceptions=True)
                await asyncio.gather(*cancelling)
                assert {type(error) for error in found} <= {type(None), asyncio.CancelledError}
            proxy.delay_seconds = 0.0
            await asyncio.gather(*(order(engine, n) for n in range(300, 320)))  # every connection is good
            assert engine.sync_engine.pool.checkedout() == 0  # type: ignore[attr-defined]
            assert len(checked_out) >= 320 - 100
            await engine.dispose()

        asyncio.run(main())
        idle_query = (
            "SELECT count(*) FROM pg_stat_activity "
            "WHERE state LIKE 'idle in transaction%%' AND datname = current_database()"
        )
        eventually(lambda: harness.one(idle_query) == 0)
        recorded = {str(row[0]) for row in harness.db.execute("SELECT event_id FROM public.outbox")}
        assert recorded == {str(row[0]) for row in harness.db.execute("SELECT event_id FROM public.orders")}
        assert committed <= recorded
        assert 200 <= len(committed) < 320
        relay = harness.relay()
        settings = ConsumerSettings(
            database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.05  # type: ignore[arg-type]
        )  # fmt: skip
        worker = Worker(wallet(), settings)

        def applied() -> bool:
            relay.run_once()
            worker.run_once()
            return harness.one("SELECT count(*) FROM public.processed_messages") == len(recorded)

        eventually(applied)
        worker.close()
        assert harness.one("SELECT count(*), count(DISTINCT event_id) FROM public.effects") == (len(recorded),) * 2


@pytest.mark.long
def test_no_pool_has_threads_that_can_die(database_url: str, redis_url: str, prefix: str) -> None:
    """psycopg-pool is not used, and connections that close while idle are replaced."""
    program = (
        "import sys, outbox.cli.application, consumer.cli.application, consumer.testing;"
        "sys.exit('psycopg_pool' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
    with RelayHarness(database_url, redis_url, prefix) as harness:
        harness.db.execute(TABLES)
        relay = harness.relay()
        settings = ConsumerSettings(
            database_url=database_url, redis_url=redis_url, key_prefix=prefix, block_seconds=0.05  # type: ignore[arg-type]
        )  # fmt: skip
        worker = Worker(wallet(), settings)
        for number in (5, 10):  # F5, and again after all of them are gone
            harness.write(5, payload={"amount": "50.00"})

            def applied(number: int = number) -> bool:
                for run_once in (relay.run_once, worker.run_once):
                    with suppress(Exception):
                        run_once()
                return harness.one("SELECT count(*) FROM public.effects") == number

            eventually(applied)
            with psycopg.connect(database_url, autocommit=True) as outside:
                outside.execute("""
                    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                    WHERE datname = current_database() AND application_name ~ '^(consumer|outbox)'
                """)
        worker.close()
        assert harness.one("SELECT balance FROM public.accounts") == 500
