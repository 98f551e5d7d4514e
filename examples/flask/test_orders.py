"""Tests on SQLite, without PostgreSQL or Redis."""

from collections.abc import Iterator

import pytest
from flask import Flask
from sqlalchemy import select

from consumer.testing import Rehearsal
from examples.flask.app import create_app, loyalty
from examples.flask.models import Award, db
from outbox.testing import capture


@pytest.fixture
def app() -> Iterator[Flask]:
    app = create_app("sqlite://")
    with app.app_context():
        db.create_all()
        yield app


def test_order_earns_points_once(app: Flask) -> None:
    with capture() as events:
        app.test_client().post("/orders", data={"customer": "ali", "amount_cents": 500})
    assert [(event.type, event.key) for event in events] == [("order.placed", "ali")]

    Rehearsal(loyalty).deliver(*events)  # delivers each event twice
    assert db.session.scalars(select(Award.points)).all() == [5]
