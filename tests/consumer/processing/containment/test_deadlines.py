"""The deadline thread when it is idle, after a failure, after a fork and at exit."""

from __future__ import annotations

import subprocess
import sys
import threading
import weakref

import pytest

from consumer.processing.containment import deadlines
from tests.support.waiting import eventually


def run_script(script: str) -> str:
    """Run a script in a new interpreter, which must exit by itself, and return its output."""
    imports = "import os, threading\nfrom consumer.processing.containment import deadlines\n"
    return subprocess.run(
        [sys.executable, "-c", imports + script], capture_output=True, text=True, check=True, timeout=50
    ).stdout


def wait_for_the_thread() -> None:
    called = threading.Event()
    deadlines.schedule(called.set, 0)
    assert called.wait(30)


@pytest.mark.long
def test_idle_thread_sleeps_without_a_timeout() -> None:
    script = """
class Sleep:
    def acquire(self, timeout=None):
        print(timeout)
        slept.set()
        threading.Event().wait()

    def release(self): ...

slept = threading.Event()
deadlines.schedule(lambda: setattr(deadlines._thread, "_sleep", Sleep()), 0.01)
slept.wait(30)
"""
    assert run_script(script).split() == ["None"]


def test_scheduled_function_keeps_its_time() -> None:
    called = threading.Event()
    deadlines.schedule(called.set, 0.01)
    deadlines.schedule(called.set, 3600)
    assert called.wait(30)
    deadlines.cancel(called.set)


def test_finished_and_cancelled_functions_are_released() -> None:
    finished, cancelled = threading.Event(), threading.Event()
    references = [weakref.ref(finished), weakref.ref(cancelled)]
    deadlines.schedule(cancelled.set, 3600)
    deadlines.schedule(finished.set, 0)
    assert finished.wait(30)
    deadlines.cancel(cancelled.set)
    del finished, cancelled
    eventually(lambda: not any(reference() for reference in references))


def test_failure_is_logged_and_the_thread_continues(caplog: pytest.LogCaptureFixture) -> None:
    deadlines.schedule(lambda: 1 / 0, 0)
    eventually(lambda: "ZeroDivisionError" in caplog.text)
    wait_for_the_thread()


def test_thread_starts_after_it_was_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    fresh, attempts = deadlines._DeadlineThread(), list[threading.Thread]()
    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(RuntimeError):
        fresh.schedule(print, 0)
    monkeypatch.setattr(threading.Thread, "start", lambda thread: attempts.append(thread))
    fresh.schedule(print, 0)
    assert len(attempts) == 1


@pytest.mark.long
def test_thread_starts_on_first_use_and_does_not_delay_the_exit() -> None:
    script = "print(threading.active_count())\ndeadlines.schedule(print, 3600)\nprint(threading.active_count())"
    assert run_script(script).split() == ["1", "2"]


@pytest.mark.long
def test_forked_child_has_its_own_thread_and_schedule() -> None:
    script = """
deadlines.schedule(print, 3600)
if os.fork():
    os.wait()
else:
    inherited = len(deadlines._thread._due_at)
    called = threading.Event()
    deadlines.schedule(called.set, 0)
    print(inherited, called.wait(30))
"""
    assert run_script(script).split() == ["0", "True"]
