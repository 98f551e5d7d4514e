"""docs/operations/monitoring.md: what it shows of `outbox top` and `outbox trace` is what they print."""

from __future__ import annotations

import re
import time
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

from consumer import Consumer, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli import app
from outbox.cli import top_screen as top
from outbox.operations import FailureCounts, GroupStatus, Overview, Status, StreamStatus
from outbox.operations.rates import Rates, StatusSnapshot
from outbox.transport import QueueState
from tests.support.relay_harness import RelayHarness, drain
from tests.support.snippets import shown

PAGE = "docs/operations/monitoring.md"
#: What differs from one time to the next.
VARIABLE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d[\d:.-]*(?: \d\d:[\d:.]+)?")


def stream(name: str, to_do: int, pending: int, dead: int) -> StreamStatus:
    group = GroupStatus(
        name="wallet", unacknowledged=to_do, unacknowledged_seconds=12, undelivered=to_do - pending, pending=pending,
        oldest_pending_seconds=None, acked_batch=700, still_seconds=None, idle_seconds=0, there=True, dead=dead, waiting=0,
        orphaned=None,
    )  # fmt: skip
    return StreamStatus(
        stream=name, batch=711, published_batch=711, unpublished=0, unpublished_seconds=None, entries=to_do, missing=0,
        paused=None, paused_seconds=None, error=None, groups=[group],
    )  # fmt: skip


def test_top(monkeypatch: pytest.MonkeyPatch) -> None:
    streams = [stream("customers", 5823, 500, 4), stream("payments", 5812, 0, 0)]
    status = Status(
        relays=0, epoch=1, batch=711, memory_share=None, redis_error=None, unsealed={"payments": (2162, 11.0)}, streams=streams,
        side_streams=[],
    )  # fmt: skip
    counts = {"ready": 2, "running": 1, "delayed": 0}
    queue = QueueState("mail", counts, orphaned=0, oldest_ready_seconds=0.1, next_due=None, group="mailer")
    aside = FailureCounts(readers=[], dead={("customers", "wallet"): 4}, waiting={})
    found = Overview(status, [queue], aside, table_bytes={}, oldest_transaction_seconds=0)
    applied = {("customers", "wallet"): 1179.0, ("payments", "wallet"): 1179.0, ("queue/mail", "mailer"): 186.0}
    screen = top.Screen("public")
    at = time.monotonic()
    for recorded in (158, 155, 120, 160, 190, 230, 191, 160, 162, 195, 190, 231, 196, 228, 230, 286):
        published = 0 if len(screen.looks) > 8 else recorded  # the relay is gone
        screen.looks.append(StatusSnapshot(at, found, Rates(recorded, published, applied)))
    monkeypatch.setattr("time.strftime", lambda _: "06:11:34")
    console = Console(width=120, file=StringIO())
    with console.capture() as capture:
        console.print(screen.drawn(120, 40))
    assert "".join(f"{line.rstrip()}\n" for line in capture.get().splitlines()) == shown(PAGE, "top")


def test_trace(database_url: str, redis_url: str, prefix: str) -> None:
    def credit(event: Any, session: Any) -> None:
        raise Reject("no such wallet")

    addresses: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    wallet = Consumer("wallet", topics=["customers"])
    wallet.on("credited")(credit)
    with RelayHarness(database_url, redis_url, prefix) as bench:
        event_id, *_ = bench.write(3, topic="customers", key="39", version=1)
        drain(bench.relay())
        worker = Worker(wallet, ConsumerSettings(**addresses, block_seconds=0.01))
        worker.run_once()
        worker.close()
    where = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    said = CliRunner().invoke(app, ["trace", event_id], env=where).stdout.replace(Path(__file__).name, "handlers.py")
    assert VARIABLE.sub("0", said) == VARIABLE.sub("0", shown(PAGE, "trace"))
