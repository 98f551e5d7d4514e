"""The server versions that tests run on."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from outbox.embedded import redis_servers

#: The server that tests use unless they name another.
DEFAULT_SERVER = "valkey9"
#: Set by `make matrix`: the PostgreSQL directory and the Redis program for the servers that tests start themselves.
MATRIX_POSTGRES, MATRIX_REDIS = (
    Path(os.environ[name]) if name in os.environ else None for name in ("MATRIX_POSTGRES", "MATRIX_REDIS")
)


def each_server(others: pytest.MarkDecorator) -> list[Any]:
    """Return a parameter for each key of `redis_servers`. All except the default server are marked with `others`."""
    return [pytest.param(name, marks=() if name == DEFAULT_SERVER else others) for name in sorted(redis_servers())]
