"""Fork worker processes, replace those that exit, and pass crash records to the replacements.

The parent opens no connections and starts no threads, so children cannot inherit any. If enabled, an extra child serves
health and metrics from the workers' shared state and forwarded measurements.

The parent waits only on the signal wakeup descriptor, which also reports child exits. Signals are blocked from before a
fork until the child installs its handlers, so that none is lost or reaches the parent's handlers.

A child detects the parent's death through a pipe whose write end only the parent holds, and then stops as on SIGTERM.
Ctrl-C reaches every process; children ignore it and let the parent stop them.
"""

from __future__ import annotations

import gc
import logging
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from consumer.handlers import Consumer
from consumer.runtime.forwarding import Forwarder
from consumer.runtime.shutdown import draining
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from consumer.worker.shared_state import CrashRecord, WorkerState, notes, pulses, wills
from outbox.errors import OutboxError
from outbox.postgres import schema as schemas
from outbox.telemetry.endpoint import MetricsRenderer, serve
from outbox.telemetry.health import Health
from outbox.telemetry.logs import print_error, print_exception
from outbox.telemetry.tracing import flush

_log = logging.getLogger("consumer.supervisor")

#: Initial and maximum restart delay for a child that exited without making progress.
_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.1, 5.0
#: Uptime after which even an idle child counts as having started successfully.
_OF_USE_SECONDS = 10.0
#: Maximum poll interval.
_LOOK_SECONDS = 1.0
#: Time after the drain deadline before children are killed.
_GRACE_SECONDS = 15.0
_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)


@dataclass(slots=True)
class _Place:
    """A process slot. Its shared memory and crash records pass from each child to its replacement."""

    notes: list[WorkerState]
    wills: list[CrashRecord] = field(default_factory=list)
    pid: int | None = None
    began: float = 0.0
    due: float = 0.0
    pause: float = 0.0


