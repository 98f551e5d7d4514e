"""Graceful shutdown, limited to ``CONSUMER_DRAIN_SECONDS``.

A handler cannot be interrupted in C code (a query, request or sleep). At the deadline, another thread therefore closes
the PostgreSQL connection to roll back the open transaction, cancels async handlers, releases the deliveries and exits.
The next worker finds committed events in the ledger, including one whose COMMIT was in flight.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from consumer.processing.child_processes import exit_after, exit_now
from consumer.processing.lifespan import end_lifespans
from consumer.runtime.threads import WorkerPool
from consumer.worker import Worker

_log = logging.getLogger("consumer.drain")

#: Exit code of a process whose handler did not return in time: EX_TEMPFAIL of sysexits.h.
EXIT_CODE: Final = 75
#: Time allowed after the deadline for cancelled handlers, releasing deliveries and the application's clean-up.
RELEASE_SECONDS = 5.0
#: Time for an abandoned worker to return, if its handlers have ended.
_RETURN_SECONDS = 0.25


@contextlib.contextmanager
def draining(worker: Worker | WorkerPool, seconds: float) -> Iterator[Callable[[], None]]:
    """Yield a signal-safe stop function. The process exits unless the block finishes within `seconds` of its call."""
    requests: queue.SimpleQueue[None] = queue.SimpleQueue()
    finished, expired = threading.Event(), threading.Event()

    def stop() -> None:
        worker.stop()
        requests.put(None)  # documented as reentrant

    def watch() -> None:
        requests.get()
        deadline = time.monotonic() + seconds
        if finished.is_set():
            return
        # Use a separate thread so that a hung server cannot delay the deadline.
        early = threading.Thread(target=try_release, args=(worker.hand_back_unstarted,), name="hand-back", daemon=True)
        early.start()
        if finished.wait(max(0.0, deadline - time.monotonic())):
            return
        expired.set()
        _log.error(
            "shutdown exceeded CONSUMER_DRAIN_SECONDS (%g): rolling back open transactions, releasing unacknowledged "
            "deliveries and exiting with code %d; committed events are deduplicated on redelivery",
            seconds,
            EXIT_CODE,
            extra={"action": "drain_expired"},
        )
        exit_after(RELEASE_SECONDS, EXIT_CODE)
        try_release(worker.abandon)
        if not finished.wait(_RETURN_SECONDS):
            end_lifespans()
        run_exit_handlers()
        exit_now(EXIT_CODE)

    watchdog = threading.Thread(target=watch, name="drain", daemon=True)
    watchdog.start()
    try:
        yield stop
    finally:
        finished.set()
        requests.put(None)
        if expired.is_set():
            watchdog.join()  # that thread sets the exit code


def run_exit_handlers() -> None:
    """Run the ``atexit`` handlers and flush the standard streams, for an exit that bypasses the interpreter's."""
    atexit._run_exitfuncs()  # as multiprocessing does
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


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
