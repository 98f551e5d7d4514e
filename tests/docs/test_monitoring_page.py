"""Compare the samples in docs/operations/monitoring.md with the output of `outbox top` and `outbox trace`."""

from __future__ import annotations

import re
import time
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from consumer import Consumer, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.cli import app
from outbox.cli import top_screen as top
from outbox.cli.status_text import check_lines
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.diagnostics.models import QueueBacklog
from outbox.diagnostics.rates import Rates, StatusSnapshot
from outbox.operations import FailureCounts, GroupStatus, Overview, Status, StreamStatus
from outbox.transport.reports import ConsumerStatus, FailureSummary
from tests.support import cached_cli
from tests.support.relay_harness import RelayHarness, drain
from tests.support.snippets import shown

PAGE = "docs/operations/monitoring.md"
#: Output that varies between runs.
VARIABLE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d[\d:.-]*(?: \d\d:[\d:.]+)?")


def stream(name: str, backlog: int, pending: int, dead: int) -> StreamStatus:
    group = GroupStatus(
        name="wallet",
        unacknowledged=backlog,
        unacknowledged_seconds=12,
        undelivered=backlog - pending,
        pending=pending,
        oldest_pending_seconds=None,
        acked_batch=700,
        still_seconds=None,
        idle_seconds=0,
        there=True,
        dead=dead,
        waiting=0,
        orphaned=None,
    )
    return StreamStatus(
        stream=name,
        batch=711,
        published_batch=711,
        unpublished=0,
        unpublished_seconds=None,
        entries=backlog,
        missing=0,
        paused=None,
        paused_seconds=None,
        error=None,
        groups=[group],
    )


def test_check_sample_matches_the_output() -> None:
    failures = [FailureSummary("queue/mail", "retrying", "ConnectionRefusedError", 50, 15.0, types=["send_receipt"])]
    found = list(consumer_problems(ConsumerStatus("mailer", ["queue/mail"], failures)))
    assert "".join(f"{line}\n" for line in check_lines(found)) == shown(PAGE, "check")


def test_top_sample_matches_the_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    streams = [stream("customers", 5823, 500, 4), stream("payments", 5812, 0, 0)]
    rejected = FailureSummary("customers", "dead", "Reject", 4, 540.0)
    status = Status(
        relays=0,
        epoch=1,
        batch=711,
        memory_share=None,
        redis_error=None,
        unsealed={"payments": (2162, 11.0)},
        streams=streams,
        side_streams=[],
        consumers=[ConsumerStatus("wallet", ["customers"], [rejected], is_local=True)],
    )
    counts = {"ready": 2, "running": 1, "delayed": 0}
    queue = QueueBacklog("mail", "mailer", counts, orphaned=0, oldest_ready_seconds=0.1, overdue_seconds=0)
    failures = FailureCounts(readers=[], dead={("customers", "wallet"): 4}, waiting={})
    overview = Overview(replace(status, queues=[queue]), failures, {}, oldest_transaction_seconds=0)
    applied = {("customers", "wallet"): 1179.0, ("payments", "wallet"): 1179.0, ("queue/mail", "mailer"): 186.0}
    screen = top.Screen("public")
    at = time.monotonic()
    for recorded in (158, 155, 120, 160, 190, 230, 191, 160, 162, 195, 190, 231, 196, 228, 230, 286):
        published = 0 if len(screen.snapshots) > 8 else recorded  # the relay has stopped
        screen.snapshots.append(StatusSnapshot(at, overview, Rates(recorded, published, applied)))
    monkeypatch.setattr("time.strftime", lambda _: "06:11:34")
    console = Console(width=120, file=StringIO())
    with console.capture() as capture:
        console.print(screen.render(120, 40))
    assert "".join(f"{line.rstrip()}\n" for line in capture.get().splitlines()) == shown(PAGE, "top")


@pytest.mark.long
def test_trace_sample_matches_the_output(database_url: str, redis_url: str, prefix: str) -> None:
    def credit(event: Any, session: Any) -> None:
        raise Reject("no such wallet")

    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    wallet = Consumer("wallet", topics=["customers"])
    wallet.on("credited")(credit)
    with RelayHarness(database_url, redis_url, prefix) as harness:
        event_id, *_ = harness.write(3, topic="customers", key="39", version=1)
        drain(harness.relay())
        worker = Worker(wallet, ConsumerSettings(**settings, block_seconds=0.01))
        worker.run_once()
        worker.close()
    environment = {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    output = cached_cli.invoke(app, ["trace", event_id], env=environment).stdout.replace(
        Path(__file__).name, "handlers.py"
    )
    assert VARIABLE.sub("0", output) == VARIABLE.sub("0", shown(PAGE, "trace"))
