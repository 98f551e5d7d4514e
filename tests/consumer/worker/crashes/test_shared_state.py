"""Worker state in shared memory, including partial writes."""

from __future__ import annotations

import os
import signal
import uuid

import pytest

from consumer.ledger import LeasedRetry
from consumer.worker.shared_state import CrashRecord, WorkerState, allocate_states
from outbox.transport import Delivery

TOKEN = uuid.uuid4()


def test_crash_record_lists_running_deliveries() -> None:
    (state,) = allocate_states(1)
    assert state.crash_record() is None
    state.begin("host-1")
    assert state.crash_record() == CrashRecord("host-1")
    state.running([Delivery("a:1", "5-0", {})])
    assert state.crash_record() == CrashRecord("host-1", None, frozenset({("a:1", "5-0")}))
    state.leased(TOKEN)
    state.running([LeasedRetry("a", "1-0", {}, id=7), LeasedRetry("a", "2-0", {}, id=8)])
    assert state.crash_record() == CrashRecord("host-1", TOKEN, rows=frozenset({7, 8}))
    state.running(())
    assert state.crash_record() == CrashRecord("host-1", TOKEN)
    state.running([Delivery("a" * 200, f"{n}-0", {}) for n in range(500)])
    assert state.crash_record() == CrashRecord("host-1", TOKEN, many=True)
    state.clear()
    assert state.crash_record() is None


def test_worker_states_do_not_overlap() -> None:
    first, second = allocate_states(2)
    first.begin("one")
    second.begin("two")
    first.running([Delivery("é" * 100, f"{n}-0", {}) for n in range(280)])  # nearly fills the buffer
    assert second.crash_record() == CrashRecord("two")
    record = first.crash_record()
    assert record is not None
    assert (len(record.deliveries), record.many) == (280, False)


@pytest.mark.parametrize("written", range(1, 9))
def test_partially_written_state_is_ignored(written: int) -> None:
    """Simulates a crash before each write to the buffer."""

    class InterruptedBuffer(bytearray):
        left = written

        def __setitem__(self, key: object, value: object) -> None:
            if not self.left:
                raise KeyboardInterrupt
            self.left -= 1
            super().__setitem__(key, value)  # type: ignore[index, assignment]

    memory = InterruptedBuffer(1 << 16)
    memory.left = 1000
    state = WorkerState(memory)  # type: ignore[arg-type]  # a bytearray substitutes for the memoryview
    state.begin("one")
    state.running([Delivery("long" * 20, "1-0", {})])
    memory.left = written
    before, after = frozenset({("long" * 20, "1-0")}), frozenset({("b", "2-0")})
    try:
        state.running([Delivery("b", "2-0", {})])
        complete = True
    except KeyboardInterrupt:
        complete = False
    record = state.crash_record()
    assert record is not None
    assert record.deliveries in ((after,) if complete else (frozenset(), after))
    assert before != record.deliveries


def test_state_survives_a_killed_process() -> None:
    (state,) = allocate_states(1)
    if (pid := os.fork()) == 0:
        state.begin("child")
        state.running([Delivery("a", "1-0", {})])
        state.mark_progress()
        state.mark_recovered(3)
        state.mark_recovered(1)
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(pid, 0)
    assert state.crash_record() == CrashRecord("child", None, frozenset({("a", "1-0")}))
    assert (state.has_progressed, state.has_failed, state.recovered_count) == (True, False, 3)
