"""Network faults, injected by a proxy or by suspending a server."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Any

from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.proxy import Proxy

Fault = Callable[[], None]


def freeze(server: PostgresServer | ValkeyServer, seconds: float) -> None:
    """Suspend all processes of a server for `seconds`."""
    server.pause()
    try:
        time.sleep(seconds)
    finally:
        server.resume()


def connection_faults(
    what: str, proxy: Proxy, rng: random.Random, blackhole_seconds: tuple[float, ...]
) -> dict[str, Fault]:
    """Return network faults for the connections through a proxy.

    Args:
        blackhole_seconds: Durations for which all traffic is dropped; one is chosen at random.
    """

    def set_temporarily(seconds: float, **state: Any) -> None:
        defaults = {name: getattr(proxy, name) for name in state}
        for name, value in state.items():
            setattr(proxy, name, value)
        time.sleep(seconds)
        for name, value in defaults.items():
            setattr(proxy, name, value)

    def dropped() -> None:
        set_temporarily(0.5, drop_replies=True)
        proxy.cut()

    def blackhole() -> None:
        set_temporarily(rng.choice(blackhole_seconds), deaf=True)
        proxy.cut()

    def slow() -> None:
        delay = rng.uniform(0.05, 0.5)
        set_temporarily(2, delay_seconds=delay, delay_requests_seconds=delay)

    return {
        f"{what} connections cut": proxy.cut,
        f"{what} replies dropped": dropped,
        f"{what} unresponsive": blackhole,
        f"{what} slow": slow,
    }
