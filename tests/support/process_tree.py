"""Run consumers with several processes or threads, and handlers that crash or hang."""

from __future__ import annotations

import subprocess
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from outbox import Job
from outbox.embedded import ValkeyServer
from outbox.envelope import uuid7
from tests.support.consumer_harness import KEY, SITES, ConsumerHarness, QueueHarness
from tests.support.waiting import eventually

HANDLERS = """
import ctypes, os, signal, sys, time
from pathlib import Path
from consumer import Consumer, Retry

wallet = Consumer("ledger", topics=["accounts"], retry=Retry(attempts=3, first_seconds=0.05))

def start(event):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id} {os.getpid()}\\n")

@wallet.on("credited", raw=True)
def credit(event, connection):
    start(event)
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
    connection.execute("UPDATE public.accounts SET balance = balance + 1 WHERE id = 'A'")

@wallet.on_batch("counted", raw=True)
def count(events, connection):
    for event in events:
        connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
    for event in events:
        if event.payload:
            start(event)
            os._exit(137)

@wallet.on("exit", raw=True)
def leave(event, connection):
    start(event)
    os._exit(137)

@wallet.on("kill", raw=True)
def kill(event, connection):
    start(event)
    os.kill(os.getpid(), signal.SIGKILL)

@wallet.on("crash", raw=True)
def crash(event, connection):
    start(event)
    ctypes.string_at(0)

@wallet.on("hang", raw=True)
def hang(event, connection):
    start(event)
    while not Path("go").exists():
        time.sleep(0.01)
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
"""


@pytest.fixture
def site(
    database_url: str, own_valkey: Callable[..., ValkeyServer], tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[ConsumerHarness]:
    with ExitStack() as stack:
        found = SITES[getattr(request, "param", "stream")](database_url, own_valkey().url, tmp_path, stack)
        found.hand_out(HANDLERS)
        yield found


def send(site: ConsumerHarness, *types: str, data: str = "{}") -> list[str]:
    ids = [str(uuid7()) for _ in types]
    if isinstance(site, QueueHarness):
        site.lists.enqueue(
            [
                Job(queue="accounts", type=kind, key="A", payload={}, id=uuid.UUID(job))
                for job, kind in zip(ids, types, strict=True)
            ]
        )
        return ids
    with site.redis.pipeline(transaction=False) as pipeline:
        for event_id, kind in zip(ids, types, strict=True):
            pipeline.xadd(KEY, {"id": event_id, "type": kind, "subject": "A", "data": data})
        pipeline.execute()
    return ids


def start_consumer(
    site: ConsumerHarness, *options: str, before: Sequence[str] = (), **environment: str
) -> subprocess.Popen[bytes]:
    """Start a consumer whose claims do not expire during the test."""
    slow = {"CONSUMER_CLAIM_SECONDS": "3600"} | environment
    return site.run("consumer", "run", "shop:wallet", *options, before=before, **slow)


def children(parent: subprocess.Popen[bytes]) -> list[int]:
    return [int(pid) for pid in Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text().split()]


def is_stopped(pid: int) -> bool:
    """Return whether the process is suspended."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def effects(site: ConsumerHarness) -> Counter[str]:
    return Counter(str(event_id) for (event_id,) in site.polling.rows("SELECT event_id FROM public.effects"))


def wait_for_processes(site: ConsumerHarness, number: int) -> set[int]:
    """Send events until handlers have run in `number` processes, and return their IDs."""

    sent: list[str] = []

    def found() -> set[int]:
        begun = [int(line.split()[1]) for line in site.starts.read_text().splitlines()]
        if len(begun) >= len(sent):  # avoids a backlog while the processes start
            sent.extend(send(site, *["credited"] * 20))
        return set(begun)

    pids = eventually(lambda: pids if len(pids := found()) >= number else set())
    eventually(lambda: site.unread() == 0 and site.pending() == 0)  # in this order, as a read makes events pending
    return pids
