"""Asks a process how it is, as an orchestrator does."""

from __future__ import annotations

import http.client
import json
import socket
from typing import Any


def free_port() -> int:
    """A port of 127.0.0.1 that nobody listens at."""
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return int(one.getsockname()[1])


def asked(port: int, path: str, timeout_seconds: float = 2, method: str = "GET") -> tuple[int, bytes]:
    """Status and body. A probe gives up after `timeout_seconds`, and so does this.

    Raises:
        OSError: there is no answer.
    """
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_seconds)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def health(port: int, path: str = "/livez") -> tuple[int, dict[str, dict[str, Any]]]:
    """Status, and the loops by name.

    Raises:
        OSError: there is no answer.
    """
    status, body = asked(port, path)
    found = json.loads(body)
    assert found["status"] == ("ok" if status == 200 else "failing")
    return status, {loop["name"]: loop for loop in found["loops"]}
