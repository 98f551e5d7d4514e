"""Prepare and query the outbox status in tests."""

from __future__ import annotations

from typer.testing import Result

from outbox.cli import app
from tests.support import cached_cli
from tests.support.relay_harness import RelayHarness, drain

GROUP = "wallet"


def command(harness: RelayHarness, *arguments: str, **environment: str) -> Result:
    """Run an `outbox` command in this process."""
    server_urls = {
        "DATABASE_URL": harness.database_url,
        "REDIS_URL": harness.redis_url,
        "OUTBOX_KEY_PREFIX": harness.prefix,
    } | environment
    return cached_cli.invoke(app, arguments, env=server_urls)


def publish_and_persist(harness: RelayHarness) -> None:
    """Publish pending events and persist group progress."""
    relay = harness.relay(batch_rows=10, trim_seconds=0.001)
    drain(relay)
    drain(relay)
    relay.run_once()
    relay.close()
