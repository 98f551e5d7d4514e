"""Under `eager`, a task that enqueues itself runs to the end of its chain, or fails with the cause."""

import asyncio
import inspect
from datetime import timedelta

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from consumer import Consumer
from consumer.testing import eager, eager_chains
from outbox import context
from outbox.errors import HandlerMisuse

Session = sessionmaker(create_engine("sqlite://"))


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(eager_chains, "MAX_LENGTH", 5)
    return Consumer("billing", queues=["billing"])


@pytest.mark.long
def test_chain_with_delays_runs_to_its_end_without_nesting(app):
    depths = {}

    @app.task
    def export(page: int):
        if page < 5:
            with Session.begin() as session:
                export.using(run_at=timedelta(seconds=1)).enqueue(session, page + 1)
        depths[page] = len(inspect.stack(0))

    with eager(), Session.begin() as session:
        export.enqueue(session, 1)
    assert list(depths) == [1, 2, 3, 4, 5]
    assert len(set(depths.values())) == 1


@pytest.mark.parametrize("calls", [1, 2])
def test_endless_chain_names_its_cause(app, calls):
    charges = []

    @app.task
    def charge():
        charges.append(1)
        for _ in range(calls):
            charge.using(run_at=timedelta(days=30)).enqueue(None)

    with eager():
        for total in 5, 10:
            with pytest.raises(HandlerMisuse, match="charge has enqueued itself.*run_at"):
                charge.enqueue(None)
            assert len(charges) == total


@pytest.mark.parametrize("from_coroutine", [False, True])
def test_endless_chain_through_an_async_task_names_its_cause(app, from_coroutine):
    @app.task
    async def ping():
        await pong.enqueue_async(None)

    @app.task
    def pong():
        ping.enqueue(None)

    with eager(), pytest.raises(HandlerMisuse, match="ping has enqueued itself"):
        asyncio.run(ping.enqueue_async(None)) if from_coroutine else ping.enqueue(None)


def test_calls_keep_their_order_and_context_and_survive_a_failure(app):
    visited = []

    @app.task
    def visit(path: str):
        visited.append((path, context.get("tenant")))
        for step in "abcdef" if len(path) < 2 else "":
            with context.bind(tenant=step):
                visit.enqueue(None, path + step)
        if path == "a":
            raise LookupError

    with eager(), pytest.raises(LookupError):
        visit.enqueue(None, "")
    assert [path for path, _ in visited[:4]] == ["", "a", "aa", "ab"]
    assert len(visited) == 1 + 6 + 6 * 6
    assert all(tenant == path[-1] for path, tenant in visited[1:])


def test_call_from_a_coroutine_that_outlives_its_task_runs(app):
    ran, background = [], []

    @app.task
    async def poll(is_first: bool):
        ran.append(is_first)
        if is_first:
            background.append(asyncio.create_task(poll.enqueue_async(None, False)))

    async def scenario():
        await poll.enqueue_async(None, True)
        await background[0]

    with eager():
        asyncio.run(scenario())
    assert ran == [True, False]
