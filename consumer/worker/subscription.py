"""Open consumer groups and check the consumer's settings against the relay's."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from consumer.handlers.options import DAY_SECONDS
from consumer.ledger.outboxes import KnownOutbox
from consumer.worker.context import WorkerContext
from outbox.errors import GroupLost, SettingsError, StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.telemetry import Claimed
from outbox.telemetry.repeats import Throttle
from outbox.transport import Claim, StreamInfo, Transport, is_queue, streams_of, topic_of
from outbox.transport.naming import is_replay_stream, replay_stream_of
from outbox.transport.redis.replies import is_refusal
from outbox.transport.shared_reads import find_unclaimable

_log = Logger("consumer.worker")
_claims_log = Logger("consumer.claims")

#: Interval between comparisons of the lane counts.
_LANES_SECONDS = 10.0
_RESTING_LANES_SECONDS = 60.0
#: Interval for repeating the warning about an unreadable stream.
_REMIND_SECONDS = 60.0
#: Idle time after which a worker name counts as abandoned.
_ABANDONED_SECONDS = 3600.0


def published_lanes(transport: Transport, topic: str, lanes: int = 1) -> Iterator[StreamInfo]:
    """Yield the metadata in which a relay has stated the topic's lane count. `consumer doctor` also checks it."""
    others = [] if is_queue(topic) else [topic, f"{topic}:0"]  # every lane count uses one of these
    for stream in dict.fromkeys([*streams_of(topic, lanes), *others]):
        with suppress(StreamUnusable):
            info = transport.info(stream)
            if info.lanes is not None and stream in streams_of(topic, info.lanes):
                yield info


def retention_days_needed(info: StreamInfo) -> int:
    """Return the ledger retention that covers an event's time in the outbox plus its time in the stream."""
    return math.ceil((info.remember_seconds or 0) / DAY_SECONDS)


