"""A mock mail server and payment API: ``python -m examples.effects.servers``.

Both store requests in memory. Tests can block a request in order to kill the caller at that point.
"""

from __future__ import annotations

import asyncio
import email
import json
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Literal
from urllib.parse import parse_qs, urlsplit

from aiosmtpd.smtp import SMTP

Phase = Literal["before", "after"]


class RequestBlocker:
    """Blocks requests before or after they take effect, until released."""

    def __init__(self) -> None:
        self.phase: Phase | None = None
        self.arrived = threading.Event()
        self.released = threading.Event()

    def wait(self, phase: Phase) -> None:
        if self.phase == phase:
            self.arrived.set()
            assert self.released.wait(60)

    def release(self) -> None:
        self.phase = None
        self.released.set()


class PaymentApi:
    """Serves ``POST /charges`` (with an Idempotency-Key) and ``POST /payouts`` (without one).

    Args:
        port: 0 selects a free port.
        log: Called with a description of each POST request.

    Attributes:
        charges: Executed charges, in order.
        payouts: Executed payouts, in order.
        calls: The number of POST requests received.
        drop_responses: If true, execute each POST request and close the connection without responding.
    """

    def __init__(self, host: str = "127.0.0.1", port: int = 0, log: Callable[[str], object] = lambda _: None) -> None:
        self.charges: list[dict[str, Any]] = []
        self.payouts: list[dict[str, Any]] = []
        self.calls = 0
        self.drop_responses = False
        self.blocker = RequestBlocker()
        self._keys: dict[str, dict[str, Any]] = {}
        self._lock = threading.Lock()
        self._log = log
        api = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                result = api.execute(self.path, body, self.headers["Idempotency-Key"])
                if not api.drop_responses:
                    self._respond(201, result)

            def do_GET(self) -> None:
                (reference,) = parse_qs(urlsplit(self.path).query)["reference"]
                self._respond(200, [payout for payout in api.payouts if payout["reference"] == reference])

            def _respond(self, status: int, value: object) -> None:
                data = json.dumps(value).encode()
                try:
                    self.send_response(status)
                    self.send_header("Content-Length", str(len(data)))
                    self.end_headers()
                    self.wfile.write(data)
                except ConnectionError:
                    pass  # tests kill the caller during a request

            def log_message(self, *_: object) -> None: ...

        self._server = ThreadingHTTPServer((host, port), Handler)
        self.url = f"http://{host}:{self._server.server_port}"

    @contextmanager
    def running(self) -> Iterator[None]:
        """Serve in a thread, and release blocked requests on exit."""
        thread = threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True)
        thread.start()
        try:
            yield
        finally:
            self.blocker.release()
            self._server.shutdown()
            thread.join()
            self._server.server_close()

    def execute(self, path: str, body: dict[str, Any], key: str | None) -> dict[str, Any]:
        with self._lock:
            self.calls += 1
        self.blocker.wait("before")
        with self._lock:
            records = self.charges if path == "/charges" else self.payouts
            result = self._keys.get(key) if key else None
            replayed = result is not None
            if result is None:
                result = {"id": f"{path[1:3]}_{len(records) + 1}", **body}
                records.append(result)
                if key:
                    self._keys[key] = result
        self._log(f"{path} {result}" + (" (replayed: idempotency key already used)" if replayed else ""))
        self.blocker.wait("after")
        return result


class Mailbox:
    """An SMTP server that stores the messages it accepts.

    Args:
        port: 0 selects a free port.
        log: Called with a description of each message.

    Attributes:
        refused: SMTP error replies by recipient address.
    """

    def __init__(self, host: str = "127.0.0.1", port: int = 0, log: Callable[[str], object] = lambda _: None) -> None:
        self.refused: dict[str, str] = {}
        self.messages: list[Message] = []
        self.blocker = RequestBlocker()
        self.host, self.port = host, port
        self._log = log

    @contextmanager
    def running(self) -> Iterator[None]:
        """Serve in a thread. aiosmtpd's Controller is unsuitable because it requires a fixed port."""
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(loop.create_server(lambda: SMTP(self, loop=loop), self.host, self.port))
        self.port = server.sockets[0].getsockname()[1]
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self.blocker.release()
            loop.call_soon_threadsafe(server.close)
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any) -> str:
        if address in self.refused:
            return self.refused[address]
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:
        message = email.message_from_bytes(envelope.content)
        self.messages.append(message)
        self._log(f"mail to {message['To']}: {message['Subject']}, {message['Message-ID']}")
        await asyncio.to_thread(self.blocker.wait, "after")
        return "250 OK"


def main() -> None:
    """Serve at SMTP_HOST, SMTP_PORT and PAYMENTS_URL, and print each request."""
    url = urlsplit(os.environ["PAYMENTS_URL"])
    api = PaymentApi(url.hostname or "127.0.0.1", url.port or 80, log=_print)
    box = Mailbox(os.environ["SMTP_HOST"], int(os.environ["SMTP_PORT"]), log=_print)
    with suppress(KeyboardInterrupt), api.running(), box.running():
        _print(f"SMTP server at {box.host}:{box.port}, payment API at {api.url}; press Ctrl-C to stop")
        threading.Event().wait()


def _print(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    main()
