"""HTTP probes and local ports."""

from __future__ import annotations

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any


def free_port() -> int:
    """Return an unused port on 127.0.0.1."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextmanager
def reserved_port() -> Iterator[int]:
    """Yield a port on 127.0.0.1 for a server that sets SO_REUSEADDR. Linux assigns it to no other socket meanwhile."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield int(holder.getsockname()[1])


def refusing_port() -> int:
    """Return a port on 127.0.0.1 that refuses connections. It stays reserved, so no other test can listen on it."""
    return int(_reserved_socket().getsockname()[1])


@cache
def _reserved_socket() -> socket.socket:
    reserved = socket.socket()
    reserved.bind(("127.0.0.1", 0))
    return reserved


def http_request(port: int, path: str, timeout_seconds: float = 30, method: str = "GET") -> tuple[int, bytes]:
    """Return the response status and body. Raises OSError if there is no response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_seconds)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def health(port: int, path: str = "/livez") -> tuple[int, dict[str, dict[str, Any]]]:
    """Return a probe's status code and the loops by name. Raises OSError if there is no response."""
    status, body = http_request(port, path)
    report = json.loads(body)
    assert report["status"] == ("ok" if status == 200 else "failing")
    return status, {loop["name"]: loop for loop in report["loops"]}
