"""Compare the samples in docs/operations/monitoring.md with the output of `outbox status` and `outbox trace`."""

from __future__ import annotations

import re
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from consumer import Consumer, Order, Reject
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event
from outbox.cli import app
from outbox.cli.status_text import check_lines
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.transport.reports import ConsumerStatus, FailureSummary
from tests.support import cached_cli
from tests.support.relay_harness import RelayHarness, drain
from tests.support.snippets import shown
from tests.support.teams import Team

PAGE = "docs/operations/monitoring.md"
#: Output that varies between runs.
VARIABLE = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d[\d:.-]*(?: \d\d:[\d:.]+)?")


def test_check_sample_matches_the_output() -> None:
    failures = [FailureSummary("queue/mail", "retrying", "ConnectionRefusedError", 50, 15.0, types=["send_receipt"])]
    found = list(consumer_problems(ConsumerStatus("mailer", ["queue/mail"], failures, is_local=True)))
    assert "".join(f"{line}\n" for line in check_lines(found)) == shown(PAGE, "check")


@pytest.mark.long
def test_trace_sample_matches_the_output(database_url: str, redis_url: str, prefix: str) -> None:
    def credit(event: Any, session: Any) -> None:
        raise Reject("no such wallet")

    settings: dict[str, Any] = {"database_url": database_url, "redis_url": redis_url, "key_prefix": prefix}
    wallet = Consumer("wallet", topics=["customers"])
    wallet.on("credited", order=Order.ANY)(credit)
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


@pytest.mark.long
def test_history_sample_matches_the_output(database_url: str, redis_url: str, prefix: str) -> None:
    def refund(event: Any, session: Any) -> None:
        raise Reject("no account")

    billing = Consumer("billing", topics=["orders"])
    billing.on("placed")(lambda event, session: None)
    billing.on("refunded")(refund)
    order: dict[str, Any] = {"topic": "orders", "key": "9", "payload": {}}
    deadline = Event(type="expired", run_at=timedelta(minutes=15), **order)
    with ExitStack() as stack:
        service = Team(database_url, redis_url, prefix, stack)
        service.publish(Event(type="placed", **order), deadline, Event(type="refunded", **order))
        worker = service.start(billing)
        while worker.run_once():
            pass
    output = service.run("trace", "9").stdout.replace(Path(__file__).name, "handlers.py")
    assert VARIABLE.sub("0", output) == VARIABLE.sub("0", shown(PAGE, "history"))
