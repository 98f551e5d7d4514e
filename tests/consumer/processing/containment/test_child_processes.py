"""A timeout kills the call's own processes, and no others."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import forkserver, resource_tracker

import psutil
import pytest
import uvloop

from consumer.processing.aio.calls import AsyncCall
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.containment import child_processes, timeouts
from consumer.processing.containment.child_processes import ChildProcesses
from outbox.errors import HandlerTimeout
from tests.support.restore import records
from tests.support.waiting import eventually

SLEEP = ["sleep", "30"]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists a thread's children")


def was_running(process):
    """Terminate a process, and return whether that is what ended it."""
    process.terminate()
    return process.wait() == -signal.SIGTERM


def time_out(start):
    """Call `start` with a timeout that expires afterwards, and return its result."""
    started = []

    def call():
        started.append(start())
        while True:
            time.sleep(0.01)

    while not started:  # on a busy machine, the timeout can come first
        with pytest.raises(HandlerTimeout):
            timeouts.within(0.2, call, None, print)
    return started[0]


@pytest.mark.parametrize("options", [{}, {"start_new_session": True}, {"close_fds": False}], ids=str)
def test_only_the_calls_process_is_killed(options):
    earlier = subprocess.Popen(SLEEP)
    own = time_out(lambda: subprocess.Popen(SLEEP, **options))
    assert own.wait() == -signal.SIGKILL
    assert was_running(earlier)


def test_another_threads_process_is_reported_and_keeps_running(caplog):
    with ThreadPoolExecutor() as application:
        backup = time_out(lambda: application.submit(subprocess.Popen, SLEEP).result())
    assert was_running(backup)
    assert [record.args[0] for record in records(caplog, "process_owner_unknown")].count(backup.pid) == 1


def test_the_calls_own_process_is_not_reported(caplog):
    own = time_out(lambda: subprocess.Popen(SLEEP))
    own.wait()
    assert own.pid not in [record.args[0] for record in records(caplog, "process_owner_unknown")]


@pytest.mark.long
def test_an_older_process_whose_thread_ends_keeps_running():
    """Linux passes it to the main thread."""
    started, ending = [], threading.Event()
    thread = threading.Thread(target=lambda: (started.append(subprocess.Popen(SLEEP)), ending.wait()))
    thread.start()
    eventually(lambda: started)
    time.sleep(1.1)  # the precision of a process's start time
    time_out(lambda: (ending.set(), thread.join()))
    assert was_running(started[0])


def test_nothing_is_killed_where_threads_have_no_list(monkeypatch):
    monkeypatch.setattr(threading, "get_native_id", lambda: 0)
    assert was_running(time_out(lambda: subprocess.Popen(SLEEP)))


@pytest.mark.long
@pytest.mark.parametrize(("method", "code"), [("fork", -9), ("spawn", -9), ("forkserver", -15)])
def test_multiprocessing_is_killed_but_not_what_calls_share(method, code):
    context, call = multiprocessing.get_context(method), ChildProcesses()
    process = context.Process(target=time.sleep, args=(30,))
    with ProcessPoolExecutor(1, context) as pool:
        worker = call.run(pool.submit, os.getpid).result()
        call.run(process.start)
        call.kill()
        process.terminate()
        process.join()
        assert (process.exitcode, pool.submit(os.getpid).result()) == (code, worker)


@pytest.mark.long
def test_helper_processes_of_multiprocessing_are_known():
    """Guards the private attributes that `_shared_processes` reads."""
    before = {child.pid for child in psutil.Process().children()}
    resource_tracker.ensure_running()
    forkserver.ensure_running()
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(int).result()
        started = {child.pid for child in psutil.Process().children()} - before
        assert started
        assert started <= child_processes._shared_processes()


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_concurrent_calls_own_their_processes(new_loop):
    async def main():
        processes = {}

        async def convert(name):
            processes[name] = await asyncio.create_subprocess_exec(*SLEEP)
            await processes[name].wait()

        calls = {name: AsyncCall(60, print) for name in ("cancelled", "other")}
        tasks = [asyncio.create_task(call.run(convert(name))) for name, call in calls.items()]
        await asyncio.sleep(0)
        processes["application"] = await asyncio.create_subprocess_exec(*SLEEP)
        while len(processes) < 3:
            await asyncio.sleep(0.01)
        calls["cancelled"].cancel()
        await processes["cancelled"].wait()
        for name in ("other", "application"):
            processes[name].terminate()
        await asyncio.gather(*tasks, return_exceptions=True)
        return {name: await process.wait() for name, process in processes.items()}

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(main()) == {"cancelled": -9, "other": -15, "application": -15}


def test_a_function_in_the_loops_executor_is_part_of_the_call():
    call = AsyncCall(60, print)
    process = run_on_loop(call.run(asyncio.to_thread(subprocess.Popen, SLEEP)))
    unrelated = run_on_loop(asyncio.to_thread(subprocess.Popen, SLEEP))
    call.cancel()
    assert process.wait() == -signal.SIGKILL
    assert was_running(unrelated)
