"""What a worker leaves in memory, whole or torn."""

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
    (note,) = allocate_states(1)
    assert note.crash_record() is None
    note.begin("host-1")
    assert note.crash_record() == CrashRecord("host-1")
    note.running([Delivery("a:1", "5-0", {})])
    assert note.crash_record() == CrashRecord("host-1", None, frozenset({("a:1", "5-0")}))
    note.leased(TOKEN)
    note.running([LeasedRetry("a", "1-0", {}, id=7), LeasedRetry("a", "2-0", {}, id=8)])
    assert note.crash_record() == CrashRecord("host-1", TOKEN, rows=frozenset({7, 8}))
    note.running(())
    assert note.crash_record() == CrashRecord("host-1", TOKEN)
    note.running([Delivery("a" * 200, f"{n}-0", {}) for n in range(500)])
    assert note.crash_record() == CrashRecord("host-1", TOKEN, many=True)
    note.clear()
    assert note.crash_record() is None


def test_worker_states_do_not_overlap() -> None:
    first, second = allocate_states(2)
    first.begin("one")
    second.begin("two")
    first.running([Delivery("é" * 100, f"{n}-0", {}) for n in range(280)])  # nearly all the room there is
    assert second.crash_record() == CrashRecord("two")
    will = first.crash_record()
    assert will is not None
    assert (len(will.deliveries), will.many) == (280, False)


@pytest.mark.parametrize("written", range(1, 9))
def test_partially_written_state_is_ignored(written: int) -> None:
    """The process is killed at each instruction that changes the memory in turn."""

    class Torn(bytearray):
        left = written

        def __setitem__(self, key: object, value: object) -> None:
            if not self.left:
                raise KeyboardInterrupt
            self.left -= 1
            super().__setitem__(key, value)  # type: ignore[index, assignment]  # as it was called

    memory = Torn(1 << 16)
    memory.left = 1000
    note = WorkerState(memory)  # type: ignore[arg-type]  # of what a memoryview does, it needs this
    note.begin("one")
    note.running([Delivery("long" * 20, "1-0", {})])
    memory.left = written
    before, after = frozenset({("long" * 20, "1-0")}), frozenset({("b", "2-0")})
    try:
        note.running([Delivery("b", "2-0", {})])
        whole = True
    except KeyboardInterrupt:
        whole = False
    will = note.crash_record()
    assert will is not None
    assert will.deliveries in ((after,) if whole else (frozenset(), after))
    assert before != will.deliveries


def test_state_survives_a_killed_process() -> None:
    (note,) = allocate_states(1)
    if (pid := os.fork()) == 0:
        note.begin("child")
        note.running([Delivery("a", "1-0", {})])
        note.mark_progress()
        note.mark_recovered(3)
        note.mark_recovered(1)
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(pid, 0)
    assert note.crash_record() == CrashRecord("child", None, frozenset({("a", "1-0")}))
    assert (note.has_progressed, note.has_failed, note.recovered_count) == (True, False, 3)