class Supervisor:
    """Runs ``settings.processes`` children with ``settings.threads`` workers each.

    Args:
        consumer: The handlers.
        settings: See `consumer.settings.ConsumerSettings`.
        look: The startup check, run in its own child. Returns an exit code. In strict mode, workers start only after it
            returns 0.
        metrics: Aggregates all measurements, in the child that serves them.
    """

    def __init__(
        self,
        consumer: Consumer,
        settings: ConsumerSettings,
        look: Callable[[], int],
        metrics: MetricsRenderer | None = None,
    ) -> None:
        self._consumer, self._settings, self._look = consumer, settings, look
        self._places = [_Place(notes(settings.threads)) for _ in range(settings.processes)]
        self._metrics = metrics
        self._forwarder = Forwarder() if metrics else None
        self._monitor: int | None = None
        self._monitor_due = 0.0
        self._looking: int | None = None
        self._asked = 0  # number of stop requests
        self._kill_at = float("inf")
        self._worst = 0
        self._wake = self._alive = (-1, -1)

    def run(self) -> int:
        """Run until SIGTERM, SIGINT or a fatal error in a child. A second signal kills the children.

        Returns:
            The highest exit code among children that were not replaced; 128 plus the signal number for a killed child.
        """
        schemas.head("consumer")  # cache it for all children
        gc.collect()
        gc.freeze()  # avoids copy-on-write during garbage collection in the children
        threads = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
        if not all(name.startswith("Otel") for name in threads):  # OpenTelemetry restarts its threads after a fork
            _log.warning(
                "the consumer's module has started threads, which its processes will not have: start them in a handler",
                extra={"action": "threads_before_fork"},
            )
        with self._listening():
            self._see_to_monitor()
            if not self._looked():
                return self._worst
            for place in self._places:
                self._start(place)
            _log.info(
                "consumer %s started, %d processes of %d threads",
                self._consumer.name,
                self._settings.processes,
                self._settings.threads,
                extra={"action": "consumer_started"},
            )
            while self._at_work():
                self._wait()
                self._reap()
                for place in self._places:
                    if place.pid is None and not self._asked and time.monotonic() >= place.due:
                        self._start(place)
        return self._worst

    # --- children ---

    def _start(self, place: _Place) -> None:
        for note in place.notes:
            note.clear()
        place.began = time.monotonic()
        try:
            place.pid = self._fork(lambda unblock: self._work(place, unblock))
        except OSError as error:  # no memory, too many processes
            self._put_off(place)
            _log.error("cannot start a process now: %s", error, extra={"action": "fork_failed"})

    def _fork(self, work: Callable[[Callable[[], None]], int]) -> int:
        """Fork a child to run `work`, which receives a function to unblock signals once its handlers are installed."""
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            pid = os.fork()
        except OSError:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            raise
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return pid
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            for descriptor in (*self._wake, self._alive[1]):
                os.close(descriptor)
            code = work(lambda: (signal.pthread_sigmask(signal.SIG_SETMASK, before), None)[1])
        except BaseException as error:
            print_exception(error)
        finally:  # skip the atexit handlers and buffers inherited from the parent
            with suppress(Exception):
                flush()
                logging.shutdown()
                sys.stdout.flush()
                sys.stderr.flush()
            os._exit(code)

    def _work(self, place: _Place, unblock: Callable[[], None]) -> int:
        """Run the workers in a child and return its exit code."""
        settings = self._settings
        try:
            observer = self._forwarder.send if self._forwarder else None
            pool = WorkerPool(self._consumer, settings, place.notes, place.wills, observer=observer)
            with draining(pool, settings.drain_seconds) as stop:
                signal.signal(signal.SIGTERM, lambda _signum, _frame: stop())
                unblock()
                self._end_with_parent(stop)
                pool.run()
        except OutboxError as error:
            print_error(str(error))
            if not error.retryable:
                place.notes[0].failed()
            return 1
        return 0

    def _end_with_parent(self, end: Callable[[], object]) -> None:
        def wait() -> None:
            os.read(self._alive[0], 1)
            end()

        threading.Thread(target=wait, name="parent", daemon=True).start()

    def _see_to_monitor(self) -> None:
        """Start the health and metrics process if it is enabled and not running."""
        wanted = self._settings.http_port is not None and not self._asked
        if wanted and self._monitor is None and time.monotonic() >= self._monitor_due:
            self._monitor_due = time.monotonic() + _PAUSE_SECONDS
            try:
                self._monitor = self._fork(self._serve)
            except OSError as error:
                _log.error("health is not served for now: %s", error, extra={"action": "fork_failed"})

    def _serve(self, unblock: Callable[[], None]) -> int:
        """Serve health and metrics until the parent kills this child, after all others have exited."""
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        unblock()
        self._end_with_parent(lambda: os._exit(0))
        settings = self._settings
        assert settings.http_port is not None
        everybody = [note for place in self._places for note in place.notes]
        health = Health(pulses(everybody), settings.standstill_seconds)
        if self._metrics and self._forwarder:
            receiving = threading.Thread(target=self._forwarder.receive, args=(self._metrics,), name="measurements")
            receiving.daemon = True
            receiving.start()
        serve(settings.http_host, settings.http_port, health, self._metrics, threading.Event())
        return 0

    def _looked(self) -> bool:
        """Run the startup check in a child. Return whether workers may start."""

        def look(unblock: Callable[[], None]) -> int:
            unblock()
            self._end_with_parent(lambda: os._exit(1))
            return self._look()

        self._looking = self._fork(look)
        while self._settings.strict and self._looking is not None and not self._asked:
            self._wait()
            self._reap()
        return not self._worst and not self._asked

    # --- waiting ---

    def _at_work(self) -> bool:
        return not self._asked or any(
            pid is not None for pid in (self._looking, *(place.pid for place in self._places))
        )

    def _wait(self) -> None:
        """Wait for a signal, a child's exit or the next deadline."""
        now = time.monotonic()
        dues = [place.due for place in self._places if place.pid is None and not self._asked]
        timeout = max(0.0, min([*dues, self._kill_at, now + _LOOK_SECONDS]) - now)
        if select.select([self._wake[0]], [], [], timeout)[0]:
            for number in os.read(self._wake[0], 4096):
                if number in (signal.SIGTERM, signal.SIGINT):
                    self._stop()
        if time.monotonic() >= self._kill_at:
            self._stop()

    def _stop(self) -> None:
        """Send the children SIGTERM on the first call, and SIGKILL on later calls."""
        self._asked += 1
        self._kill_at = time.monotonic() + self._settings.drain_seconds + _GRACE_SECONDS
        pids = [place.pid for place in self._places] + [self._looking]
        for pid in filter(None, pids):
            os.kill(pid, signal.SIGTERM if self._asked == 1 else signal.SIGKILL)

    def _reap(self) -> None:
        """Reap exited children and handle their exit codes."""
        for pid, status in list(self._ended()):
            code = os.waitstatus_to_exitcode(status)
            place = next((place for place in self._places if place.pid == pid), None)
            if pid == self._monitor:
                self._monitor = None
                if not self._asked:
                    _log.warning(
                        "the process that serves health has ended, another takes its place",
                        extra={"action": "monitor_ended", "exit_code": code},
                    )
            elif pid == self._looking:
                self._looking = None
                if self._settings.strict and not self._asked:
                    self._worst = max(self._worst, code)
            elif place is not None:
                place.pid = None
                self._bury(place, pid, code)
        self._see_to_monitor()

    def _ended(self) -> Iterator[tuple[int, int]]:
        children = (*(place.pid for place in self._places), self._looking, self._monitor)
        ours = [pid for pid in children if pid is not None]
        if os.getpid() == 1:  # a container's init process must reap orphans
            ours = [-1] * (len(ours) + 1)
        for pid in ours:
            with suppress(ChildProcessError):
                while (found := os.waitpid(pid, os.WNOHANG))[0]:
                    yield found
                    if pid != -1:
                        break

    def _bury(self, place: _Place, pid: int, code: int) -> None:
        failed = any(note.has_failed for note in place.notes)
        if self._asked or failed:
            self._worst = max(self._worst, 128 - code if code < 0 else code)
            if not self._asked:
                self._stop()
            return
        left = wills(place.notes)
        place.wills = place.wills[place.notes[0].number_settled :] + left
        self._put_off(place)
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
        at = sum(len(will.deliveries) + len(will.rows) for will in left)
        _log.warning(
            "process %d of consumer %s ended %s%s; another takes its place%s",
            pid,
            self._consumer.name,
            how,
            f", while a handler was at {at} events" if at else "",
            f" in {place.pause:.1f} s" if place.pause else "",
            extra={"action": "process_ended", "exit_code": code},
        )

    @staticmethod
    def _put_off(place: _Place) -> None:
        """Schedule the replacement, with backoff if the child made no progress."""
        now = time.monotonic()
        useful = now - place.began >= _OF_USE_SECONDS or any(note.has_worked for note in place.notes)
        useful = useful or any(will.explained for will in wills(place.notes))  # counting a crash is progress
        place.pause = 0.0 if useful else min(max(_PAUSE_SECONDS, 2 * place.pause), _LONGEST_PAUSE_SECONDS)
        place.due = now + place.pause

    @contextmanager
    def _listening(self) -> Iterator[None]:
        self._wake, self._alive = os.pipe(), os.pipe()
        for descriptor in self._wake:
            os.set_blocking(descriptor, False)
        handlers = {number: signal.signal(number, lambda _signum, _frame: None) for number in _SIGNALS}
        wakeup = signal.set_wakeup_fd(self._wake[1], warn_on_full_buffer=False)
        try:
            yield
        finally:
            if self._monitor is not None:
                os.kill(self._monitor, signal.SIGKILL)
                os.waitpid(self._monitor, 0)
            signal.set_wakeup_fd(wakeup)
            for number, handler in handlers.items():
                signal.signal(number, handler)
            for descriptor in (*self._wake, *self._alive):
                os.close(descriptor)
