"""A handler that cannot be interrupted makes its process exit."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import sqlalchemy

from consumer.processing.processor import OVERDUE
from tests.consumer.processing.invocation import (
    Failures,
)
from tests.consumer.processing.invocation import engine as engine
from tests.support import forkserver
from tests.support.paths import ROOT

_HANGS = """
import logging, os, sys
from consumer import Consumer
from consumer.processing import processor
from consumer.processing.containment import timeouts
from outbox.postgres import connections
from outbox.transport import Delivery
from tests.consumer.processing.handler_clock import HandlerClock
timeouts._GRACE_SECONDS = 0.2
HandlerClock().install()
processor._EXIT_SECONDS = 0.2 if "log" in sys.argv else 90
logging.basicConfig(format="%(levelname)s %(action)s %(event_id)s")
consumer = Consumer("kinds", topics=["accounts"])
held = os.pipe()

@consumer.on("credited")
def credited(event, session):
    pass

def hang(event, session):
    for handler in logging.getLogger().handlers:
        if "log" in sys.argv:
            handler.acquire()  # blocks all logging
    timeouts.clock.start()
    os.read(held[0], 1)

if "batch" in sys.argv:
    consumer.on_batch("hangs", timeout_seconds=0.1)(hang)
else:
    consumer.on("hangs", timeout_seconds=0.1)(hang)
engine = connections.engine(sys.argv[1], "hangs")
deliveries = [Delivery("accounts", f"{n}-0", {k.encode(): v.encode() for k, v in
    {"id": id, "type": type, "subject": "A", "data": "1"}.items()}) for n, (id, type) in enumerate(
    [("0199a0a0-0000-7000-8000-000000000001", "credited"), ("0199a0a0-0000-7000-8000-000000000002", "hangs"),
     ("0199a0a0-0000-7000-8000-000000000003", "hangs")], 1)]
processor.Processor(consumer, engine, lock_wait_seconds=60).process(deliveries[: 3 if "batch" in sys.argv else 2])
"""


Hang = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def hang(database_url: str, tmp_path: Path) -> Hang:
    """Runs a process whose handler blocks in a system call."""
    (tmp_path / "hangs.py").write_text(_HANGS)
    return lambda *how: forkserver.run(
        [sys.executable, "-m", "hangs", database_url, *how],
        cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=100,
    )  # fmt: skip


@pytest.mark.long
def test_uninterruptible_handler_records_a_timeout_and_exits(hang: Hang, engine: sqlalchemy.Engine) -> None:
    done = hang()
    assert done.returncode == OVERDUE
    assert "CRITICAL handler_overdue 0199a0a0-0000-7000-8000-000000000002" in done.stderr
    assert Failures(engine).waiting == [("HandlerTimeout", 1)]
    assert Failures(engine).all("SELECT event_id::text, outcome FROM processed_messages ORDER BY 1") == [
        ("0199a0a0-0000-7000-8000-000000000001", "applied"),
        ("0199a0a0-0000-7000-8000-000000000002", "waiting"),
    ]
    assert hang().returncode == 0  # redelivery does not run the retry early


@pytest.mark.long
def test_uninterruptible_batch_handler_records_no_failure(hang: Hang, engine: sqlalchemy.Engine) -> None:
    assert hang("batch").returncode == OVERDUE
    assert Failures(engine).waiting == []
    assert Failures(engine).all("SELECT event_id::text, outcome FROM processed_messages") == [
        ("0199a0a0-0000-7000-8000-000000000001", "applied")
    ]


@pytest.mark.long
def test_process_exits_even_if_logging_is_blocked(hang: Hang) -> None:
    assert hang("log").returncode == OVERDUE
