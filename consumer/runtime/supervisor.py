"""Fork worker processes, replace those that exit, and pass crash records to the replacements.

The parent opens no connections and starts no threads, so children cannot inherit any. If enabled, an extra child serves
health and metrics from the workers' shared state and forwarded measurements.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from consumer.handlers import Consumer
from consumer.runtime.forking import Forker
from consumer.runtime.forwarding import Forwarder
from consumer.runtime.shutdown import draining
from consumer.runtime.slots import ConsumerSlot, allocate_slots, heartbeats, record_crash
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from consumer.worker.shared_state import WorkerState
from outbox.errors import OutboxError
from outbox.postgres import schema as schemas
from outbox.telemetry.endpoint import MetricsRenderer, serve
from outbox.telemetry.health import Health
from outbox.telemetry.logs import print_error

_log = logging.getLogger("consumer.supervisor")

#: Initial and maximum restart delay for a child that exited without making progress.
_RESTART_SECONDS, _MAX_RESTART_SECONDS = 0.1, 5.0
#: Uptime after which even an idle child counts as having started successfully.
_STABLE_SECONDS = 10.0
#: Maximum poll interval.
_POLL_SECONDS = 1.0
#: Time after the drain deadline before children are killed.
_GRACE_SECONDS = 15.0


@dataclass(slots=True)
class _Slot:
    """A process slot. Its shared memory and crash records pass from each child to its replacement."""

    consumers: list[ConsumerSlot]
    pid: int | None = None
    started_at: float = 0.0
    due: float = 0.0
    delay: float = 0.0

    @property
    def states(self) -> list[WorkerState]:
        return [consumer.state for consumer in self.consumers]


class Supervisor:
    """Runs ``settings.processes`` children, each with one worker per consumer.

    Args:
        consumers: The consumers that every child runs.
        settings: See `consumer.settings.ConsumerSettings`.
        preflight: The startup check, run in its own child. Returns an exit code. In strict mode, workers start only
            after it returns 0.
        metrics: Aggregates all measurements, in the child that serves them.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        settings: ConsumerSettings,
        preflight: Callable[[], int],
        metrics: MetricsRenderer | None = None,
    ) -> None:
        self._consumers, self._settings, self._preflight = consumers, settings, preflight
        self._slots = [_Slot(allocate_slots(consumers)) for _ in range(settings.processes)]
        self._metrics = metrics
        self._forwarder = Forwarder() if metrics else None
        self._monitor: int | None = None
        self._monitor_due = 0.0
        self._preflight_pid: int | None = None
        self._stop_requests = 0
        self._kill_at = float("inf")
        self._exit_code = 0
        self._forker = Forker()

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
                "importing the consumer's module started threads, which forked worker processes do not inherit; "
                "start them on first use in a handler",
                extra={"action": "threads_before_fork"},
            )
        with self._forker.listening(), ExitStack() as cleanup:
            cleanup.callback(self._kill_monitor)
            self._ensure_monitor()
            if not self._run_preflight():
                return self._exit_code
            for slot in self._slots:
                self._start(slot)
            for consumer in self._consumers:
                _log.info(
                    "consumer %s started: %d processes with concurrency %d",
                    consumer.name,
                    self._settings.processes,
                    self._settings.concurrency,
                    extra={"action": "consumer_started"},
                )
            while self._is_running():
                self._wait()
                self._reap()
                for slot in self._slots:
                    if slot.pid is None and not self._stop_requests and time.monotonic() >= slot.due:
                        self._start(slot)
        return self._exit_code

    # --- children ---

    def _start(self, slot: _Slot) -> None:
        for state in slot.states:
            state.clear()
        slot.started_at = time.monotonic()
        try:
            slot.pid = self._forker.fork(lambda unblock: self._work(slot, unblock))
        except OSError as error:  # no memory, too many processes
            self._schedule_restart(slot)
            _log.error("cannot start a worker process; will retry: %s", error, extra={"action": "fork_failed"})

    def _work(self, slot: _Slot, unblock: Callable[[], None]) -> int:
        """Run the workers in a child and return its exit code."""
        settings = self._settings
        try:
            observer = self._forwarder.send if self._forwarder else None
            pool = WorkerPool(slot.consumers, settings, observer=observer)
            with draining(pool, settings.drain_seconds) as stop:
                signal.signal(signal.SIGTERM, lambda _signum, _frame: stop())
                unblock()
                self._forker.on_parent_exit(stop)
                pool.run()
        except OutboxError as error:
            print_error(str(error))
            if not error.retryable:
                slot.states[0].failed()
            return 1
        return 0

    def _ensure_monitor(self) -> None:
        """Start the health and metrics process if it is enabled and not running."""
        wanted = self._settings.http_port is not None and not self._stop_requests
        if wanted and self._monitor is None and time.monotonic() >= self._monitor_due:
            self._monitor_due = time.monotonic() + _RESTART_SECONDS
            try:
                self._monitor = self._forker.fork(self._serve)
            except OSError as error:
                _log.error(
                    "cannot start the health and metrics process; will retry: %s",
                    error,
                    extra={"action": "fork_failed"},
                )

    def _serve(self, unblock: Callable[[], None]) -> int:
        """Serve health and metrics until the parent kills this child, after all others have exited."""
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        unblock()
        self._forker.on_parent_exit(lambda: os._exit(0))
        settings = self._settings
        assert settings.http_port is not None
        consumers = [consumer for slot in self._slots for consumer in slot.consumers]
        health = Health(heartbeats(consumers), settings.standstill_seconds, settings.prefix)
        if self._metrics and self._forwarder:
            receiving = threading.Thread(target=self._forwarder.receive, args=(self._metrics,), name="measurements")
            receiving.daemon = True
            receiving.start()
        serve(settings.http_host, settings.http_port, health, self._metrics, threading.Event())
        return 0

    def _run_preflight(self) -> bool:
        """Run the startup check in a child. Return whether workers may start."""

        def preflight(unblock: Callable[[], None]) -> int:
            unblock()
            self._forker.on_parent_exit(lambda: os._exit(1))
            return self._preflight()

        self._preflight_pid = self._forker.fork(preflight)
        while self._settings.strict and self._preflight_pid is not None and not self._stop_requests:
            self._wait()
            self._reap()
        return not self._exit_code and not self._stop_requests

    # --- waiting ---

    def _is_running(self) -> bool:
        return not self._stop_requests or any(
            pid is not None for pid in (self._preflight_pid, *(slot.pid for slot in self._slots))
        )

    def _wait(self) -> None:
        """Wait for a signal, a child's exit or the next deadline."""
        now = time.monotonic()
        restarts = [slot.due for slot in self._slots if slot.pid is None and not self._stop_requests]
        timeout = max(0.0, min([*restarts, self._kill_at, now + _POLL_SECONDS]) - now)
        for number in self._forker.wait(timeout):
            if number in (signal.SIGTERM, signal.SIGINT):
                self._stop()
        if time.monotonic() >= self._kill_at:
            self._stop()

    def _stop(self) -> None:
        """Send the children SIGTERM on the first call, and SIGKILL on later calls."""
        self._stop_requests += 1
        self._kill_at = time.monotonic() + self._settings.drain_seconds + _GRACE_SECONDS
        pids = [slot.pid for slot in self._slots] + [self._preflight_pid]
        for pid in filter(None, pids):
            os.kill(pid, signal.SIGTERM if self._stop_requests == 1 else signal.SIGKILL)

    def _reap(self) -> None:
        """Reap exited children and handle their exit codes."""
        for pid, status in list(self._exited()):
            code = os.waitstatus_to_exitcode(status)
            slot = next((slot for slot in self._slots if slot.pid == pid), None)
            if pid == self._monitor:
                self._monitor = None
                if not self._stop_requests:
                    _log.warning(
                        "the health and metrics process exited; restarting",
                        extra={"action": "monitor_ended", "exit_code": code},
                    )
            elif pid == self._preflight_pid:
                self._preflight_pid = None
                if self._settings.strict and not self._stop_requests:
                    self._exit_code = max(self._exit_code, code)
            elif slot is not None:
                slot.pid = None
                self._handle_exit(slot, pid, code)
        self._ensure_monitor()

    def _exited(self) -> Iterator[tuple[int, int]]:
        children = (*(slot.pid for slot in self._slots), self._preflight_pid, self._monitor)
        ours = [pid for pid in children if pid is not None]
        if os.getpid() == 1:  # a container's init process must reap orphans
            ours = [-1] * (len(ours) + 1)
        for pid in ours:
            with suppress(ChildProcessError):
                while (found := os.waitpid(pid, os.WNOHANG))[0]:
                    yield found
                    if pid != -1:
                        break

    def _handle_exit(self, slot: _Slot, pid: int, code: int) -> None:
        failed = any(state.has_failed for state in slot.states)
        if self._stop_requests or failed:
            self._exit_code = max(self._exit_code, 128 - code if code < 0 else code)
            if not self._stop_requests:
                self._stop()
            return
        crashes = record_crash(slot.consumers)
        self._schedule_restart(slot, counted_crash=any(crash.explained for crash in crashes))
        how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
        running = sum(len(crash.deliveries) + len(crash.rows) for crash in crashes)
        _log.warning(
            "process %d of consumer %s terminated %s%s; restarting%s",
            pid,
            ", ".join(consumer.name for consumer in self._consumers),
            how,
            f", while handling {running} events" if running else "",
            f" in {slot.delay:.1f} s" if slot.delay else "",
            extra={"action": "process_ended", "exit_code": code},
        )

    @staticmethod
    def _schedule_restart(slot: _Slot, *, counted_crash: bool = False) -> None:
        """Schedule the replacement, with backoff if the child made no progress. Counting a crash is progress."""
        now = time.monotonic()
        progressed = now - slot.started_at >= _STABLE_SECONDS or any(state.has_progressed for state in slot.states)
        progressed = progressed or counted_crash
        slot.delay = 0.0 if progressed else min(max(_RESTART_SECONDS, 2 * slot.delay), _MAX_RESTART_SECONDS)
        slot.due = now + slot.delay

    def _kill_monitor(self) -> None:
        if self._monitor is not None:
            os.kill(self._monitor, signal.SIGKILL)
            os.waitpid(self._monitor, 0)
