"""Run the workers of a process in threads. Each worker has its own connections."""

from __future__ import annotations

import os
import queue
import secrets
import socket
import threading
from collections.abc import Sequence
from contextvars import copy_context

from consumer.handlers import Consumer
from consumer.processing.calls.wrapper import thread_context
from consumer.runtime.slots import ConsumerSlot, heartbeats
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import clock
from outbox.loggers import Logger
from outbox.telemetry import Observer

_log = Logger("consumer")


def with_unique_name(settings: ConsumerSettings) -> ConsumerSettings:
    """Make the configured process name a prefix, for processes that share their settings."""
    name = f"{settings.process_name or socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    return settings.model_copy(update={"process_name": name})


class WorkerPool:
    """Runs one worker per consumer.

    Attributes:
        heartbeats: By loop name, for `outbox.telemetry.health`.

    Raises:
        SettingsError: A connection URL is invalid.
    """

    def __init__(
        self,
        consumers: Sequence[Consumer],
        slots: Sequence[ConsumerSlot],
        settings: ConsumerSettings,
        *,
        observer: Observer | None = None,
    ) -> None:
        self._settings = settings
        self.heartbeats = heartbeats(slots)
        worker_settings, suspect_lock = with_unique_name(settings), threading.Lock()
        self.workers = [
            Worker(
                consumer,
                worker_settings,
                observer=observer,
                state=slot.state,
                crash_records=slot.crashes,
                suspect_lock=suspect_lock,
            )
            for consumer, slot in zip(consumers, slots, strict=True)
        ]

    def run(self) -> None:
        """Consume until `stop` is called. An error in one worker stops the others.

        Raises:
            Exception: The first error from `Worker.run`, after the others had CONSUMER_DRAIN_SECONDS to stop.
        """
        if len(self.workers) == 1:
            self.workers[0].run()
            return
        results = queue.Queue[BaseException | None]()

        def work(name: str, worker: Worker) -> None:
            try:
                worker.run()
            except BaseException as error:
                _log.error("%s failed; stopping the other workers", name, extra={"action": "worker_failed"})
                results.put(error)
            else:
                results.put(None)

        for name, worker in zip(self.heartbeats, self.workers, strict=True):
            context = thread_context(copy_context())
            threading.Thread(target=context.run, args=(work, name, worker), name=name, daemon=True).start()
        failure, deadline = None, float("inf")
        for _ in self.workers:
            try:
                error = results.get(timeout=None if failure is None else max(0.0, deadline - clock.monotonic()))
            except queue.Empty:
                break
            if error and not failure:
                failure, deadline = error, clock.monotonic() + self._settings.drain_seconds
                self.stop()
        if failure:
            raise failure

    def stop(self) -> None:
        """See `Worker.stop`."""
        for worker in self.workers:
            worker.stop()
