"""What several workers of one process do at its end."""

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
        raise OSError("away")

    def hang() -> None:
        assert others_are_done.wait(20)

    crew = WorkerPool.__new__(WorkerPool)
    crew._workers = [Stub(fail), Stub(hang), Stub(others_are_done.set)]  # type: ignore[list-item]
    with pytest.raises(OSError, match="away"):
        getattr(crew, method)()
    assert others_are_done.is_set()
