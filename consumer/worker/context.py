"""The dependencies that the parts of one worker share."""

from __future__ import annotations

from dataclasses import dataclass, field

from consumer.handlers import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker.isolation import SuspectLock
from consumer.worker.shared_state import WorkerState
from outbox.retry import Stop
from outbox.telemetry import Observer
from outbox.transport import Transport


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """One worker's configuration, transport and identity."""

    consumer: Consumer
    settings: ConsumerSettings
    transport: Transport
    name: str  # in the consumer group
    state: WorkerState
    observe: Observer  # never raises
    observed: bool  # an observer was given
    stopping: Stop
    suspect_lock: SuspectLock = field(default_factory=SuspectLock)
