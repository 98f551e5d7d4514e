"""Result types. Their field names are the keys of the JSON output."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal

from outbox.defaults import MAX_AGE_SECONDS, MAX_FAILING
from outbox.diagnostics.facts import Facts
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.store.status import DelayedCount
from outbox.transport import topic_of
from outbox.transport.reports import ConsumerStatus


@dataclass(frozen=True, slots=True)
class Thresholds:
    """When a backlog or failures become a problem.

    Attributes:
        max_age_seconds: How long an event may wait or keep failing, and a schedule's due run may wait.
        max_failing: The number of failing events at which a consumer counts as failing, regardless of their age.
    """

    max_age_seconds: float = MAX_AGE_SECONDS
    max_failing: int = MAX_FAILING


DEFAULT_THRESHOLDS: Final = Thresholds()


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """A consumer group's progress in a stream.

    Attributes:
        unacknowledged: The backlog: pending, undelivered and sealed but unpublished events. For a queue, or if Redis is
            unavailable or has lost data, all events in batches after `acked_batch`, which is never an undercount.
            In a foreign stream it omits unpublished events, and is the stream's length if `undelivered` is unknown.
        unacknowledged_seconds: Time since the oldest batch of the backlog was sealed, if there is one.
        undelivered: Unread events, or None if unknown. Counted from sealed batches, because the server's ``lag`` is
            null or wrong after trims and deletions.
        pending: Events delivered but not acknowledged.
        oldest_pending_seconds: Age of the oldest pending entry. None if there is none, and for queues.
        acked_batch: The batch up to which all events are acknowledged, as last persisted by a relay. 0 in a foreign
            stream.
        still_seconds: Time since `acked_batch` advanced.
        idle_seconds: Time since a member last polled. None if the group has no members.
        there: Whether the group exists in Redis. None if Redis is unavailable or the stream is unusable.
        dead: Dead letters. None if the consumer tables are elsewhere and the consumer has not reported.
        waiting: Events waiting for a retry, a handler or an earlier version. None as for `dead`.
        orphaned: A queue's pending jobs with an expired or lost claim; see `QueueStatus`. None if the group is not in
            Redis.
        backfill_seconds: For how long retention has waited for the consumer's pending gap. None if it has none.
    """

    name: str
    unacknowledged: int
    unacknowledged_seconds: float | None
    undelivered: int | None
    pending: int
    oldest_pending_seconds: float | None
    acked_batch: int
    still_seconds: float | None
    idle_seconds: float | None
    there: bool | None
    dead: int | None
    waiting: int | None
    orphaned: int | None
    backfill_seconds: float | None = None

    @property
    def outstanding(self) -> int | None:
        """The number of undelivered and pending events, or None if unknown."""
        return None if self.undelivered is None else self.undelivered + self.pending


@dataclass(frozen=True, slots=True)
class StreamStatus:
    """The status of a stream and its groups.

    Attributes:
        batch: The stream's newest sealed batch, or in a foreign stream its newest published one.
        published_batch: The newest batch in Redis. None if the stream was lost or never published.
        unpublished: Sealed events not in Redis. None if Redis is unavailable or the stream is foreign.
        unpublished_seconds: Time since the oldest of them was sealed, if its batch is known.
        entries: Stream length.
        missing: Entries removed outside the relay.
        paused: The pause reason last persisted by the relay: ``memory`` or ``length``.
        paused_seconds: Time since the pause began.
        error: The reason the stream is unusable or was not inspected. Its counts from Redis are then meaningless.
        oldest_seconds: For a queue without a consumer, the time since its oldest retained batch was sealed.
        is_foreign: Whether this database's consumers read it and another outbox publishes it. It then has the name
            of `OutboxFacts.status_name`, and only their groups. Pauses and missing entries are unknown.
        added_entries: For a foreign stream other than a queue, the entries added since it was created in Redis.
    """

    stream: str
    batch: int
    published_batch: int | None
    unpublished: int | None
    unpublished_seconds: float | None
    entries: int
    missing: int
    paused: str | None
    paused_seconds: float | None
    error: str | None
    groups: list[GroupStatus]
    oldest_seconds: float | None = None
    is_foreign: bool = False
    added_entries: int | None = None


@dataclass(frozen=True, slots=True)
class ReplayStreamStatus:
    """The status of a per-consumer replay stream, which the consumer trims itself.

    Attributes:
        entries: Stream length, including entries acknowledged in the last minute. None if Redis is unavailable.
        undelivered: Unread entries. None if unknown.
        pending: Entries delivered but not acknowledged.
        oldest_pending_seconds: Age of the oldest pending entry.
        dead, waiting: See `GroupStatus`.
    """

    stream: str
    group: str
    entries: int | None
    undelivered: int | None
    pending: int
    oldest_pending_seconds: float | None
    dead: int | None
    waiting: int | None


@dataclass(frozen=True, slots=True)
class QueueBacklog:
    """A queue's unfinished jobs, from an `outbox.transport.QueueState`. Like all of `Status`, it has only JSON types.

    Attributes:
        counts: Jobs by status. They are lower bounds if Redis has lost the queue.
        overdue_seconds: Time since the first delayed job became due, or 0.
        foreign_stream: The name in `Status.streams`, if the jobs do not come from this database's outbox.
    """

    queue: str
    group: str | None
    counts: dict[str, int]
    orphaned: int
    oldest_ready_seconds: float | None
    overdue_seconds: float
    foreign_stream: str | None = None

    @property
    def stream(self) -> str:
        """The queue's name in `Status.streams`."""
        return self.foreign_stream or QUEUE_PREFIX + self.queue


