"""A mock payment gateway: ``python -m examples.orders.gateway``. It declines the card token "declined"."""

import json
import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.parse import urlsplit

Response = tuple[HTTPStatus, dict[str, str]]


class Gateway:
    """Executes charges and refunds, and repeats its response to an idempotency key that it has seen."""

    def __init__(self) -> None:
        self.cents: Counter[str] = Counter()  # charges minus refunds, by order
        self._orders: dict[str, str] = {}  # by charge ID
        self._responses: dict[str, Response] = {}  # by idempotency key

    def respond(self, path: str, body: dict[str, Any], key: str | None) -> Response:
        if key in self._responses:
            return self._responses[key]
        execute = {"/charges": self._charge, "/refunds": self._refund}[path]
        response = execute(body)
        if key:
            self._responses[key] = response
        return response

    def _charge(self, body: dict[str, Any]) -> Response:
        if body["card_token"] == "declined":
            return HTTPStatus.PAYMENT_REQUIRED, {}
        charge_id = f"ch_{len(self._orders) + 1}"
        self._orders[charge_id] = body["order"]
        self.cents[body["order"]] += body["amount_cents"]
        return HTTPStatus.CREATED, {"id": charge_id}

    def _refund(self, body: dict[str, Any]) -> Response:
        self.cents[self._orders[body["charge"]]] -= body["amount_cents"]
        return HTTPStatus.CREATED, {}


@contextmanager
def serve(gateway: Gateway, port: int = 0) -> Iterator[str]:
    """Serve one request at a time in a thread, and yield the URL. Port 0 selects a free port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status, result = gateway.respond(self.path, body, self.headers["Idempotency-Key"])
            with suppress(ConnectionError):  # the caller was killed
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(result).encode())

    with HTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


if __name__ == "__main__":
    address = urlsplit(os.environ.get("GATEWAY_URL", "http://127.0.0.1:28080"))
    with suppress(KeyboardInterrupt), serve(Gateway(), address.port or 80):
        threading.Event().wait()
