"""The Flask example's views, consumer and tests."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable

import pytest
from consumer.flask import init_app
from sqlalchemy import Engine, select

from consumer import Consumer
from examples.flask.app import create_app, loyalty, reward_order
from examples.flask.models import Award, db
from examples.flask.test_orders import app, test_order_earns_points_once  # noqa: F401  # pytest collects them here
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.waiting import eventually


def awards(engine: Engine) -> list[int]:
    with engine.connect() as connection:
        return list(connection.scalars(select(Award.points).order_by(Award.points)))


@pytest.mark.long
@pytest.mark.parametrize("integration", ["database", "init_app"])
def test_view_and_handler_award_points(
    integration: str, outbox_engine: Engine, outbox_run: Callable[..., Counter[str]]
) -> None:
    flask_app, consumer = create_app(outbox_engine.url), loyalty
    assert loyalty.database is db
    if integration == "init_app":
        consumer = Consumer("loyalty", topics=["orders"])
        consumer.on("order.placed")(reward_order)
        init_app(consumer, flask_app)
    assert flask_app.test_cli_runner().invoke(args="create-tables").exit_code == 0
    client = flask_app.test_client()
    assert client.post("/orders", data={"customer": "ali", "amount_cents": 500}).status_code == 204
    assert client.post("/orders", data={"customer": "ali", "amount_cents": "many"}).status_code == 400
    assert client.post("/customers/ali/awards", data={"points": 9}).status_code == 204
    assert outbox_run(consumer) == {"applied": 1}
    assert awards(outbox_engine) == [5, 9]
    with flask_app.app_context():
        db.engine.dispose()


@pytest.mark.long
def test_consumer_command_runs_handlers_in_threads(
    outbox_engine: Engine, database_url: str, redis_url: str, prefix: str, outbox_run: Callable[..., Counter[str]]
) -> None:
    flask_app = create_app(outbox_engine.url)
    with flask_app.app_context():
        db.create_all()
        for points in range(1, 21):
            flask_app.test_client().post("/orders", data={"customer": f"c{points}", "amount_cents": points * 100})
        db.engine.dispose()
    outbox_run()  # publishes
    environment = os.environ | {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    command = [sys.executable, "-m", "consumer", "run", "examples.flask.wsgi:loyalty", "--concurrency", "3"]
    with forkserver.Child(command, cwd=ROOT, env=environment) as process:
        try:
            eventually(lambda: len(awards(outbox_engine)) >= 20, 60)
        finally:
            process.terminate()
    assert (process.returncode, awards(outbox_engine)) == (0, list(range(1, 21)))
