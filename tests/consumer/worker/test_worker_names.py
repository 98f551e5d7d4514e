"""Removal of worker names from consumer groups."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import ExitStack

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.processing.outcomes import Outcome
from outbox.transport import StreamTransport
from tests.support.stream_harness import StreamHarness, drain
from tests.support.waiting import eventually, fault_seconds
from tests.support.wallet import TOPIC, entry, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


def names(site: StreamHarness, group: str = "ledger") -> set[str]:
    return {info["name"].decode() for info in site.redis.xinfo_consumers(site.key(), group)}


@pytest.mark.long
def test_worker_names_do_not_accumulate_across_restarts(site: StreamHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half the workers stop cleanly and deregister. The others crash, half of them with a pending delivery."""
    restarts = round(fault_seconds(20, 200))
    abandoned = restarts // 4
    server = site.addresses["redis_url"]
    site.redis.xgroup_create(site.key(), "ledger", "0", mkstream=True)
    for n in range(restarts):
        site.add(entry())
        if n % 2:
            worker = site.worker(wallet(), process_name=f"pod-{n}", claim_seconds=3600)
            assert drain(worker, 1).total() >= 1
            worker.stop()
            worker.run()  # only closes
        else:
            transport = StreamTransport.from_url(server, prefix=site.addresses["key_prefix"])
            if n % 4:
                transport.read("ledger", f"pod-{n}", [TOPIC], 1, 0)
            else:
                site.redis.xgroup_createconsumer(site.key(), "ledger", f"pod-{n}")
            transport.close()
    assert names(site) == {f"pod-{n}" for n in range(0, restarts, 2)}
    assert site.pending() == abandoned
    monkeypatch.setattr("consumer.worker.periodic.INTERVAL_SECONDS", 0)
    monkeypatch.setattr("consumer.worker.subscription._ABANDONED_SECONDS", 0.05)
    worker = site.worker(wallet(), process_name="ours", claim_seconds=3600)
    with_pending = {f"pod-{n}" for n in range(2, restarts, 4)}
    eventually(lambda: worker.run_once() is not None and names(site) - {"ours"} == with_pending)
    assert (site.effects, site.pending()) == (restarts - abandoned, abandoned), "nothing pending is lost"
    replacement = site.worker(wallet(), process_name="replacement")
    eventually(lambda: replacement.run_once() is not None and site.effects == restarts)
    eventually(lambda: replacement.run_once() is not None and names(site) <= {"ours", "replacement"})
    assert (site.pending(), site.count("SELECT count(*) FROM public.processed_messages")) == (0, restarts)


@pytest.mark.long
def test_name_with_pending_deliveries_is_kept(site: StreamHarness) -> None:
    held = entry()
    site.add(held, entry())
    keeps = site.worker(wallet(), process_name="keeps")
    with psycopg.connect(site.addresses["database_url"]) as frozen:
        Ledger("ledger").processed.insert(frozen, [uuid.UUID(held[b"id"].decode())])
        assert keeps.run_once() == {LOCKED: 1, APPLIED: 1}
        keeps.close()
        assert names(site) == {"keeps"}
        frozen.rollback()
    worker = site.worker(wallet(), process_name="newer")
    assert drain(worker, 1) == {APPLIED: 1}
    worker.close()
    assert (site.effects, site.pending(), names(site)) == (2, 0, {"keeps"})


@pytest.mark.long
def test_idle_names_of_crashed_workers_are_removed(site: StreamHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consumer.worker.periodic.INTERVAL_SECONDS", 0)
    site.add(entry(), entry())
    site.redis.xgroup_create(site.key(), "ledger", "0")
    for n in range(20):
        site.redis.xgroup_createconsumer(site.key(), "ledger", f"crashed-{n}")
    site.redis.xreadgroup("ledger", "busy", {site.key(): ">"}, count=1)
    worker = site.worker(wallet(), process_name="ours", claim_seconds=60)
    assert drain(worker, 1) == {APPLIED: 1}
    assert len(names(site)) == 22  # none has been idle for an hour
    monkeypatch.setattr("consumer.worker.subscription._ABANDONED_SECONDS", 0.05)
    eventually(lambda: worker.run_once() is not None and names(site) <= {"busy", "ours"})
    assert "busy" in names(site)
    assert site.pending() == 1
