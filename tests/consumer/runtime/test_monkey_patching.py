"""``consumer run`` with an application that applies gevent's or eventlet's monkey patches."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from outbox import Event
from pytest_outbox import missing
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.stream_harness import StreamHarness
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

HANDLERS = """
from consumer import Consumer
shop = Consumer("shop", topics=["accounts"])

@shop.on("credited", raw=True)
def credit(event, connection):
    connection.execute("INSERT INTO public.effects (event_id) VALUES (%s)", (event.id,))
"""


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


@contextmanager
def run(
    harness: StreamHarness, folder: Path, library: str, patch: str, start: Any = subprocess.Popen
) -> Iterator[subprocess.Popen[str]]:
    if not find_spec(library):
        missing(f"no {library}")
    (folder / "shop.py").write_text(patch + HANDLERS)
    environment = os.environ | {
        "DATABASE_URL": harness.addresses["database_url"],
        "REDIS_URL": harness.addresses["redis_url"],
        "OUTBOX_KEY_PREFIX": harness.addresses["key_prefix"],
        "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
    }
    command = [sys.executable, "-m", "consumer", "run", "shop:shop", "--processes", "2"]
    with start(command, env=environment, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_gevent_consumes_with_a_warning(harness: StreamHarness, tmp_path: Path) -> None:
    harness.record(*(Event(topic="accounts", type="credited", payload={}) for _ in range(5)))
    harness.relay().run_once()
    with run(harness, tmp_path, "gevent", "from gevent import monkey; monkey.patch_all()") as process:
        eventually(lambda: harness.effects == 5)
        process.terminate()
        _, log = process.communicate(timeout=60)
    assert process.returncode == 0, log
    assert log.count("action=monkey_patched") == 1


def test_eventlet_is_refused(harness: StreamHarness, tmp_path: Path) -> None:
    with run(harness, tmp_path, "eventlet", "import eventlet; eventlet.monkey_patch()", Child) as process:
        _, log = process.communicate(timeout=60)
    assert process.returncode == 1
    assert "select.poll" in log.splitlines()[-1]
    assert "action=consumer_started" not in log
