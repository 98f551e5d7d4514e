"""The webhook example, against an endpoint on the loopback interface."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import httpx
import psycopg
import pytest

from examples import webhook
from outbox import Event, record


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[str, str]]]:
    """The key and type of each request. An event's payload lists the statuses that the endpoint returns for it."""
    received: list[tuple[str, str]] = []

    class Endpoint(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            statuses = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            request = self.headers["Idempotency-Key"], self.headers["Event-Type"]
            status = statuses[received.count(request)]
            received.append(request)
            self.send_response(status)
            if status == 429:
                self.send_header("Retry-After", "900")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Endpoint) as server, httpx.Client(trust_env=False) as client:
        monkeypatch.setenv("WEBHOOK_URL", f"http://127.0.0.1:{server.server_port}/")
        monkeypatch.setattr(webhook, "client", client)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield received
        server.shutdown()


@pytest.mark.long
def test_forwards_every_type(database_url: str, outbox_run: Callable[..., Any], requests: list[Any]) -> None:
    statuses = {"paid": [200], "limited": [429, 200], "down": [503, 204], "invalid": [422]}
    events = [Event(topic="orders", type=kind, payload=payload) for kind, payload in statuses.items()]
    with psycopg.connect(database_url, autocommit=True) as connection:
        with connection.transaction():
            record(connection, *events)
        assert outbox_run(webhook.app) == {"applied": 1, "retry": 2, "dead": 1}
        waiting = connection.execute("""
            SELECT type, attempts, round(extract(epoch FROM next_attempt_at - last_failed_at), -1)
            FROM message_failures ORDER BY id
        """)
        assert waiting.fetchall() == [("limited", 0, 900), ("down", 0, 30)]
        connection.execute("UPDATE message_failures SET next_attempt_at = now()")
        assert outbox_run(webhook.app) == {"applied": 2}
        assert connection.execute("SELECT type, reason FROM dead_letters").fetchall() == [("invalid", "rejected")]
    assert sorted(requests) == sorted((str(event.id), event.type) for event in events for _ in statuses[event.type])
