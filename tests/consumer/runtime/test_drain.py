"""The drain of a process's workers, one per consumer."""

from __future__ import annotations

import logging
import threading
from unittest.mock import Mock

import pytest

from consumer.runtime import shutdown
from consumer.runtime.shutdown import drain
from consumer.worker import Worker
from tests.support.restore import records
from tests.support.waiting import eventually

LOG = logging.getLogger("consumer.drain")


@pytest.mark.parametrize("method", ["hand_back_unstarted", "abandon"])
def test_failed_or_hung_worker_delays_neither_the_others_nor_the_deadline(
    method: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown, "RELEASE_SECONDS", 0.01)
    failing, hung, healthy = workers = [Mock(Worker) for _ in range(3)]
    gate, returned = threading.Event(), threading.Event()

    def hang() -> None:
        gate.wait(20)
        returned.set()

    getattr(failing, method).side_effect = OSError("unavailable")
    getattr(hung, method).side_effect = hang
    try:
        assert not drain(workers, 0, lambda _seconds: False, LOG)
        eventually(lambda: getattr(healthy, method).called and records(caplog, "not_handed_back"))
        assert not returned.is_set()
    finally:
        gate.set()
    assert len(records(caplog, "drain_expired")) == 1


def test_worker_that_finishes_in_time_is_not_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    worker, released = Mock(Worker), threading.Event()
    worker.hand_back_unstarted.side_effect = released.set
    assert drain([worker], 20, released.wait, LOG)
    worker.abandon.assert_not_called()
    assert not records(caplog, "drain_expired")
