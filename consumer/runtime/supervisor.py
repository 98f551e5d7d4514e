"""Fork worker processes, replace those that exit, and pass crash records to the replacements.

The parent never imports the application, opens no connections and starts no threads, so children cannot inherit any. A
first child imports it, to report errors once and to read the settings. If enabled, an extra child serves health and
metrics from the workers' shared state and forwarded measurements.
"""

from __future__ import annotations

import gc
import os
import secrets
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Pipe

from consumer.runtime import children
from consumer.runtime.forking import Forker
from consumer.runtime.forwarding import Forwarder
from consumer.runtime.slots import ConsumerSlot, allocate_slots, heartbeats, record_crash
from consumer.settings import ConsumerSettings
from consumer.worker.shared_state import WorkerState
from outbox import clock
from outbox.loggers import Logger
from outbox.postgres import schema as schemas
from outbox.telemetry.endpoint import MetricsRenderer
from outbox.telemetry.health import Heartbeat

_log = Logger("consumer.supervisor")

#: Initial and maximum restart delay for a child that exited without making progress.
_RESTART_SECONDS, _MAX_RESTART_SECONDS = 0.1, 5.0
#: Uptime after which even an idle child counts as having started successfully.
_STABLE_SECONDS = 10.0
#: Maximum poll interval.
_POLL_SECONDS = 1.0
#: Time after the drain deadline before children are killed.
_GRACE_SECONDS = 15.0
#: Most real-time signals have no name.
_SIGNAL_NAMES = {number.value: number.name for number in signal.Signals}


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
        load: Called in each child that needs the application.
        check: Called in the first child. In strict mode, workers start only after it returns 0.
        create_metrics: Returns the object that aggregates all measurements, in the child that serves them.
        other_loops: Heartbeats that the health checks cover besides the workers'.
    """

    _description: children.Description

    def __init__(
        self,
        load: children.Load,
        check: children.Check,
        create_metrics: Callable[[ConsumerSettings], MetricsRenderer | None],
        other_loops: Mapping[str, Heartbeat] | None = None,
    ) -> None:
        self._other_loops = dict(other_loops or {})
        self._load, self._check, self._create_metrics = load, check, create_metrics
        self._slots: list[_Slot] = []
        self._is_strict, self._is_monitored, self._drain_seconds = True, False, 0.0  # until the settings are known
        self._metrics: MetricsRenderer | None = None
        self._forwarder: Forwarder | None = None
        self._monitor: int | None = None
        self._monitor_due = 0.0
        self._preflight_pid: int | None = None
        self._is_stopping = False
        self._is_interrupted = False
        self._kill_at = float("inf")
        self._exit_code = 0
        self._forker = Forker()

    def run(self) -> int:
        """Run until SIGTERM, SIGINT or a fatal error in a child. A second SIGINT kills the children.

        Returns:
            The highest exit code among children that were not replaced; 128 plus the signal number for a killed child.
        """
        schemas.head("consumer")  # cache it for all children
        gc.collect()
        gc.freeze()  # avoids copy-on-write during garbage collection in the children
        _warn_of_threads()
        with self._forker.listening(), ExitStack() as cleanup:
            cleanup.callback(self._kill_monitor)
            if self._run_preflight():
                for slot in self._slots:
                    self._start(slot)
                self._log_start()
            else:
                self._is_stopping = True
            while not self._is_stopping or self._application_pids():
                self._wait()
                self._reap()
                for slot in self._slots:
                    if slot.pid is None and not self._is_stopping and clock.monotonic() >= slot.due:
                        self._start(slot)
        return self._exit_code

    @property
    def names(self) -> list[str]:
        """The consumers' names, once they are known."""
        return self._description.names if self._slots else []

    def _log_start(self) -> None:
        settings = self._description.settings
        for name in self.names:
            _log.info(
                "consumer %s started: %d processes with concurrency %d",
                name,
                settings.processes,
                settings.concurrency,
                extra={"action": "consumer_started"},
            )

    # --- children ---

    def _start(self, slot: _Slot) -> None:
        if slot.started_at:  # a first worker is not ready, and cannot stall, while it imports the application
            for state in slot.states:
                state.clear()
        slot.started_at = clock.monotonic()
        try:
            slot.pid = self._fork(
                children.run_workers, self._load, self._description.settings, slot.consumers, self._forwarder
            )
        except OSError as error:  # no memory, too many processes
            self._schedule_restart(slot)
            _log.error("cannot start a worker process; will retry: %s", error, extra={"action": "fork_failed"})

    def _fork(self, work: Callable[..., int], *arguments: object) -> int:
        return self._forker.fork(partial(work, self._forker, *arguments))

    def _ensure_monitor(self) -> None:
        """Start the health and metrics process if it is enabled and not running."""
        wanted = self._is_monitored and not self._is_stopping
        if wanted and self._monitor is None and clock.monotonic() >= self._monitor_due:
            self._monitor_due = clock.monotonic() + _RESTART_SECONDS
            loops = heartbeats([consumer for slot in self._slots for consumer in slot.consumers]) | self._other_loops
            try:
                self._monitor = self._fork(
                    children.serve_health, self._description, loops, self._metrics, self._forwarder
                )
            except OSError as error:
                _log.error(
                    "cannot start the health and metrics process; will retry: %s",
                    error,
                    extra={"action": "fork_failed"},
                )

    def _run_preflight(self) -> bool:
        """Start the first child, and wait for its description or, if strict, its exit. Return whether to continue."""
        receiving, sending = Pipe(duplex=False)
        self._preflight_pid = self._fork(children.describe_and_check, self._load, self._check, sending)
        sending.close()
        with receiving, suppress(EOFError):  # the import failed
            while self._preflight_pid is not None and not receiving.poll():
                self._wait(receiving.fileno())
                self._reap()
            if receiving.poll():
                self._configure(receiving.recv())
        while self._is_strict and self._preflight_pid is not None:
            self._wait()
            self._reap()
        return bool(self._slots) and not self._exit_code and not self._is_stopping

    def _configure(self, description: children.Description) -> None:
        self._description = description
        settings = ConsumerSettings(**dict(description.settings))  # validation registers the passwords for redaction
        identity = secrets.token_hex(8)
        self._slots = [_Slot(allocate_slots(description.names, identity)) for _ in range(settings.processes)]
        self._is_strict, self._drain_seconds = settings.strict, settings.drain_seconds
        self._is_monitored, self._metrics = settings.http_port is not None, self._create_metrics(settings)
        self._forwarder = Forwarder() if self._metrics else None
        self._ensure_monitor()

    # --- waiting ---

    def _application_pids(self) -> list[int]:
        """Return the children that import the application, which are all but the monitor."""
        pids = [slot.pid for slot in self._slots] + [self._preflight_pid]
        return [pid for pid in pids if pid is not None]

    def _wait(self, *descriptors: int) -> None:
        """Wait for a signal, a child's exit, a readable descriptor or the next deadline."""
        now = clock.monotonic()
        restarts = [slot.due for slot in self._slots if slot.due and slot.pid is None and not self._is_stopping]
        timeout = max(0.0, min([*restarts, self._kill_at, now + _POLL_SECONDS]) - now)
        for number in self._forker.wait(timeout, *descriptors):
            if number == signal.SIGTERM:
                self._stop()
            elif number == signal.SIGINT:
                self._interrupt()
        if clock.monotonic() >= self._kill_at:
            self._kill()

    def _interrupt(self) -> None:
        if self._is_interrupted:
            self._kill()
        self._is_interrupted = True
        self._stop()

    def _stop(self) -> None:
        """Start the drain, unless it has started."""
        if self._is_stopping:
            return
        self._is_stopping = True
        self._kill_at = clock.monotonic() + self._drain_seconds + _GRACE_SECONDS
        for slot in self._slots:
            for state in slot.states:
                state.mark_supervisor_stopping()
        for pid in self._application_pids():
            os.kill(pid, signal.SIGTERM)

    def _kill(self) -> None:
        self._kill_at = float("inf")
        for pid in self._application_pids():
            os.kill(pid, signal.SIGKILL)

    def _reap(self) -> None:
        """Reap exited children and handle their exit codes."""
        for pid, status in list(self._exited()):
            code = os.waitstatus_to_exitcode(status)
            slot = next((slot for slot in self._slots if slot.pid == pid), None)
            if pid == self._monitor:
                self._monitor = None
                if not self._is_stopping:
                    _log.warning(
                        "the health and metrics process exited; restarting",
                        extra={"action": "monitor_ended", "exit_code": code},
                    )
            elif pid == self._preflight_pid:
                self._preflight_pid = None
                if self._is_strict and not self._is_stopping:
                    self._exit_code = _exit_code(code)
            elif slot is not None:
                slot.pid = None
                self._handle_exit(slot, pid, code)
        self._ensure_monitor()

    def _exited(self) -> Iterator[tuple[int, int]]:
        ours = [pid for pid in (*self._application_pids(), self._monitor) if pid is not None]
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
        if self._is_stopping and code == -signal.SIGTERM:  # it had not yet installed its signal handler
            return
        if self._is_stopping or failed:
            self._exit_code = max(self._exit_code, _exit_code(code))
            self._stop()
            return
        crashes = record_crash(slot.consumers)
        self._schedule_restart(slot, counted_crash=any(crash.explained for crash in crashes))
        how = f"by {_SIGNAL_NAMES.get(-code, f'signal {-code}')}" if code < 0 else f"with exit code {code}"
        running = sum(len(crash.deliveries) + len(crash.rows) for crash in crashes)
        _log.warning(
            "process %d of consumer %s terminated %s%s; restarting%s",
            pid,
            ", ".join(self.names),
            how,
            f", while handling {running} events" if running else "",
            f" in {slot.delay:.1f} s" if slot.delay else "",
            extra={"action": "process_ended", "exit_code": code},
        )

    @staticmethod
    def _schedule_restart(slot: _Slot, *, counted_crash: bool = False) -> None:
        """Schedule the replacement, with backoff if the child made no progress. Counting a crash is progress."""
        now = clock.monotonic()
        progressed = now - slot.started_at >= _STABLE_SECONDS or any(state.has_progressed for state in slot.states)
        progressed = progressed or counted_crash
        slot.delay = 0.0 if progressed else min(max(_RESTART_SECONDS, 2 * slot.delay), _MAX_RESTART_SECONDS)
        slot.due = now + slot.delay

    def _kill_monitor(self) -> None:
        if self._monitor is not None:
            os.kill(self._monitor, signal.SIGKILL)
            os.waitpid(self._monitor, 0)


def _exit_code(code: int) -> int:
    """Convert a child's negative signal number as a shell does."""
    return 128 - code if code < 0 else code


def _warn_of_threads() -> None:
    names = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
    if lost := [name for name in names if not name.startswith("Otel")]:  # OpenTelemetry restarts its own after a fork
        _log.warning(
            "threads were started before this command, as by sitecustomize, and worker processes do not inherit them: "
            "%s; start them when the application is imported",
            ", ".join(lost),
            extra={"action": "threads_before_fork"},
        )
