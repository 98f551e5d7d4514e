"""Relay and consumer measurements: small frozen records passed to one observer.

An observer is any callable that takes a measurement. Its exceptions never interrupt processing and are logged at most
once per minute. Measurements contain names and numbers, never payloads, event IDs or connection URLs.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from operator import add
from typing import Final, Self

from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle

_log = Logger("outbox.telemetry")

#: Upper bounds of the `Durations.within` buckets, in seconds. A final bucket counts longer durations.
LIMITS_SECONDS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 3600.0)


@dataclass(frozen=True, slots=True)
class Durations:
    """A histogram of durations.

    Attributes:
        within: Non-cumulative count per bucket. The upper bounds (`LIMITS_SECONDS`) are inclusive.
        seconds: Sum of all durations.
    """

    within: tuple[int, ...] = (0,) * (len(LIMITS_SECONDS) + 1)
    seconds: float = 0.0

    @classmethod
    def of(cls, seconds: Iterable[float]) -> Self:
        """Build a histogram from individual durations."""
        ordered = sorted(seconds)
        boundaries = [0, *(bisect_right(ordered, limit) for limit in LIMITS_SECONDS), len(ordered)]
        return cls(tuple(after - before for before, after in pairwise(boundaries)), sum(ordered))

    def __add__(self, other: Durations) -> Durations:
        return Durations(tuple(map(add, self.within, other.within)), self.seconds + other.seconds)


@dataclass(frozen=True, slots=True)
class Sealed:
    """The relay sealed a batch of `events` for `streams`."""

    batch: int
    events: int
    streams: int


@dataclass(frozen=True, slots=True)
class Published:
    """The relay published `events` of one batch to one stream. `repair` is true if they were republished or late."""

    stream: str
    batch: int
    events: int
    repair: bool
    seconds: float


@dataclass(frozen=True, slots=True)
class StreamFailed:
    """Publishing to a stream failed with a Redis error. The failure is not counted against any event."""

    stream: str
    code: str


@dataclass(frozen=True, slots=True)
class ReplicaWaitTimedOut:
    """Redis did not confirm the durability set by OUTBOX_WAIT_… in time. Publishing stops until it does."""

    code: str


@dataclass(frozen=True, slots=True)
class StreamBehind:
    """A stream lacks the sealed batches after `after`: it is new, publishing failed, or Redis lost data."""

    stream: str
    after: int


@dataclass(frozen=True, slots=True)
class StreamPaused:
    """The relay paused a stream because of its length or Redis memory use, or resumed it if `reason` is None."""

    stream: str
    reason: str | None


@dataclass(frozen=True, slots=True)
class Trimmed:
    """`entries` of a stream that every group had acknowledged were trimmed."""

    stream: str
    entries: int


@dataclass(frozen=True, slots=True)
class EventsLost:
    """A stream contains published events that PostgreSQL lost in a failover or restore.

    `events` is None if the outbox was too large to check.
    """

    stream: str
    events: int | None


@dataclass(frozen=True, slots=True)
class StandBy:
    """Another relay sealed `batch` first. If `batch` is None, this relay is active again."""

    batch: int | None


@dataclass(frozen=True, slots=True)
class RoundFailed:
    """A relay iteration failed. `code` is the Redis error code, the SQLSTATE or ``unreachable``."""

    code: str


@dataclass(frozen=True, slots=True)
class WorkerCreated:
    """A worker's first measurement. `handlers` are its consumer's registered types, as in `Outcomes.calls`."""

    consumer: str
    handlers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Outcomes:
    """A consumer finished a batch of deliveries; `counts` is keyed by `consumer.processing.outcomes.Outcome`.

    Attributes:
        reused_versions: The deliveries which showed that a version of their key was used again.
        calls: The durations of the handler calls that ended since the worker's previous batch, by registered type.
        failed_calls: The number of those calls that failed, for the types that have any.
    """

    consumer: str
    counts: dict[str, int]
    seconds: float
    reused_versions: int = 0
    calls: dict[str, Durations] = field(default_factory=dict)
    failed_calls: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Applied:
    """Latency of a batch's applied events, measured from recording, or from ``run_at`` if that is later."""

    consumer: str
    took: Durations


@dataclass(frozen=True, slots=True)
class Paused:
    """A consumer's pause state, reported repeatedly for observers that start late.

    `dead_letters` and `waiting` are also set if only a copied topic is paused.

    Attributes:
        dead_letters: Processing is paused because of too many dead letters.
        waiting: Reading is paused because too many events await a retry.
        copy: Processing is paused because the consumer's database is refused as a copy.
    """

    consumer: str
    dead_letters: bool
    waiting: bool
    copy: bool = False


@dataclass(frozen=True, slots=True)
class OperatorPause:
    """The time since an operator paused a consumer, or None if it is not paused. Reported repeatedly, like `Paused`."""

    consumer: str
    seconds: float | None


@dataclass(frozen=True, slots=True)
class Claimed:
    """A consumer claimed `deliveries` from other workers and found `missing` entries deleted while pending."""

    consumer: str
    deliveries: int
    missing: int


@dataclass(frozen=True, slots=True)
class OpenGaps:
    """The number of a consumer's gaps in each condition, reported repeatedly."""

    consumer: str
    conditions: tuple[tuple[str, int], ...]


Measurement = (
    Sealed
    | Published
    | StreamFailed
    | ReplicaWaitTimedOut
    | StreamBehind
    | StreamPaused
    | Trimmed
    | EventsLost
    | StandBy
    | RoundFailed
    | WorkerCreated
    | Outcomes
    | Applied
    | Paused
    | OperatorPause
    | Claimed
    | OpenGaps
)
Observer = Callable[[Measurement], None]


def guarded(observer: Observer | None) -> Observer:
    """Wrap `observer` so that its exceptions are suppressed, and logged at most once per minute."""
    if observer is None:
        return lambda measurement: None
    throttle = Throttle(60)

    def observe(measurement: Measurement) -> None:
        try:
            observer(measurement)
        except Exception:
            if throttle.allows():
                _log.exception(
                    "the observer raised an exception; processing continues", extra={"action": "observer_failed"}
                )

    return observe
