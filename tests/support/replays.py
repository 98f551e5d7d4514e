"""Run replays in tests."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

from outbox.diagnostics.connections import opened
from outbox.operations.replay import Selection, Step, replay, survey
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import RelayHarness


def run_replay(
    harness: RelayHarness,
    consumer: str | None = None,
    rate: float | None = None,
    batch_bytes: int = 2**22,
    **selected: Any,
) -> list[Step]:
    settings = harness.settings(batch_bytes=batch_bytes)
    with opened(settings) as (store, connection, transport):
        selection = Selection(**selected)
        steps = list(
            replay(store, connection, transport, settings, selection, consumer=consumer, events_per_second=rate)
        )
        chosen = sum(found.events for found in survey(store, connection, selection))
        assert chosen == (steps[-1].events if steps else 0)
        return steps


def server_urls(harness: RelayHarness) -> dict[str, str]:
    return {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url, "OUTBOX_KEY_PREFIX": harness.prefix}


def command(harness: RelayHarness, *arguments: str) -> subprocess.CompletedProcess[str]:
    return forkserver.run(
        [sys.executable, "-m", "outbox", "replay", *arguments],
        cwd=ROOT,
        env=os.environ | server_urls(harness),
        capture_output=True,
        text=True,
        check=False,
        stdin=subprocess.DEVNULL,
    )


def start_process(harness: RelayHarness, *arguments: str, **environment: str) -> subprocess.Popen[str]:
    """Start a replay process, which the harness stops."""
    process = forkserver.Child(
        [sys.executable, "-m", "outbox", "replay", "--yes", *arguments],
        cwd=ROOT,
        env=os.environ | server_urls(harness) | environment,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    harness.processes.append(process)  # type: ignore[arg-type]
    return process
