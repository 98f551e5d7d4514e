"""The FastAPI example's endpoints, consumer and tests."""

from __future__ import annotations

import runpy

import psycopg
import pytest
from fastapi.testclient import TestClient

from examples.fastapi import app as example
from examples.fastapi.test_orders import database, test_order_earns_points_once  # noqa: F401  # pytest collects them here
from tests.support.waiting import eventually


@pytest.mark.long
def test_endpoint_and_handler_award_points(
    database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name, value in {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}.items():
        monkeypatch.setenv(name, value)
    app = runpy.run_path(example.__file__)["app"]  # the module reads DATABASE_URL on import
    monkeypatch.delenv("DATABASE_URL")  # the relay and the consumer take it from the engine
    with TestClient(app) as http, psycopg.connect(database_url, autocommit=True) as connection:
        assert http.post("/orders", json={"customer": "ali", "amount_cents": 500}).status_code == 204
        assert http.post("/orders", json={"customer": "ali", "amount_cents": -1}).status_code == 422
        assert http.post("/customers/ali/awards", json={"points": 9}).status_code == 204
        eventually(lambda: connection.execute("SELECT FROM processed_messages").rowcount, 60)
        assert connection.execute("SELECT points FROM award ORDER BY points").fetchall() == [(5,), (9,)]
    assert "separate_commit" not in [getattr(each, "action", None) for each in caplog.records]
