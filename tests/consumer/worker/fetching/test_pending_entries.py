"""Workers reclaim the pending entries of Redis streams, and skip those that were deleted."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from consumer import Consumer, Order
from consumer.processing.outcomes import Outcome
from outbox.embedded import ValkeyServer, redis_servers
from outbox.telemetry import Claimed, Measurement
from tests.support.stream_harness import StreamHarness, drain
from tests.support.waiting import eventually
from tests.support.wallet import TOPIC, entry, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


def begin(site: StreamHarness) -> None:
    """Create the group, and let the consumer apply an event. A new one would not read a stream that lacks entries."""
    worker = site.worker(wallet())
    site.add(entry())
    drain(worker, 1)
    worker.close()
    site.sql.execute("DELETE FROM public.effects")


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(redis_servers()))
def test_deliveries_deleted_while_pending_do_not_block_reclaiming(
    name: str, database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    with ExitStack() as stack:
        site = StreamHarness(database_url, own_valkey(name).url, "", stack)
        begin(site)
        ids = site.add(*(entry() for _ in range(50)))
        site.redis.xreadgroup("ledger", "crashed", {site.key(): ">"})
        site.redis.xtrim(site.key(), minid=ids[10], approximate=False)
        site.redis.xdel(site.key(), *ids[15:35])
        seen: list[Measurement] = []
        worker = site.worker(wallet(), observer=seen.append, batch_size=7)
        assert drain(worker, 20) == {APPLIED: 20}
        eventually(lambda: worker.run_once() is not None and site.pending() == 0)
        claims = [m for m in seen if isinstance(m, Claimed)]
        assert [sum(c.deliveries for c in claims), sum(c.missing for c in claims)] == [20, 30]
        site.add(entry())
        assert drain(worker, 1) == {APPLIED: 1}
        assert site.effects == 21


@pytest.mark.long
def test_own_pending_deliveries_that_were_deleted_are_skipped(site: StreamHarness) -> None:
    """A previous process with the same name read five entries, of which two were then deleted."""
    begin(site)
    ids = site.add(*(entry() for _ in range(5)))
    site.redis.xreadgroup("ledger", "stable", {site.key(): ">"})
    site.redis.xdel(site.key(), ids[0], ids[3])
    seen: list[Measurement] = []
    worker = site.worker(wallet(), process_name="stable", observer=seen.append)
    assert drain(worker, 3) == {APPLIED: 3}
    assert (site.effects, site.pending()) == (3, 0)
    assert sum(m.missing for m in seen if isinstance(m, Claimed)) == 2
    site.add(entry())
    drain(worker, 1)
    assert (site.effects, site.pending()) == (4, 0)


@pytest.mark.long
def test_idle_deliveries_of_a_crashed_consumer_are_reclaimed(site: StreamHarness) -> None:
    """Reclaiming uses XPENDING IDLE and XCLAIM, and only after the claims expire."""
    site.add(*(entry() for _ in range(3)))
    site.redis.xgroup_create(site.key(), "ledger", "0")
    site.redis.xreadgroup("ledger", "crashed", {site.key(): ">"})
    early = site.worker(wallet(), claim_seconds=60)
    assert early.run_once() == {}
    assert site.pending() == 3
    counts: list[int] = []
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("credited", order=Order.ANY)(lambda event, session: counts.append(event.delivery_count))
    before = site.redis.info("commandstats")
    drain(site.worker(consumer), 3)
    after = site.redis.info("commandstats")
    assert counts == [2, 2, 2]
    used = {n for n in ("xpending", "xclaim", "xautoclaim") if calls(after, n) > calls(before, n)}
    assert used == {"xpending", "xclaim"}
    assert site.pending() == 0


def calls(stats: dict[str, Any], command: str) -> int:
    return int(stats.get(f"cmdstat_{command}", {}).get("calls", 0))
