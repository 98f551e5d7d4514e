"""The dependencies that the parts of one worker share."""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field

from consumer.handlers import Consumer
from consumer.processing.calls.statistics import HandlerStatistics
from consumer.processing.gateway import Gateway
from consumer.settings import ConsumerSettings
from consumer.worker.acknowledgement_delay import AcknowledgementDelay
from consumer.worker.shared_state import WorkerState
from consumer.worker.suspects import SuspectLock
from outbox.retry import Stop
from outbox.scheduler import Pace
from outbox.telemetry import Observer
from outbox.transport import Router


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """One worker's configuration, servers and identity."""

    consumer: Consumer
    settings: ConsumerSettings
    transport: Router
    gateway: Gateway
    name: str  # in the consumer group
    state: WorkerState
    observe: Observer  # never raises
    observed: bool  # an observer was given
    stopping: Stop
    suspect_lock: SuspectLock
    acknowledgement_delay: AcknowledgementDelay
    token: uuid.UUID = field(default_factory=uuid.uuid4)  # of its leases and its presence; unique, unlike the name
    pace: Pace = field(default_factory=Pace)
    statistics: HandlerStatistics = field(default_factory=HandlerStatistics)
