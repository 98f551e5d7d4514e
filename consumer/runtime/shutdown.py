"""Graceful shutdown, limited to ``CONSUMER_DRAIN_SECONDS``.

A handler cannot be interrupted in C code (a query, request or sleep). At the deadline, another thread therefore closes
the PostgreSQL connection to roll back the open transaction, cancels async handlers, and releases the deliveries.
The next worker finds committed events in the ledger, including one whose COMMIT was in flight.
"""

from __future__ import annotations

import atexit
import contextlib
import queue
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from consumer.processing.calls.lifespan import end_lifespans
from consumer.processing.containment.child_processes import exit_after, exit_now
from consumer.runtime.threads import WorkerPool
from consumer.worker import Worker
from outbox import clock
from outbox.loggers import Logger

_log = Logger("consumer.drain")

#: Exit code of a process whose handler did not return in time: EX_TEMPFAIL of sysexits.h.
EXIT_CODE: Final = 75
#: Time allowed after the deadline for cancelled handlers, releasing deliveries and the application's cleanup.
RELEASE_SECONDS = 5.0
#: Time for an abandoned worker to return, if its handlers have ended.
_RETURN_SECONDS = 0.25


def drain(
    workers: Sequence[Worker],
    seconds: float,
    wait: Callable[[float], bool],
    log: Logger,
    *,
    exiting: threading.Event | None = None,
) -> bool:
    """Give stopped workers `seconds` to finish, and then abandon them. Return whether they finished.

    Args:
        wait: Waits up to the given seconds for the workers, and returns whether they finished.
        exiting: If given, it is set at the deadline, and the process exits at most `RELEASE_SECONDS` later.
    """
    _release_in_threads([worker.hand_back_unstarted for worker in workers])
    if wait(seconds):
        return True
    if exiting:
        exiting.set()
        exit_after(RELEASE_SECONDS, EXIT_CODE)
    log.error(
        "shutdown exceeded CONSUMER_DRAIN_SECONDS (%g): rolling back open transactions and releasing unacknowledged "
        "deliveries%s; committed events are deduplicated on redelivery",
        seconds,
        f", then exiting with code {EXIT_CODE}" if exiting else "",
        extra={"action": "drain_expired"},
    )
    join_all(_release_in_threads([worker.abandon for worker in workers]), RELEASE_SECONDS)
    return False


@contextlib.contextmanager
def draining(worker: Worker | WorkerPool, seconds: float) -> Iterator[Callable[[], None]]:
    """Yield a signal-safe stop function. The process exits unless the block finishes within `seconds` of its call."""
    workers = worker.workers if isinstance(worker, WorkerPool) else [worker]
    requests: queue.SimpleQueue[None] = queue.SimpleQueue()
    finished, expired = threading.Event(), threading.Event()

    def stop() -> None:
        worker.stop()
        requests.put(None)  # documented as reentrant

    def watch() -> None:
        requests.get()
        if finished.is_set() or drain(workers, seconds, finished.wait, _log, exiting=expired):
            return
        if not finished.wait(_RETURN_SECONDS):
            end_lifespans()
        run_exit_handlers()
        exit_now(EXIT_CODE)

    watchdog = threading.Thread(target=watch, name="drain", daemon=True)
    watchdog.start()
    try:
        with _on_sigterm(stop):
            yield stop
    finally:
        finished.set()
        requests.put(None)
        if expired.is_set():
            watchdog.join()  # that thread sets the exit code


@contextlib.contextmanager
def _on_sigterm(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` in another thread when SIGTERM arrives.

    A signal handler runs only when the main thread returns from C code, such as a statement on psycopg2.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def read() -> None:
        with reader:
            while numbers := reader.recv(64):
                if signal.SIGTERM in numbers:
                    stop()

    threading.Thread(target=read, name="signals", daemon=True).start()
    with writer:
        previous = signal.set_wakeup_fd(writer.fileno())
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous)
            writer.shutdown(socket.SHUT_WR)  # forked children have copies of it


def run_exit_handlers() -> None:
    """Run the ``atexit`` handlers and flush the standard streams, for an exit that bypasses the interpreter's."""
    atexit._run_exitfuncs()  # as multiprocessing does
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def join_all(threads: Sequence[threading.Thread], seconds: float) -> bool:
    """Wait up to `seconds` in total, and return whether all threads have finished."""
    deadline = clock.monotonic() + seconds
    for thread in threads:
        thread.join(max(0.0, deadline - clock.monotonic()))
    return not any(thread.is_alive() for thread in threads)


def _release_in_threads(releases: Sequence[Callable[[], None]]) -> list[threading.Thread]:
    """Start a thread for each call, so that a hung server delays neither the deadline nor the other workers."""
    threads = [threading.Thread(target=try_release, args=(each,), name="hand-back", daemon=True) for each in releases]
    for thread in threads:
        thread.start()
    return threads


def try_release(release: Callable[[], None]) -> None:
    """Call `release`, logging any error."""
    try:
        release()
    except Exception as error:  # shutdown must continue regardless
        _log.warning(
            "could not release all deliveries; other workers will reclaim them later: %s: %s",
            type(error).__name__,
            error,
            extra={"action": "not_handed_back"},
        )
