"""Tests on SQLite, without PostgreSQL or Redis."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from sqlalchemy import Engine, NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel import Session, SQLModel, select

from consumer.testing import Rehearsal
from examples.fastapi.app import SessionLocal, app, engine, loyalty
from examples.fastapi.models import Award
from outbox.testing import capture


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Engine]:
    """Bind the application's sessions to SQLite, and return a synchronous engine for assertions."""
    path = tmp_path / "shop.db"
    database = create_engine(f"sqlite:///{path}", poolclass=NullPool)
    SQLModel.metadata.create_all(database)
    SessionLocal.configure(bind=create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=NullPool))
    yield database
    SessionLocal.configure(bind=engine)


def test_order_earns_points_once(database: Engine) -> None:
    client = TestClient(app)  # outside a `with` block, it does not run the lifespan
    with capture() as events:
        client.post("/orders", json={"customer": "ali", "amount_cents": 500})
    assert [(event.type, event.key) for event in events] == [("order.placed", "ali")]

    Rehearsal(loyalty).deliver(*events)  # delivers each event twice
    with Session(database) as session:
        assert session.exec(select(Award.points)).all() == [5]
