"""A producer's test on SQLite, without PostgreSQL or Redis."""

from collections.abc import AsyncIterator, Iterator

import pytest
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel import SQLModel
from sqlmodel.ext.asyncio.session import AsyncSession

from examples.fastapi.app import app, get_session
from outbox.testing import capture


async def sqlite_session() -> AsyncIterator[AsyncSession]:
    engine = create_async_engine("sqlite+aiosqlite://")
    try:
        async with engine.begin() as connection:
            await connection.run_sync(SQLModel.metadata.create_all)
        async with AsyncSession(engine) as session:
            yield session
    finally:
        await engine.dispose()


@pytest.fixture
def client() -> Iterator[TestClient]:
    app.dependency_overrides[get_session] = sqlite_session
    yield TestClient(app)  # outside a `with` block, it does not run the lifespan
    app.dependency_overrides.clear()


def test_order_records_an_event(client: TestClient) -> None:
    with capture() as events:
        client.post("/orders", json={"customer": "ali", "amount_halala": 500})
    assert [(event.type, event.key) for event in events] == [("order.placed", "ali")]
