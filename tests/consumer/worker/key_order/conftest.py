"""Fixtures for the Order.KEY tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.key_order import KeyScene


@pytest.fixture(params=[1, pytest.param(4, marks=pytest.mark.extended)], ids=["serial", "concurrent"])
def keys(database_url: str, redis_url: str, prefix: str, request: pytest.FixtureRequest) -> Iterator[KeyScene]:
    with ExitStack() as stack:
        yield KeyScene(stack, database_url, redis_url, prefix, request.param)