class Subscription:
    """A worker's streams and its membership of their consumer groups.

    The attributes hold qualified names. They are replaced, never modified, because other threads read them.

    Attributes:
        outboxes: Each topic's unnamed outbox, and then the named ones.
        published: The lanes and queues of every outbox.
        replay_streams: The replay stream of each outbox's topic, by the topic's first lane.
        streams: Both.
        joined: The lanes of the outboxes that have `KnownOutbox.joined`.
        topics_without_start: The topics that are not read until ``start`` is stated. `StartGuard` sets them.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._consumer = context.consumer
        self._settings = context.settings
        self._transport = context.transport
        self.outboxes: list[KnownOutbox] = []
        self.published: list[str] = []
        self.replay_streams: dict[str, str] = {}
        self.streams: list[str] = []
        self.joined: set[str] = set()
        self.topics_without_start: list[str] = []
        self._usable: list[str] | None = None  # None until the consumer groups are (re)opened
        self._was_opened = False  # this worker's name may be registered in the groups
        self._unreadable: list[str] = []
        self._withheld: dict[str, TransportError] = {}
        self._unreadable_log = Throttle(_REMIND_SECONDS)
        self._refused: set[str] = set()  # streams in which the server refuses to reclaim deliveries
        self._lanes_timer = context.pace.timer()
        self.set_outboxes([])

    @property
    def is_open(self) -> bool:
        return self._usable is not None

    @property
    def usable(self) -> list[str]:
        """The streams that can be read."""
        return self._usable or []

    @property
    def problem(self) -> str | None:
        """What keeps the worker from being ready, if anything."""
        if self._unreadable:
            return f"cannot read {', '.join(self._unreadable)}"
        if self._refused:
            return "Redis refuses to reclaim deliveries"
        if self.topics_without_start:
            topics = ", ".join(self.topics_without_start)
            return f'set start="earliest" or "latest": would skip events of {topics}'
        return None

    def published_of(self, topic: str) -> list[str]:
        """Return a topic's lanes in every outbox."""
        return [stream for stream in self.published if topic_of(stream) == topic]

    def origins(self, streams: set[str]) -> set[str]:
        """Return the streams to which these streams' events were published. For a replay stream, that is every lane."""
        replayed = set(filter(is_replay_stream, streams))
        if not replayed:
            return streams
        lanes = {lane for lane in self.published if replay_stream_of(lane, self._consumer.name) in replayed}
        return (streams - replayed) | lanes

    def set_outboxes(self, named: Sequence[KnownOutbox]) -> bool:
        """Read these outboxes and the unnamed one from the next `refresh` on. Return whether that is a change."""
        unnamed = [KnownOutbox(topic, "", self._settings.lanes.get(topic, 1)) for topic in self._consumer.topics]
        lanes = [outbox.streams for outbox in (*unnamed, *named)]
        published = [stream for streams in lanes for stream in streams]
        if published == self.published:
            return False
        replay_streams = {}
        if not self._consumer.has_queues:
            replay_streams = {streams[0]: replay_stream_of(streams[0], self._consumer.name) for streams in lanes}
        self.replay_streams = replay_streams
        self.outboxes = [*unnamed, *named]
        self.published = published
        self.streams = [*published, *replay_streams.values()]
        self.joined = {stream for outbox in named if outbox.joined for stream in outbox.streams}
        self.invalidate()
        return True

    def invalidate(self) -> None:
        """Make the next `refresh` open the groups again."""
        self._usable = None

    def withhold(self, errors: dict[str, TransportError]) -> None:
        """Treat these streams as unreadable, from the next `refresh` until the next call."""
        if errors.keys() != self._withheld.keys():
            self.invalidate()
        self._withheld = errors

    def refresh(self) -> None:
        """Open the groups if necessary; otherwise check the lane counts when due."""
        if self._usable is None:
            self.open()
        elif self._lanes_timer.is_due():
            self._check_lanes()

    def retry_unreadable(self) -> None:
        if self._unreadable:
            self.open()

    def open(self) -> None:
        """Create missing consumer groups, find the usable streams, and check the lane counts."""
        unusable = self._withheld | self._transport.open(self._consumer.name, self.streams)
        self._was_opened = True
        self._unreadable = list(unusable)
        self._unreadable_log.retain(unusable)
        for stream, error in unusable.items():
            if self._unreadable_log.allows(stream):
                _log.warning(
                    "stream %s cannot be read: %s; it is retried while the other streams continue",
                    stream,
                    error,
                    extra={"action": "stream_failed", "stream": stream},
                )
        self._usable = [stream for stream in self.streams if stream not in unusable] or None
        if self._usable is None:
            self._withheld = {}  # or the worker would never reach its next check, which follows every error
            raise next(iter(unusable.values()))
        self._check_lanes()

    def unclaimable(self, streams: Sequence[str], idle_seconds: float) -> set[str]:
        """Return those of the streams that are known to have nothing to claim. `claim` handles a stream's error."""
        found = find_unclaimable(self._transport, self._consumer.name, streams, idle_seconds)
        self._refused = self._refused - found
        return found

    def claim(self, stream: str, idle_seconds: float, count: int, cursor: str | None) -> Claim | None:
        """Claim and report a page of pending entries. Return None if the stream is unusable; a read handles that."""
        group = self._consumer.name
        try:
            claim = self._transport.claim(group, self._context.name, stream, idle_seconds, count, cursor)
        except (GroupLost, StreamUnusable) as error:
            if is_refusal(error) and not self._refused:
                text = "cannot reclaim abandoned deliveries: %s; run `consumer doctor`"
                _log.warning(text, error, extra={"action": "reclaim_refused"})
            if is_refusal(error):
                self._refused = self._refused | {stream}
            else:
                self._refused = self._refused - {stream}
            return None
        self._refused.discard(stream)
        if claim.missing:
            _claims_log.error(
                "%d entries of stream %s were deleted while pending for %s, the first is %s: stop the external "
                "client that trims or deletes unacknowledged entries",
                len(claim.missing),
                stream,
                group,
                claim.missing[0],
                extra={"action": "pending_deleted", "stream": stream, "missing": len(claim.missing)},
            )
        if claim.deliveries or claim.missing:
            self._context.observe(Claimed(group, len(claim.deliveries), len(claim.missing)))
        return claim

    def _check_lanes(self) -> None:
        """Check each topic's lane count against the relay's. Runs periodically, since the relay may start later.

        Raises:
            SettingsError: The counts differ.
        """
        self._lanes_timer.reset(_LANES_SECONDS, _RESTING_LANES_SECONDS)
        for topic in self._consumer.topics:
            ours = self._settings.lanes.get(topic, 1)
            for info in published_lanes(self._transport, topic):
                self.check_retention(info)
                if info.lanes != ours:
                    raise SettingsError(
                        f"OUTBOX_LANES: the relay spreads topic {topic} over {info.lanes} lanes, "
                        f"this consumer reads {ours}; set the same for both"
                    )

    def check_retention(self, info: StreamInfo) -> None:
        """Raise SettingsError if the ledger retention is too short."""
        needed = retention_days_needed(info)
        if self._settings.ledger_retention_days < needed:
            raise SettingsError(
                f"CONSUMER_LEDGER_RETENTION_DAYS is {self._settings.ledger_retention_days}, but the relay's "
                f"OUTBOX_RETENTION_SECONDS is {info.keep_seconds} and its OUTBOX_STREAM_KEEP_SECONDS "
                f"{info.stays_seconds or 0}: a redelivered event could be applied twice. Ledger retention must exceed "
                f"the first by a day and their sum by an hour; set at least {needed} days"
            )

    def remove_workers(self, names: Sequence[str] = ()) -> None:
        """Remove `names` and abandoned worker names from the group, unless they have pending deliveries."""
        if not self._was_opened:
            return
        for stream in self.streams:
            try:
                self._transport.forget_consumers(self._consumer.name, stream, _ABANDONED_SECONDS, names)
            except (GroupLost, StreamUnusable) as error:
                _log.debug("could not remove worker names from the group of stream %s: %s", stream, error)
            except TransportError as error:
                _log.debug("could not remove worker names from the groups: %s", error)
                return

    def metadata(self, streams: Iterable[str]) -> list[StreamInfo]:
        """Return the metadata of the streams that a relay maintains, and an empty one for each unusable stream."""
        found = []
        for stream in streams:
            try:
                info = self._transport.info(stream)
                if info.keep_seconds is not None:
                    found.append(info)
            except StreamUnusable:
                found.append(StreamInfo(None))
        return found
