"""Settings and assertions for tests that interrupt running relays and consumers."""

from __future__ import annotations

import subprocess
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import psycopg
import redis

from tests.support.relay_harness import RelayHarness
from tests.support.waiting import eventually

RELAY, CONSUMER = ("outbox", "relay"), RelayHarness.consumer
SHORT_INTERVALS = {
    "CONSUMER_CLAIM_SECONDS": "1",
    "CONSUMER_CHECK_SECONDS": "0.2",
    "CONSUMER_BLOCK_SECONDS": "0.2",
    "CONSUMER_BACKOFF_MAX_SECONDS": "0.2",
}
SHORT_TIMEOUTS = {"CONSUMER_REDIS_TIMEOUT_SECONDS": "1", "OUTBOX_REDIS_TIMEOUT_SECONDS": "1"}
#: Patterns for the log actions at the start and the end of an outage.
RETRYING, RESUMED = r"action=(relay|consumer)_waits", r"action=(relay|consumer)_goes_on"


def open_harness(
    stack: ExitStack, database_url: str, redis_url: str, kind: type[RelayHarness] = RelayHarness
) -> RelayHarness:
    harness = stack.enter_context(kind(database_url, redis_url))
    harness.make_tables()
    return harness


def start_logged(harness: RelayHarness, log: Path, *command: str, **environment: str) -> subprocess.Popen[bytes]:
    """Start a process with short intervals that writes its output to `log`."""
    return harness.start(*command, log=log, **SHORT_INTERVALS | environment)


def wait_until_applied(harness: RelayHarness, ids: list[str]) -> None:
    """Wait until each event has exactly one effect and no delivery is pending."""
    eventually(lambda: harness.effects() == Counter(ids), message=f"{len(ids)} effects", ignoring=(psycopg.Error,))
    eventually(lambda: harness.pending() == 0, ignoring=(redis.RedisError,))
