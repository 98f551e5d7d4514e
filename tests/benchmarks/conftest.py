"""Fixtures for running the benchmarks at small sizes."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from benchmarks.harness.measure import Bench
from benchmarks.suites import steady
from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.forkserver import Child


@pytest.fixture(autouse=True)
def _fork_subprocesses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the benchmarks' Python subprocesses through the fork server, to avoid repeating imports."""

    class Popen(subprocess.Popen[Any]):
        def __new__(cls, command: Any, *args: Any, **options: Any) -> Any:
            if command[1:2] == ["-m"] and command[2].startswith(("benchmarks", "outbox", "consumer")):
                return Child([sys.executable, *command[1:]], *args, **options)
            return super().__new__(cls)

    monkeypatch.setattr(subprocess, "Popen", Popen)


@pytest.fixture
def bench(own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]) -> Iterator[Bench]:
    """A round of 200 events. It needs dedicated servers, because suites checkpoint and flush them."""
    postgres = own_postgres(settings=steady.POSTGRES_SETTINGS)
    with closing(Bench(postgres.url, own_valkey().url, 200)) as bench:
        yield bench