Recovery = Literal["complete", "unfinished", "incomplete"]


@dataclass(frozen=True, slots=True)
class RedisLoss:
    """The latest data loss in Redis that an outbox's relays have detected.

    Attributes:
        detected_at: When a relay detected it, in ISO 8601 format. The loss itself may be earlier.
        seconds: Time since then.
        outbox: The outbox's name, if it has one.
        is_own: Whether the outbox is in this database.
        recovery: ``unfinished`` while there are `unfinished_topics`, and then ``incomplete`` if there are
            `incomplete_topics`. ``complete`` means that every unacknowledged event in the outbox was republished.
        topics: The topics, and queues as ``queue/NAME``, that are known to have lost data.
        unfinished_topics: Those that have not caught up.
        incomplete_topics: Those with unacknowledged events that the outbox no longer had.
    """

    detected_at: str
    seconds: float
    outbox: str | None
    is_own: bool
    recovery: Recovery
    topics: list[str]
    unfinished_topics: list[str]
    incomplete_topics: list[str]


@dataclass(frozen=True, slots=True)
class RecordedTableStatus:
    """A table that records its changes.

    Attributes:
        name: Qualified, and quoted as in SQL.
        columns: The listed columns, as `outbox_record_changes` takes them, such as ``price AS cents``.
    """

    name: str
    topic: str
    columns: Sequence[str]


