"""A TCP proxy that adds latency to PostgreSQL connections without limiting their throughput.

It runs in its own process, so it does not compete with the measured code for the GIL. The whole round-trip delay is
applied to requests, because each timer adds its own overshoot. Pipelined requests are delayed concurrently, as on a
network.
"""

from __future__ import annotations

import select
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
from sqlalchemy import make_url


@contextmanager
def delayed(url: str, seconds: float) -> Iterator[tuple[str, int]]:
    """Run a proxy that adds `seconds` to each round trip to `url`; yield its URL and process ID."""
    target = make_url(url)
    command = [sys.executable, "-m", __name__, str(target.host), str(target.port), str(seconds)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=Path(__file__).parents[1]
    ) as process:
        assert process.stdout is not None
        proxy = target.set(host="127.0.0.1", port=int(process.stdout.readline()))
        yield proxy.render_as_string(hide_password=False), process.pid


def round_trip_ms(url: str) -> float:
    """Return the median duration of ``SELECT 1``, which includes the proxy's overhead."""
    durations = []
    with psycopg.connect(url, autocommit=True) as db:
        for _ in range(100):
            started = time.perf_counter()
            db.execute("SELECT 1")
            durations.append(time.perf_counter() - started)
    return 1000 * statistics.median(durations)


def _forward(source: socket.socket, target: socket.socket, seconds: float) -> None:
    pending: deque[tuple[float, bytes]] = deque()  # due time, data
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            # select has microsecond timeouts; epoll, and therefore asyncio, rounds up to milliseconds.
            timeout = max(0.0, pending[0][0] - time.monotonic()) if pending else None
            if select.select([source], [], [], timeout)[0]:
                if not (data := source.recv(65536)):
                    break
                pending.append((time.monotonic() + seconds, data))
            while pending and pending[0][0] <= time.monotonic():
                target.sendall(pending.popleft()[1])
        target.sendall(b"".join(data for _, data in pending))
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _serve(client: socket.socket, address: tuple[str, int], seconds: float) -> None:
    with client, socket.create_connection(address) as server:
        responses = threading.Thread(target=_forward, args=(server, client, 0.0), daemon=True)
        responses.start()
        _forward(client, server, seconds)
        responses.join()


def main(host: str, port: str, seconds: str) -> None:
    """Print the listening port, then serve until standard input closes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print(listener.getsockname()[1], flush=True)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            arguments = (listener.accept()[0], (host, int(port)), float(seconds))
            threading.Thread(target=_serve, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
