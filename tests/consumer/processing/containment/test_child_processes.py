"""Which call a child process belongs to."""

import asyncio
import multiprocessing
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextvars import Context
from unittest import mock

import pytest
import uvloop

from consumer.processing.containment import child_processes, timeouts
from consumer.processing.containment.child_processes import ChildProcesses

SLEEP = ["sleep", "30"]


@pytest.fixture(autouse=True)
def no_other_calls(monkeypatch):
    monkeypatch.setattr(child_processes, "_running", set())  # BackgroundServices leaves an entry


def test_a_call_leaves_the_standard_library_untouched():
    with mock.patch("subprocess.Popen"):
        timeouts.within(30, lambda: subprocess.Popen(SLEEP), None, print)
    timeouts.close_watchdog()
    methods = subprocess.Popen.__init__, multiprocessing.Process.start, asyncio.subprocess.Process.__init__
    assert not any(hasattr(method, "__wrapped__") for method in (*methods, ThreadPoolExecutor.submit))


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
@pytest.mark.long
def test_multiprocessing_is_killed_but_not_a_process_pool(method):
    context, call = multiprocessing.get_context(method), ChildProcesses()
    with ProcessPoolExecutor(1, context) as pool, call:
        pool.submit(int).result()
        process = context.Process(target=time.sleep, args=(30,))
        process.start()
        call.kill()
        process.join()
        assert (process.exitcode, pool.submit(int).result()) == (-9, 0)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_concurrent_tasks_own_their_processes(new_loop):
    async def convert(seconds, times_out):
        call = ChildProcesses()
        with call:
            process = await asyncio.create_subprocess_exec("sleep", seconds)
            await asyncio.sleep(0.1)
            if times_out:
                call.kill()
            return await process.wait()

    async def both():
        return await asyncio.gather(convert("30", True), convert("0.5", False))

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(both()) == [-9, 0]


def test_a_thread_pools_process_belongs_to_the_only_call():
    call = ChildProcesses()
    with ThreadPoolExecutor() as pool, call:
        process = pool.submit(subprocess.Popen, SLEEP).result()
        call.kill()
    assert process.wait() == -9


def test_a_thread_pools_process_is_reported_once_if_calls_overlap(caplog):
    call = ChildProcesses()
    with ThreadPoolExecutor() as pool, call:
        process = Context().run(timeouts.within, None, lambda: pool.submit(subprocess.Popen, SLEEP).result(), None, int)
        call.kill()
        call.kill()
    process.terminate()
    assert process.wait() == -15
    [record] = caplog.records
    assert (record.action, record.args) == ("process_owner_unknown", (process.pid,))


def test_a_thread_pools_process_may_belong_to_the_hosting_application():
    child_processes.share_process()
    call = ChildProcesses()
    with ThreadPoolExecutor() as pool, call:
        process = pool.submit(subprocess.Popen, SLEEP).result()
        call.kill()
    process.terminate()
    assert process.wait() == -15