@dataclass(frozen=True, slots=True)
class Status:
    """The status of a database's outbox, of its streams, and of the foreign streams that its consumers read.

    Attributes:
        relays: Connected relays. None behind a pooler, or without an outbox.
        epoch, batch: The current epoch and the newest sealed batch. None without an outbox.
        memory_share: Fraction of Redis memory in use, 0 to 1. None if there is no limit or Redis is unavailable.
        redis_error: The error from a failed Redis request. If set, only values from PostgreSQL are reliable.
        unsealed: Count and maximum age of committed but unsealed events, by topic. Counted up to a million.
        side_streams: Replay streams with entries, dead letters or waiting events.
        stale: The `StaleRelay` message if this database cannot publish, otherwise None.
        moved: The outbox comes from another cluster and no relay has adopted it. All its events count as `unsealed`.
        consumers: Each consumer's subscriptions, failures and gaps, sorted by name. For a consumer with another
            database, only the failures and gaps in this outbox's streams.
        unknown_topics: Topics that a consumer reads but on which nothing was ever recorded. Without an outbox, those
            of which Redis has no stream. The topic of a recorded table is known before its first event.
        retention_seconds: The relay's OUTBOX_RETENTION_SECONDS. None if it cannot be read from Redis.
        outbox: The outbox's name, if it has one.
        queues: The unfinished jobs of each queue, or None if Redis is unavailable.
        unrecorded_tables: By name, why the changes of a table that `outbox_record_changes` records can be missed.
        has_outbox: False if the database has only consumer tables. All streams are then foreign.
        redis_losses: Recent data losses in Redis that concern this outbox or this database's consumers, newest first.
        recorded_tables: The tables that record their changes in this outbox, sorted by name.
        delayed_events: By topic, the events that wait for their ``run_at``. They are no backlog. None if the role
            cannot read them, or without an outbox.
    """

    relays: int | None
    epoch: int | None
    batch: int | None
    memory_share: float | None
    redis_error: str | None
    unsealed: dict[str, tuple[int, float]]
    streams: list[StreamStatus]
    side_streams: list[ReplayStreamStatus]
    stale: str | None = None
    moved: bool = False
    consumers: list[ConsumerStatus] = field(default_factory=list)
    unknown_topics: list[str] = field(default_factory=list)
    retention_seconds: int | None = None
    outbox: str | None = None
    queues: list[QueueBacklog] | None = None
    unrecorded_tables: dict[str, str] = field(default_factory=dict)
    has_outbox: bool = True
    redis_losses: list[RedisLoss] = field(default_factory=list)
    recorded_tables: list[RecordedTableStatus] = field(default_factory=list)
    delayed_events: dict[str, DelayedCount] | None = field(default_factory=dict)

    @property
    def delayed_total(self) -> DelayedCount | None:
        """The delayed events of all topics, or None if they are unknown."""
        if self.delayed_events is None:
            return None
        counts = self.delayed_events.values()
        return DelayedCount(
            events=sum(each.events for each in counts),
            due=sum(each.due for each in counts),
            overdue_seconds=max((each.overdue_seconds for each in counts), default=0.0),
        )

    @property
    def unpublished(self) -> int:
        """The number of committed events known to be unpublished."""
        return sum(count for count, _ in self.unsealed.values()) + sum(each.unpublished or 0 for each in self.streams)

    def is_backlog_unknown(self, name: str) -> bool:
        """Return whether a consumer's backlog may be larger than the streams show."""
        # The outbox can count the backlog of its own topics, but not jobs that were enqueued directly.
        in_redis_only = [each for each in self.streams if each.is_foreign or is_queue(each.stream)]
        unknown = {topic_of(each.stream) for each in in_redis_only if each.error}
        consumer = next((each for each in self.consumers if each.name == name), ConsumerStatus(name, []))
        if consumer.reported_seconds is None:  # Redis may have lost the topics' first events with the report
            unknown.update(self.unknown_topics)
        return bool(self.redis_error) or not unknown.isdisjoint(consumer.topics)


@dataclass(frozen=True, slots=True)
class FailureCounts:
    """Counts of dead letters and waiting events in a database.

    Attributes:
        readers: Registered (consumer, topic) pairs.
        dead, waiting: Counts by stream and consumer. None if the consumer tables are missing or inaccessible.
        consumers: The consumers according to their tables.
    """

    readers: list[tuple[str, str]]
    dead: Mapping[tuple[str, str], int] | None
    waiting: Mapping[tuple[str, str], int] | None
    consumers: Sequence[ConsumerStatus] = ()


@dataclass(frozen=True, slots=True)
class Overview:
    """A snapshot for periodic monitoring.

    Attributes:
        status: The status. Only `detailed_overview` includes replay streams.
        failures: Counts of dead letters and waiting events.
        table_bytes: Table sizes, including indexes and partitions.
        oldest_transaction_seconds: A lower bound of the age of the database's oldest open transaction.
        sealed: Events per stream sealed after the batches given in `since`.
        facts: What `status` was judged from, for the problems that need more than it has.
    """

    status: Status
    failures: FailureCounts
    table_bytes: Mapping[str, int]
    oldest_transaction_seconds: float
    sealed: Mapping[str, int] = field(default_factory=dict)
    facts: Facts = field(default_factory=Facts)


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """The status of a queue.

    Attributes:
        consumer: The owning consumer, or None until a worker opens the queue.
        whole: Whether the queue is intact in Redis. If not, its counts are lower bounds until the relay republishes it.
        ready: Jobs ready to run, by priority.
        oldest_ready_seconds: Wait time of the oldest ready job, if any.
        delayed: Jobs that are not yet due.
        next_due: Due time of the earliest delayed job.
        running: Claimed jobs.
        orphaned: Running jobs with an expired or lost claim, which another worker will reclaim.
        waiting: Jobs that await another attempt. None if the consumer has neither tables here nor a report.
        dead: Dead letters. None as for `waiting`.
        kept: Recently finished jobs retained in Redis, by status.
    """

    queue: str
    consumer: str | None
    whole: bool
    ready: Mapping[str, int]
    oldest_ready_seconds: float | None
    delayed: int
    next_due: datetime | None
    running: int
    orphaned: int
    waiting: int | None
    dead: int | None
    kept: Mapping[str, int]
