"""Nothing grows with the uptime of a small service that has the default retention settings."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from outbox.embedded import PostgresServer, ValkeyServer
from outbox.postgres import schema
from tests.faults.months import EVENTS, JOBS
from tests.support.clocks import skewed_clock
from tests.support.paths import ROOT

DAYS = 90
#: The ledger drops a partition once a week, so sizes are compared over whole weeks.
PERIOD_DAYS = 14


@pytest.fixture
def clock() -> Iterator[dict[str, str]]:
    """The environment of a process whose wall clock follows an offset in a file."""
    with tempfile.TemporaryDirectory() as folder:
        offset = Path(folder, "offset")
        offset.write_text("+0")
        offset.chmod(0o644), offset.parent.chmod(0o755)  # PostgreSQL may run as another user
        environment = skewed_clock("+0") | {"FAKETIME_TIMESTAMP_FILE": str(offset), "FAKETIME_NO_CACHE": "1"}
        del environment["FAKETIME"]  # it would override the file
        yield environment


@pytest.mark.extended
def test_every_table_and_redis_key_levels_off_within_90_days(
    clock: dict[str, str], own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in clock.items():
            patch.setenv(name, value)
        postgres, redis = own_postgres(), own_valkey()
    schema.upgrade(postgres.url, "outbox"), schema.upgrade(postgres.url, "consumer")
    command = [sys.executable, "-m", "tests.faults.months", postgres.url, redis.url, str(DAYS)]
    service = subprocess.run(command, cwd=ROOT, env=os.environ | clock, capture_output=True, text=True)
    assert service.returncode == 0, service.stderr
    days = [json.loads(line) for line in service.stdout.splitlines()]

    assert days[-1]["effects"] == [DAYS * (2 * EVENTS + JOBS + 1)] * 2, "each event, job and nightly run, once"
    assert 6 < max(day["outbox_days"] for day in days) < 8
    assert 29 < max(day["ledger_days"] for day in days) < 31
    earlier, last = days[-3 * PERIOD_DAYS : -PERIOD_DAYS], days[-PERIOD_DAYS:]
    growing = {
        name
        for day in last
        for name, size in day["sizes"].items()
        if size > max(before["sizes"].get(name, 0) for before in earlier)
    }
    assert growing == set()
