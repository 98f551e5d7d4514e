"""The soak test's relay and consumer processes."""

from __future__ import annotations

import random
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

Process = subprocess.Popen[bytes]

#: Longest wait for a graceful shutdown.
_STOP_SECONDS = 90.0


def stop(processes: Sequence[Process], number: signal.Signals = signal.SIGTERM) -> list[str]:
    """Signal the processes and wait for them. Kill those that do not exit, and return a description of each."""
    for process in processes:
        process.send_signal(number)
    deadline, stuck = time.monotonic() + _STOP_SECONDS, []
    for process in processes:
        try:
            process.wait(max(0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            stuck.append(f"{process.args!r} did not exit within {_STOP_SECONDS:g} s of {number.name}")
            process.kill()
            process.wait()
    return stuck


class Deployment:
    """Processes that run the same command.

    Attributes:
        unexpected_exits: A description of each process that exited by itself, or did not exit after SIGTERM.
    """

    def __init__(self, start: Callable[[], Process], rng: random.Random, size: int = 2) -> None:
        self._start, self._rng = start, rng
        self.processes = [start() for _ in range(size)]
        self.unexpected_exits: list[str] = []

    def check_running(self) -> None:
        """Record the processes that have exited."""
        for process in self.processes:
            self._check_running(process)

    def kill_one(self) -> None:
        """Kill the oldest process and replace it."""
        self._stop(self.processes.pop(0), signal.SIGKILL)
        self.processes.append(self._start())

    def pause_one(self) -> None:
        process = self._rng.choice(self.processes)
        process.send_signal(signal.SIGSTOP)
        time.sleep(self._rng.uniform(0.2, 2.5))
        process.send_signal(signal.SIGCONT)

    def send_signal(self, number: signal.Signals) -> None:
        for process in self.processes:
            process.send_signal(number)

    def redeploy(self) -> None:
        """Replace each process in turn, starting the new one before stopping the old one."""
        for _ in range(len(self.processes)):
            self.processes.append(self._start())
            time.sleep(self._rng.uniform(0, 1))
            self._stop(self.processes.pop(0), signal.SIGTERM)

    def killed(self) -> AbstractContextManager[None]:
        """Kill all processes, and replace them after the block."""
        return self.stopped((signal.SIGKILL,))

    @contextmanager
    def stopped(self, signals: Sequence[signal.Signals] = (signal.SIGTERM, signal.SIGKILL)) -> Iterator[None]:
        """Stop all processes during the block, each with one of the signals."""
        number = len(self.processes)
        while self.processes:
            self._stop(self.processes.pop(), self._rng.choice(signals))
        try:
            yield
        finally:
            self.processes = [self._start() for _ in range(number)]

    def _stop(self, process: Process, number: signal.Signals) -> None:
        self._check_running(process)
        self.unexpected_exits += stop([process], number)

    def _check_running(self, process: Process) -> None:
        if process.poll() is not None:
            self.unexpected_exits.append(f"{process.args!r} exited unexpectedly with status {process.returncode}")
