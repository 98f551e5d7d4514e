"""Deliveries of a killed consumer are reclaimed in every execution mode."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from outbox.embedded import ValkeyServer
from tests.support.cluster import Cluster
from tests.support.consumer_harness import ConsumerHarness, QueueHarness
from tests.support.process_tree import children, effects, send
from tests.support.sentinels import Watched
from tests.support.waiting import eventually

KINDS = {
    "raw": """
import time
@register("credited", raw=True)
def credit(given, connection):
    for event in given if isinstance(given, list) else [given]:
        started(event)
        while not Path("go").exists():
            time.sleep(0.01)
        connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
""",
    "sync": """
import time
@register("credited")
def credit(given, session):
    for event in given if isinstance(given, list) else [given]:
        started(event)
        while not Path("go").exists():
            time.sleep(0.01)
        session.execute(EFFECT, {"id": event.id})
""",
    "async": """
import asyncio
@register("credited")
async def credit(given, session):
    for event in given if isinstance(given, list) else [given]:
        started(event)
        while not Path("go").exists():
            await asyncio.sleep(0.01)
        await session.execute(EFFECT, {"id": event.id})
""",
}
HEAD = """
import os
from pathlib import Path
from sqlalchemy import text
from consumer import Consumer, Order

EFFECT = text("INSERT INTO public.effects VALUES (:id, 1)")
REGISTRATION = os.environ["REGISTRATION"]
wallet = Consumer("ledger", **{"queues" if REGISTRATION == "jobs" else "topics": ["accounts"]})
register = {"batch": wallet.on_batch, "jobs": wallet.job, "single": wallet.on}[REGISTRATION]

def started(event):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id} {os.getpid()}\\n")
"""
CONCURRENCY = {"serial": (), "threads": ("--concurrency", "2"), "processes": ("--processes", "2")}
#: Covers every pair of handler kind, concurrency and registration, and each Redis topology.
MODES = [
    ("sync", "serial", "single", "sentinel"),
    ("sync", "threads", "jobs", "standalone"),
    ("sync", "processes", "batch", "standalone"),
    ("async", "serial", "jobs", "standalone"),
    ("async", "threads", "batch", "cluster"),
    ("async", "processes", "single", "standalone"),
    ("raw", "serial", "batch", "standalone"),
    ("raw", "threads", "single", "standalone"),
    ("raw", "processes", "jobs", "standalone"),
]
#: Each value of each column occurs at least once.
CI_MODES = [MODES[0], MODES[4], MODES[8]]


@pytest.fixture
def create_harness(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path
) -> Iterator[Callable[..., ConsumerHarness]]:
    with ExitStack() as stack:

        def create(topology: str, kind: type[ConsumerHarness] = ConsumerHarness) -> ConsumerHarness:
            if topology == "standalone":
                return kind(database_url, own_valkey().url, tmp_path, stack)
            servers = stack.enter_context(Cluster(3, replicas=False) if topology == "cluster" else Watched())
            site = ConsumerHarness(
                database_url,
                servers.nodes[0].url if isinstance(servers, Cluster) else servers.primary().url,
                tmp_path,
                stack,
            )
            site.redis_url = servers.url
            if isinstance(servers, Cluster):
                site.redis = stack.enter_context(servers.raw())
            return site

        yield create


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "concurrency", "registration", "topology"),
    [pytest.param(*mode, marks=() if mode in CI_MODES else pytest.mark.extended) for mode in MODES],
    ids=["-".join(mode) for mode in MODES],
)
def test_deliveries_of_a_killed_process_are_reclaimed(
    create_harness: Callable[..., ConsumerHarness], kind: str, concurrency: str, registration: str, topology: str
) -> None:
    site = create_harness(topology, QueueHarness if registration == "jobs" else ConsumerHarness)
    (site.folder / "shop.py").write_text(HEAD + KINDS[kind])
    ids = send(site, *["credited"] * 5)
    options = ("consumer", "run", "shop:wallet", *CONCURRENCY[concurrency])
    first = site.run(*options, REGISTRATION=registration)
    # Until it has measured their duration, a worker fetches one job, and with threads one delivery, per handler.
    held = 2 if concurrency == "threads" else 5 if registration != "jobs" else 1 if concurrency == "serial" else 2
    eventually(lambda: site.pending() == held and site.starts.read_text())
    pids = [first.pid, *children(first)]
    for pid in pids:  # the supervisor first, or it would recover its children's deliveries
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    first.wait()
    assert (effects(site), site.pending()) == (Counter(), held)
    (site.folder / "go").touch()
    site.run(*options, REGISTRATION=registration)
    eventually(lambda: effects(site) == Counter(ids))
    eventually(lambda: site.pending() == 0)
