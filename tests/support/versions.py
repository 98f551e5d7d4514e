"""Parameters that repeat a test on each installed Redis and Valkey version."""

from __future__ import annotations

from typing import Any

import pytest

from outbox.embedded import redis_servers

#: The server that tests use unless they name another.
DEFAULT_SERVER = "valkey9"


def each_server(others: pytest.MarkDecorator) -> list[Any]:
    """Return a parameter for each key of `redis_servers`. All except the default server are marked with `others`."""
    return [pytest.param(name, marks=() if name == DEFAULT_SERVER else others) for name in sorted(redis_servers())]
