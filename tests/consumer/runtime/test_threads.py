"""Shutdown of a process's workers, one per consumer."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from consumer.runtime.threads import WorkerPool


@pytest.mark.parametrize("method", ["hand_back_unstarted", "abandon"])
def test_failed_or_hung_worker_does_not_block_release_by_others(method: str) -> None:
    others_are_done = threading.Event()

    class Stub:
        def __init__(self, work: Any) -> None:
            setattr(self, method, work)

    def fail() -> None:
        raise OSError("unavailable")

    def hang() -> None:
        assert others_are_done.wait(60)

    pool = WorkerPool.__new__(WorkerPool)
    pool._workers = [Stub(fail), Stub(hang), Stub(others_are_done.set)]  # type: ignore[list-item]
    with pytest.raises(OSError, match="unavailable"):
        getattr(pool, method)()
    assert others_are_done.is_set()
