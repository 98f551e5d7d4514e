"""Prepare and query the outbox status in tests."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import RelayHarness, drain

GROUP = "wallet"


def command(harness: RelayHarness, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    server_urls = {
        "DATABASE_URL": harness.database_url,
        "REDIS_URL": harness.redis_url,
        "OUTBOX_KEY_PREFIX": harness.prefix,
    } | environment
    return forkserver.run(
        [sys.executable, "-m", "outbox", *arguments],
        cwd=ROOT,
        env=os.environ | server_urls,
        capture_output=True,
        text=True,
    )


def publish_and_persist(harness: RelayHarness) -> None:
    """Publish pending events and persist group progress."""
    relay = harness.relay(batch_rows=10, trim_seconds=0.001)
    drain(relay)
    drain(relay)
    relay.run_once()
    relay.close()
