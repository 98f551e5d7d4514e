"""The lock with which an async handler's tasks share the event's connection."""

import asyncio

import pytest
from sqlalchemy.util import await_only, greenlet_spawn

from consumer.processing.lending.greenlets import TaskLock


@pytest.mark.parametrize("cancelled", ["never", "while it waits", "when it has been given the lock"])
def test_waiters_follow_in_order(cancelled):
    lock = TaskLock()
    steps = []

    def hold(name):
        with lock:
            steps.append(name)
            await_only(asyncio.sleep(0))
            steps.append(name)

    async def contend():
        with lock:
            tasks = [asyncio.create_task(greenlet_spawn(hold, name)) for name in "abc"]
            await asyncio.sleep(0)  # each task now waits
            if cancelled == "while it waits":
                tasks[0].cancel()
        if cancelled == "when it has been given the lock":
            tasks[0].cancel()
        await greenlet_spawn(hold, "d")
        await asyncio.wait(tasks)

    asyncio.run(asyncio.wait_for(contend(), 30))
    assert "".join(steps) == ("aabbccdd" if cancelled == "never" else "bbccdd")
