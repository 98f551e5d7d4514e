"""Fixtures for tests that run consumer processes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.probing import reserved_port


@pytest.fixture
def port() -> Iterator[int]:
    with reserved_port() as reserved:
        yield reserved
