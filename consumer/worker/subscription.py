"""Open consumer groups and check the consumer's settings against the relay's."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

from consumer.worker.context import WorkerContext
from outbox.errors import GroupLost, SettingsError, StreamUnusable, TransportError
from outbox.scheduler import Timer
from outbox.transport import StreamInfo, replay_stream, streams_of

_log = logging.getLogger("consumer.worker")


DAY_SECONDS = 86_400
_LANES_SECONDS = 10.0
#: Interval for repeating the warning about an unreadable stream.
_REMIND_SECONDS = 60.0
#: Idle time after which a worker name counts as abandoned.
_ABANDONED_SECONDS = 3600.0


class Subscription:
    """A worker's streams and its membership of their consumer groups."""

    def __init__(self, context: WorkerContext) -> None:
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        consumer, settings = context.consumer, context.settings
        self.streams = [
            stream for topic in consumer.topics for stream in streams_of(topic, settings.lanes.get(topic, 1))
        ]
        if not consumer.has_queues:
            self.streams += [replay_stream(topic, consumer.name) for topic in consumer.topics]
        self.usable: list[str] | None = None  # None until the consumer groups are (re)opened
        self.opened = False  # this worker's name may be registered in the groups
        self.unreadable: dict[str, float] = {}  # unreadable streams, with the time of the next warning
        self.cannot_reclaim = False
        self.held_back: set[str] = set()  # streams whose older events are being backfilled first
        self.selected: set[str] | None = None  # with Order.KEY, the only streams that this worker may read now
        self.gaps_timer = Timer()  # trigger it after opening a gap
        self._lanes_timer = Timer()

    @property
    def readable(self) -> list[str]:
        """The available streams that this worker may read now."""
        return self.available if self.selected is None else [name for name in self.available if name in self.selected]

    @property
    def available(self) -> list[str]:
        """The usable streams that are not held back. Without any held back, this is the list `usable` itself."""
        usable = self.usable or []
        return ([stream for stream in usable if stream not in self.held_back] or usable) if self.held_back else usable

    def refresh(self) -> None:
        """Open the groups if necessary; otherwise check the lane counts when due."""
        if self.usable is None:
            self.open()
        elif self._lanes_timer.is_due():
            self._check_lanes()

    def open(self) -> None:
        """Create missing consumer groups, find the usable streams, and check the lane counts."""
        unusable = self._transport.open(self._consumer.name, self.streams)
        self.opened = True
        previous, now = self.unreadable, time.monotonic()
        self.unreadable = {stream: previous.get(stream, 0.0) for stream in unusable}
        for stream, error in unusable.items():
            if now >= self.unreadable[stream]:
                self.unreadable[stream] = now + _REMIND_SECONDS
                _log.warning(
                    "stream %s cannot be read: %s; it is retried while the other streams continue",
                    stream,
                    error,
                    extra={"action": "stream_failed", "stream": stream},
                )
        self.usable = [stream for stream in self.streams if stream not in unusable]
        if not self.usable:
            self.usable = None
            raise next(iter(unusable.values()))
        self._check_lanes()

    def record_reclaim(self, refusal: TransportError | None) -> None:
        """Record whether the server refuses to reclaim deliveries, and log when it starts to."""
        if refusal and not self.cannot_reclaim:
            _log.warning(
                "cannot reclaim abandoned deliveries: %s; run `consumer doctor`",
                refusal,
                extra={"action": "reclaim_refused"},
            )
        self.cannot_reclaim = refusal is not None

    def _check_lanes(self) -> None:
        """Check each topic's lane count against the relay's. Runs periodically, since the relay may start later.

        Raises:
            SettingsError: The counts differ.
        """
        self._lanes_timer.reset(_LANES_SECONDS)
        for topic in self._consumer.topics:
            ours = self._settings.lanes.get(topic, 1)
            for stream in {topic} if self._consumer.has_queues else {topic, f"{topic}:0"}:
                try:
                    info = self._transport.info(stream)
                except StreamUnusable:
                    continue
                relay_lanes = info.lanes
                self._check_retention(info)
                if relay_lanes is not None and relay_lanes != ours and stream in streams_of(topic, relay_lanes):
                    raise SettingsError(
                        f"OUTBOX_LANES: the relay spreads topic {topic} over {relay_lanes} lanes, "
                        f"this consumer reads {ours}; "
                        "set the same for both"
                    )

    def _check_retention(self, info: StreamInfo) -> None:
        """Check that ledger retention covers an event's time in the outbox plus its time in the stream.

        Raises:
            SettingsError: The retention is too short.
        """
        needed = info.remember_seconds
        if needed is not None and self._settings.ledger_retention_days * DAY_SECONDS < needed:
            raise SettingsError(
                f"CONSUMER_LEDGER_RETENTION_DAYS is {self._settings.ledger_retention_days}, but the relay's "
                f"OUTBOX_RETENTION_SECONDS is {info.keep_seconds} and its OUTBOX_STREAM_KEEP_SECONDS "
                f"{info.stays_seconds or 0}: a redelivered event could be applied twice. Ledger retention must exceed "
                f"the first by a day and their sum by an hour; set at least {math.ceil(needed / DAY_SECONDS)} days"
            )

    def remove_workers(self, names: Sequence[str] = ()) -> None:
        """Remove `names` and abandoned worker names from the group, unless they have pending deliveries."""
        for stream in self.streams:
            try:
                self._transport.forget_consumers(self._consumer.name, stream, _ABANDONED_SECONDS, names)
            except (GroupLost, StreamUnusable) as error:
                _log.debug("could not remove worker names from the group of stream %s: %s", stream, error)
            except TransportError as error:
                _log.debug("could not remove worker names from the groups: %s", error)
                return

    def oldest_lane(self, topic: str) -> StreamInfo:
        """Return the relay's metadata for the lane with the oldest events; lanes are trimmed independently.

        The result is empty unless the relay has reported an age for every lane that it publishes to.
        """
        lanes, unknown = list[StreamInfo](), False
        for stream in streams_of(topic, self._settings.lanes.get(topic, 1)):
            try:
                info = self._transport.info(stream)
            except StreamUnusable:
                unknown = True
                continue
            self._check_retention(info)
            if info.keep_seconds is not None:
                lanes.append(info)
        if unknown or any(info.oldest is None for info in lanes):
            return StreamInfo(None)
        return min(lanes, key=lambda info: info.oldest or 0, default=StreamInfo(None))
