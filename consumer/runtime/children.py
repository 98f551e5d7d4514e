"""What the supervisor's children do. Each imports the application after the fork, if it needs it."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection

from consumer.handlers import Consumer
from consumer.runtime.forking import Forker
from consumer.runtime.forwarding import Forwarder
from consumer.runtime.shutdown import draining
from consumer.runtime.slots import ConsumerSlot
from consumer.runtime.threads import WorkerPool
from consumer.settings import ConsumerSettings
from outbox.errors import OutboxError
from outbox.telemetry.endpoint import MetricsRenderer, serve
from outbox.telemetry.health import Health, Heartbeat

#: Imports the application. Unless it is given the settings, it then reads them: the import may change the environment.
Load = Callable[[ConsumerSettings | None], tuple[Sequence[Consumer], ConsumerSettings]]
#: Runs the startup checks and returns an exit code.
Check = Callable[[Sequence[Consumer], ConsumerSettings], int]


@dataclass(frozen=True, slots=True)
class Description:
    """What the supervisor knows about the application: its consumers' names, and the state after its import."""

    names: list[str]
    settings: ConsumerSettings
    environment: dict[str, str]


def describe_and_check(forker: Forker, load: Load, check: Check, supervisor: Connection) -> int:
    """Send the supervisor a `Description`, and run the startup checks."""
    consumers, settings = load(None)
    forker.on_parent_exit(lambda: os._exit(1))
    with supervisor:
        supervisor.send(Description([consumer.name for consumer in consumers], settings, dict(os.environ)))
    return check(consumers, settings)


def run_workers(
    forker: Forker, load: Load, settings: ConsumerSettings, slots: Sequence[ConsumerSlot], forwarder: Forwarder | None
) -> int:
    """Run one worker per consumer. A failed import is not fatal: it has worked before, and may need a server."""
    # SIGTERM keeps its default action during startup. A handler's SystemExit would be discarded inside a finalizer.
    consumers, _ = load(settings)
    try:
        pool = WorkerPool(consumers, slots, settings, observer=forwarder.send if forwarder else None)
        with draining(pool, settings.drain_seconds) as stop:
            signal.signal(signal.SIGTERM, lambda _number, _frame: stop())
            forker.on_parent_exit(stop)
            pool.run()
    except OutboxError as error:
        if not error.retryable:
            slots[0].state.failed()
        raise
    return 0


def serve_health(
    forker: Forker,
    description: Description,
    loops: Mapping[str, Heartbeat],
    metrics: MetricsRenderer | None,
    forwarder: Forwarder | None,
) -> int:
    """Serve health and metrics until the parent kills this child, after all others have exited."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    forker.on_parent_exit(lambda: os._exit(0))
    os.environ.update(description.environment)  # libpq reads it when metrics are collected
    settings = description.settings
    assert settings.http_port is not None
    health = Health(loops, settings.standstill_seconds, settings.prefix)
    if metrics and forwarder:
        threading.Thread(target=forwarder.receive, args=(metrics,), name="measurements", daemon=True).start()
    serve(settings.http_host, settings.http_port, health, metrics, threading.Event())
    return 0
