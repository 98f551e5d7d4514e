"""Helpers for failover and restore tests."""

from __future__ import annotations

import os
from collections import Counter
from typing import Any

import psycopg
import pytest

from outbox.embedded import postgres_servers
from outbox.relay import Relay
from tests.support.relay_harness import RelayHarness, drain
from tests.support.versions import MATRIX_POSTGRES
from tests.support.waiting import eventually

_INSTALLED = {"matrix": MATRIX_POSTGRES} if MATRIX_POSTGRES else postgres_servers()
#: PostgreSQL installations that include pg_basebackup.
BINARIES = {name: path for name, path in _INSTALLED.items() if os.access(path / "pg_basebackup", os.X_OK)}
#: Runs a test on every installed PostgreSQL version, on older ones as a long test. Other tests use the newest.
every_version = pytest.mark.parametrize(
    "binaries",
    [pytest.param(name, marks=() if name == max(BINARIES) else pytest.mark.extended) for name in sorted(BINARIES)]
    or [""],
    indirect=True,
)


def drained(relay: Relay) -> None:
    """Drain a relay, retrying until it has reconnected."""
    eventually(lambda: drain(relay), ignoring=(psycopg.OperationalError,))


def expire_lease(harness: RelayHarness) -> None:
    """Make the publisher lease look as if its holder's relays had stopped long ago."""
    for key in harness.redis.scan_iter(f"{harness.prefix}{{:lease:*"):
        harness.redis.hset(key, "renewed", 0)


def records(caplog: pytest.LogCaptureFixture, action: str) -> list[Any]:
    return [record for record in caplog.records if getattr(record, "action", None) == action]


def once(*ids: list[str]) -> Counter[str]:
    return Counter(dict.fromkeys([event_id for some in ids for event_id in some], 1))
