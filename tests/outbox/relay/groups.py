"""Consumer groups for relay tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from outbox.relay import Counts
from tests.support.relay_harness import TOPIC, RelayHarness, drain

GROUP = "wallet"


class ManualGroup:
    """A consumer group that reads and acknowledges on request."""

    def __init__(self, harness: RelayHarness, name: str = GROUP) -> None:
        self.name, self.transport = name, harness.transport()
        self.transport.open(name, [TOPIC])

    def take(self, count: int = 1000) -> list[str]:
        """Read and acknowledge; returns the ids."""
        found = self.transport.read(self.name, "one", [TOPIC], count, 0.01)
        self.transport.ack(self.name, found)
        return [delivery.fields[b"id"].decode() for delivery in found]


def acked(harness: RelayHarness, name: str = GROUP) -> int | None:
    found: int | None = harness.one("SELECT acked FROM public.outbox_group WHERE name = %s", name)
    return found


def eager_relay(harness: RelayHarness, **options: object) -> Callable[[], Counts]:
    """Return a function that drains a relay with its marker check and inspection due."""
    relay = harness.relay(trim_seconds=0.001, check_seconds=0.001, **options)
    return lambda: drain(relay)


def assert_all_applied(harness: RelayHarness) -> None:
    """A consumer applies every event of the outbox once, and nothing is pending or dead."""
    assert harness.consume() == Counter(dict.fromkeys(harness.outbox(), 1))
    assert harness.one("SELECT count(*) FROM public.processed_messages") == len(harness.outbox())
    assert harness.dead() == 0
