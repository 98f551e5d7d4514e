"""Run a worker in a process that belongs to the application, and so must never exit."""

from __future__ import annotations

import threading

from consumer.handlers import Consumer
from consumer.processing.aio.event_loop import selected_loop
from consumer.runtime.shutdown import try_release
from consumer.runtime.threads import with_unique_name
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.loggers import Logger
from outbox.telemetry import Observer
from outbox.telemetry.health import Heartbeat

_log = Logger("consumer.background")


class HostedWorker:
    """A `Worker` that is abandoned if a handler cannot be interrupted, and replaced when that handler returns.

    Replacing it sooner would leak a thread and its connections at every retry of an event whose handler never returns.

    Attributes:
        is_blocked: The worker was abandoned, and its handler has not returned yet.
    """

    def __init__(
        self, consumer: Consumer, settings: ConsumerSettings, observer: Observer | None, suspect_lock: threading.Lock
    ) -> None:
        self._consumer, self._settings, self._observer, self._suspect_lock = consumer, settings, observer, suspect_lock
        self._loop, self._replacing = selected_loop(), threading.Lock()
        self._stopped = self.is_blocked = False
        self.worker = self._create()

    @property
    def heartbeats(self) -> dict[str, Heartbeat]:
        """The current worker's heartbeats, by loop name."""
        return {f"{self._consumer.name}/{name}": heartbeat for name, heartbeat in self.worker.heartbeats.items()}

    def run(self) -> None:
        """See `Worker.run`."""
        while True:
            self.worker.run()
            with self._replacing:
                if self._stopped:
                    return
                self.worker, self.is_blocked = self._create(), False
            _log.warning(
                "consumer %s resumed: its blocked handler returned",
                self._consumer.name,
                extra={"action": "worker_replaced"},
            )

    def stop(self) -> None:
        """See `Worker.stop`. Not signal-safe."""
        with self._replacing:
            self._stopped = True
            self.worker.stop()

    def _create(self) -> Worker:
        with self._loop.selected():
            return Worker(
                self._consumer,
                with_unique_name(self._settings),
                observer=self._observer,
                suspect_lock=self._suspect_lock,
                on_overdue=self._abandon,
            )

    def _abandon(self) -> None:
        worker, self.is_blocked = self.worker, True
        worker.stop()
        try_release(worker.abandon)
