"""Measurements, health checks, logging and tracing for relays and consumers.

- `measurements`: the records passed to an observer.
- `health`: loop heartbeats and stall detection.
- `endpoint`: the HTTP server for health probes and metrics.
- `logs`: log formatters and configuration.
- `repeats`: rate limiting of repeated log messages.
- `sentry`: a Sentry scope for each handler call.
- `tracing`: OpenTelemetry spans and context propagation.
"""

from outbox.telemetry.measurements import (
    LIMITS_SECONDS,
    Applied,
    Claimed,
    Durations,
    EventsLost,
    Measurement,
    Observer,
    OpenGaps,
    OperatorPause,
    Outcomes,
    Paused,
    Published,
    ReplicaWaitTimedOut,
    RoundFailed,
    Sealed,
    StandBy,
    StreamBehind,
    StreamFailed,
    StreamPaused,
    Trimmed,
    WorkerCreated,
    guarded,
)

__all__ = [
    "LIMITS_SECONDS",
    "Applied",
    "Claimed",
    "Durations",
    "EventsLost",
    "Measurement",
    "Observer",
    "OpenGaps",
    "OperatorPause",
    "Outcomes",
    "Paused",
    "Published",
    "ReplicaWaitTimedOut",
    "RoundFailed",
    "Sealed",
    "StandBy",
    "StreamBehind",
    "StreamFailed",
    "StreamPaused",
    "Trimmed",
    "WorkerCreated",
    "guarded",
]
