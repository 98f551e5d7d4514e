"""The claim renewal thread: lifetime, error handling and logging."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Iterator, Sequence

import pytest

from consumer.worker.claims import Claims, PendingScanner
from outbox.errors import TransportUnavailable
from outbox.transport import Claim, Delivery, MemoryTransport
from tests.support.waiting import eventually

GROUP, NAME = "ledger", "me"


class FlakyTransport(MemoryTransport):
    """Counts renewals, and fails them on demand."""

    def __init__(self) -> None:
        super().__init__()
        self.failure: Exception | None = None
        self.requests = 0

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        self.requests += 1
        if self.failure:
            raise self.failure
        return super().renew(group, consumer, deliveries)


class ClaimHolder:
    """Holds three deliveries and renews their claims every 10 ms."""

    def __init__(self) -> None:
        self.transport = FlakyTransport()
        for _ in range(3):
            self.transport.add("a", {b"data": b""})
        self.transport.open(GROUP, ["a"])
        self.held = self.transport.read(GROUP, NAME, ["a"], 10, 0)
        self.claims = Claims(self.transport, GROUP, NAME, 0.03, lambda: self.held)

    def renewed(self) -> bool:
        """Wait for a complete renewal attempt that starts after this call."""
        before = self.transport.requests
        eventually(lambda: self.transport.requests > before + 1)
        return True


@pytest.fixture
def holder() -> Iterator[ClaimHolder]:
    holder = ClaimHolder()
    yield holder
    holder.claims.close()


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "renew-claims"]


def test_renewal_thread_runs_only_while_deliveries_are_held(holder: ClaimHolder) -> None:
    others = set(threads())  # those of earlier tests exit only at their next renewal
    for _ in range(3):
        holder.claims.keep()
        holder.claims.keep()
        assert holder.renewed()
        (thread,) = set(threads()) - others
        assert thread.daemon
        held, holder.held = holder.held, []
        eventually(lambda: set(threads()) <= others)
        assert holder.claims._renewal._thread is None, "`keep` must start a new thread even while the old one exits"
        holder.held = held
    holder.claims.keep()
    holder.claims.close()
    eventually(lambda: set(threads()) <= others)


def test_claim_outlasts_one_missed_renewal() -> None:
    assert 2 * Claims(MemoryTransport(), GROUP, NAME, 60, list)._interval_seconds < 60


def test_renewal_resumes_after_an_outage(holder: ClaimHolder, caplog: pytest.LogCaptureFixture) -> None:
    holder.claims.keep()
    holder.transport.failure = TransportUnavailable("unavailable", "ConnectionError")
    assert holder.renewed()
    holder.transport.failure = RuntimeError("unexpected")
    assert holder.renewed()
    holder.transport.hand_back(GROUP, NAME, holder.held)  # expires the claims
    holder.transport.failure = None
    assert holder.renewed()
    assert holder.transport.claim(GROUP, "other", "a", 3600, 10).deliveries == []
    assert "claim_lost" not in [getattr(record, "action", None) for record in caplog.records]


def test_lost_claims_are_logged_once_and_not_retaken(holder: ClaimHolder, caplog: pytest.LogCaptureFixture) -> None:
    def logged_losses() -> list[int]:
        return [record.__dict__["lost"] for record in caplog.records if record.__dict__.get("action") == "claim_lost"]

    caplog.set_level(logging.WARNING)
    holder.transport.ack(GROUP, holder.held[2:])
    holder.held = holder.held[:2]  # an acknowledged delivery is not a lost claim
    holder.transport.claim(GROUP, "other", "a", 0, 1)
    holder.claims.keep()
    eventually(logged_losses)
    assert holder.renewed()
    assert logged_losses() == [1]
    assert [d.receipt for d in holder.transport.renew(GROUP, "other", holder.held)] == [holder.held[0].receipt]
    holder.transport.claim(GROUP, "other", "a", 0, 10)
    eventually(lambda: logged_losses() == [1, 1])
    holder.transport.claim(GROUP, NAME, "a", 0, 1)  # regain one claim
    assert holder.renewed()
    holder.transport.claim(GROUP, "other", "a", 0, 1)
    eventually(lambda: logged_losses() == [1, 1, 1])


def test_released_deliveries_are_not_renewed(holder: ClaimHolder) -> None:
    holder.claims.keep()
    assert holder.renewed()
    deliveries, holder.held = holder.held, holder.held[:1]
    holder.claims.release(deliveries[1:])
    assert holder.renewed()
    assert holder.transport.claim(GROUP, "other", "a", 3600, 10).deliveries != []
    assert holder.transport.renew(GROUP, NAME, deliveries) == deliveries[:1]


def test_forked_child_has_no_renewal_thread(holder: ClaimHolder) -> None:
    holder.claims.keep()
    assert holder.renewed()
    child = os.fork()
    if not child:
        os._exit(0 if threads() == [] else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert holder.renewed()


def test_close_stops_renewal(holder: ClaimHolder) -> None:
    holder.claims.close()
    holder.claims._renew()
    assert holder.transport.requests == 0


def test_long_pending_list_is_scanned_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each stream has its own cursor, and a finished stream waits for the next scan."""
    transport, requests = MemoryTransport(), []
    cursors = iter(["5-0", None, None, None, None])

    def claim(
        group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        requests.append((stream, cursor))
        return Claim([], [], next(cursors))

    monkeypatch.setattr(transport, "claim", claim)
    scanner = PendingScanner(transport, GROUP, NAME, 60)
    has_more = [scanner.claim(["a", "b"], 10)[2] for _ in range(3)]
    assert has_more == [True, False, False]
    assert requests == [("a", None), ("b", None), ("a", "5-0"), ("a", None), ("b", None)]
