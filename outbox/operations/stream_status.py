"""Administrative operations on the outbox: report status, drop a consumer group and start a new epoch."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from types import MappingProxyType
from typing import TypeVar

from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.errors import SettingsError, StreamUnusable, TransportError
from outbox.postgres import schema as schemas
from outbox.relay.streams import own_markers, stale
from outbox.settings import RelaySettings, Settings
from outbox.store import Connection, Group, Pause, Store, StreamHead, moves, open_transactions, prepared_transactions
from outbox.transport import Marker, Router, Transport
from outbox.transport.base import GroupState, QueueState, StreamState, queue_of, side_stream, streams_of, topic_of

T = TypeVar("T")
_Part = tuple[str, int, int]  # stream, start batch (exclusive), end batch (inclusive)

#: Counting limits for unsealed events on demand, unsealed events in monitoring, and replay stream entries. Counting a
#: million events takes 0.5 s.
_COUNTED, _MEASURED, _SIDE_COUNTED = 1_000_000, 100_000, 10_000
_TRIES, _PAUSE_SECONDS = 20, 0.25
#: A group that polled within this period is active. Consumers poll at least every 30 seconds.
_GONE_SECONDS = 60.0
#: Per-request timeouts of `status`. After a Redis timeout it skips Redis; after a PostgreSQL timeout it fails.
_REDIS_SECONDS, _DATABASE_SECONDS = 0.4, 10.0


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """A consumer group's progress in a stream.

    Attributes:
        unacknowledged: Events in batches after `acked_batch`, published or not. Never an undercount, even after data
            loss in Redis.
        unacknowledged_seconds: Time since the oldest of them was sealed, if its batch is known.
        undelivered: Unread events, or None if unknown. Counted from sealed batches, because the server's ``lag`` is
            null or wrong after trims and deletions.
        pending: Events delivered but not acknowledged.
        oldest_pending_seconds: Age of the oldest pending entry. None if there is none, and for queues.
        acked_batch: The batch up to which all events are acknowledged, as last persisted by a relay.
        still_seconds: Time since `acked_batch` advanced.
        idle_seconds: Time since a member last polled. None if the group has no members.
        there: Whether the group exists in Redis. None if Redis was not queried.
        dead: Dead letters. None if the consumer tables are in another database or schema.
        waiting: Events waiting for a retry, a handler or an earlier version. None as for `dead`.
        orphaned: A queue's pending jobs with an expired or lost claim; see `QueueStatus`. None if the group is not in
            Redis.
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


@dataclass(frozen=True, slots=True)
class StreamStatus:
    """The status of a stream and its groups.

    Attributes:
        batch: The stream's newest sealed batch.
        published_batch: The newest batch in Redis. None if the stream was lost or never published.
        unpublished: Sealed events not in Redis. None if Redis is unavailable.
        unpublished_seconds: Time since the oldest of them was sealed, if its batch is known.
        entries: Stream length.
        missing: Entries removed outside the relay.
        paused: The pause reason last persisted by the relay: ``memory`` or ``length``.
        paused_seconds: Time since the pause began.
        error: The reason the stream is unusable or was not inspected.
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


@dataclass(frozen=True, slots=True)
class SideStreamStatus:
    """The status of a per-consumer replay stream, which the consumer trims itself.

    Attributes:
        entries: Stream length, including entries acknowledged in the last minute. None if Redis is unavailable.
        undelivered: Unread entries, counted up to 10,000. None if unknown.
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
class Status:
    """The status of the outbox and its streams.

    Attributes:
        relays: Connected relays. None behind a pooler.
        memory_share: Fraction of Redis memory in use, 0 to 1. None if there is no limit or Redis is unavailable.
        redis_error: The error from a failed Redis request. If set, only values from PostgreSQL are reliable.
        unsealed: Count and maximum age of committed but unsealed events, by topic. Counted up to a million.
        side_streams: Replay streams with entries, dead letters or waiting events.
        stale: The `StaleRelay` message if this database cannot publish, otherwise None.
        moved: The outbox comes from another cluster and no relay has adopted it. All its events count as `unsealed`.
    """

    relays: int | None
    epoch: int
    batch: int
    memory_share: float | None
    redis_error: str | None
    unsealed: dict[str, tuple[int, float]]
    streams: list[StreamStatus]
    side_streams: list[SideStreamStatus]
    stale: str | None = None
    moved: bool = False

    @property
    def unpublished(self) -> int:
        """The number of committed events known to be unpublished."""
        return sum(count for count, _ in self.unsealed.values()) + sum(each.unpublished or 0 for each in self.streams)


def status(settings: RelaySettings, consumer_schema: str = "public") -> Status:
    """Return the current status. Read-only. An unresponsive Redis adds less than a second.

    Args:
        consumer_schema: Schema of the consumer tables, if they share this database.

    Raises:
        SchemaError: The tables are missing or have an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable. Redis failures are reported in `Status.redis_error` instead.
    """
    with opened(settings, _REDIS_SECONDS, _DATABASE_SECONDS) as (store, connection, transport):
        found, known = _status(store, connection, transport, consumer_schema, _DATABASE_SECONDS, _COUNTED)
        topics = {topic_of(stream.stream) for stream in found.streams}
        return replace(found, side_streams=_side_streams(None if found.redis_error else transport, topics, known))


def _status(
    store: Store, connection: Connection, transport: Router, consumer_schema: str, seconds: float, counted: int
) -> tuple[Status, _Known]:
    """Return `status` without replay streams. The number of round trips is independent of the number of streams."""

    def ask(question: Callable[[], T]) -> T:
        with schemas.answering(connection, seconds):
            return question()

    newest, heads, outbox = ask(lambda: (store.newest(connection), store.heads(connection), store.identity(connection)))
    share, unanswered = None, None
    markers: Mapping[str, Marker | TransportError | None] = {}
    states: Mapping[str, StreamState | TransportError] = {}
    try:
        share = transport.memory_share()
        markers = own_markers(transport, outbox, transport.markers([head.stream for head in heads]))
        states = transport.look([name for name, found in markers.items() if not isinstance(found, TransportError)])
    except TransportError as error:
        unanswered = error
    known = ask(lambda: _Known(
        _by_stream(store.groups(connection)), store.group_ages(connection), store.pauses(connection),
        *_put_aside(store, connection, consumer_schema),
    ))  # fmt: skip
    relays, epoch = ask(lambda: (store.relays(connection), store.epoch(connection)))
    location, unsealed = ask(lambda: (moves.locate(connection, store.schema), store.unsealed(connection, counted)))
    seen = []
    for head in heads:
        found, state = markers.get(head.stream, unanswered), states.get(head.stream, unanswered or _NOTHING)
        if isinstance(state, TransportError):
            found, state = state, _NOTHING
        if isinstance(found, TransportError) and not isinstance(found, StreamUnusable):
            unanswered = found
        seen.append(_Seen(head, found, state, known.groups.get(head.stream, {})))
    shares = ask(lambda: store.shares(connection, {part for each in seen for part in each.parts()}))
    return Status(
        relays, epoch, newest.seq if newest else 0, share, str(unanswered) if unanswered else None, unsealed,
        [_stream(each, shares, known) for each in seen], [], stale(markers, epoch), location.moved,
    ), known  # fmt: skip


@dataclass(frozen=True, slots=True)
class FailureCounts:
    """Counts of dead letters and waiting events in a database.

    Attributes:
        readers: Registered (consumer, topic) pairs.
        dead, waiting: Counts by stream and consumer. None if the consumer tables are missing or inaccessible.
    """

    readers: list[tuple[str, str]]
    dead: Mapping[tuple[str, str], int] | None
    waiting: Mapping[tuple[str, str], int] | None


def aside(settings: Settings, consumer_schema: str, seconds: float = _DATABASE_SECONDS) -> FailureCounts:
    """Count dead letters and waiting events. Read-only.

    Raises:
        psycopg.Error: PostgreSQL is unreachable or does not respond within `seconds`.
    """
    address = settings.database_url.get_secret_value()
    with (
        schemas.connect(address, "consumer metrics", autocommit=True) as connection,
        schemas.answering(connection, seconds),
    ):
        store = Store()
        dead, waiting = _put_aside(store, connection, consumer_schema)
        return FailureCounts(_readers(store, connection, consumer_schema), dead, waiting)


def _put_aside(store: Store, connection: Connection, schema: str) -> list[Mapping[tuple[str, str], int] | None]:
    return [store.put_aside(connection, schema, table) for table in ("dead_letters", "message_failures")]


def _readers(store: Store, connection: Connection, schema: str) -> list[tuple[str, str]]:
    return [(consumer, topic) for consumer, topic, _ in store.ledgers(connection, schema) or ()]


def redis_memory(settings: Settings) -> tuple[bool, float | None]:
    """Return whether Redis responds in time, and its memory usage from 0 to 1 (None without a limit)."""
    transport = Router.from_url(settings.redis_url.get_secret_value(), timeout_seconds=_REDIS_SECONDS)
    try:
        return True, transport.memory_share()
    except TransportError:
        return False, None
    finally:
        transport.close()


@dataclass(frozen=True, slots=True)
class Overview:
    """A snapshot for periodic monitoring.

    Attributes:
        status: The status, without replay streams.
        queues: Queue states, or None if Redis is unavailable.
        table_bytes: Table sizes, including indexes and partitions.
        oldest_transaction_seconds: Age of the database's oldest open transaction visible to this role.
        sealed: Events per stream sealed after the batches given in `since`.
    """

    status: Status
    queues: list[QueueState] | None
    aside: FailureCounts
    table_bytes: Mapping[str, int]
    oldest_transaction_seconds: float
    sealed: Mapping[str, int] = field(default_factory=dict)


def overview(
    settings: RelaySettings, consumer_schema: str = "public", seconds: float = _DATABASE_SECONDS,
    since: Mapping[str, int] = MappingProxyType({}),
) -> Overview:  # fmt: skip
    """Return a monitoring snapshot. Read-only and cheap enough to poll.

    Args:
        consumer_schema: See `status`.
        seconds: Timeout for each PostgreSQL request.
        since: Batch number per stream after which `Overview.sealed` counts.

    Raises:
        SchemaError, psycopg.Error: See `status`.
    """
    with opened(settings, _REDIS_SECONDS, seconds) as (store, connection, transport):
        found, known = _status(store, connection, transport, consumer_schema, seconds, _MEASURED)
        with schemas.answering(connection, seconds):
            sizes = store.sizes(connection, consumer_schema)
            put_aside = FailureCounts(_readers(store, connection, consumer_schema), known.dead, known.waiting)
            ages = [open_since.seconds for open_since in open_transactions(connection)]
            ages += [age for _, _, age in prepared_transactions(connection)]
            parts = {(each.stream, since[each.stream], each.batch) for each in found.streams if each.stream in since}
            sealed = {stream: events for (stream, _, _), (events, _) in store.shares(connection, parts).items()}
        queues = None
        if not found.redis_error:
            recorded = [queue_of(stream.stream) for stream in found.streams if is_queue(stream.stream)]
            with suppress(TransportError):
                queues = transport.lists.queues(recorded, ended=False)
        return Overview(found, queues, put_aside, sizes, max(ages, default=0.0), sealed)


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """The status of a queue.

    Attributes:
        consumer: The owning consumer, or None until a worker opens the queue.
        whole: Whether the queue is intact in Redis. If not, the relay republishes unfinished jobs (see `status`).
        ready: Jobs ready to run, by priority.
        oldest_ready_seconds: Wait time of the oldest ready job, if any.
        delayed: Jobs that are not yet due.
        next_due: Due time of the earliest delayed job.
        running: Claimed jobs.
        orphaned: Running jobs with an expired or lost claim, which another worker will reclaim.
        waiting: Failed jobs awaiting a retry. None if the consumer tables are in another database or schema.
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


def queues(settings: RelaySettings, consumer_schema: str = "public") -> list[QueueStatus]:
    """Return every queue in Redis or the outbox, ordered by name. Read-only.

    Args:
        consumer_schema: See `status`.

    Raises:
        SchemaError: The tables are missing or have an incompatible revision.
        psycopg.Error: PostgreSQL is unavailable.
        TransportError: Redis is unavailable or all queues are unusable. If only some are, they are logged and omitted.
    """
    with opened(settings, database_seconds=_DATABASE_SECONDS) as (store, connection, transport):
        with schemas.answering(connection, _DATABASE_SECONDS):
            recorded = [head.stream for head in store.heads(connection) if is_queue(head.stream)]
            groups = _by_stream(store.groups(connection))
            dead, waiting = map(_by_queue, _put_aside(store, connection, consumer_schema))
        markers = transport.markers(recorded) if recorded else {}
        statuses = []
        for state in transport.lists.queues(map(queue_of, recorded)):
            stream, kept = QUEUE_PREFIX + state.queue, dict(state.counts)
            delayed, running, _ = (kept.pop(status, 0) for status in ("delayed", "running", "ready"))
            kept.pop("waiting", None)  # PostgreSQL is authoritative for this count
            statuses.append(QueueStatus(
                state.queue, state.group or min(groups.get(stream, ()), default=None),
                stream not in markers or isinstance(markers[stream], Marker), state.ready, state.oldest_ready_seconds, delayed,
                state.next_due, running, state.orphaned, None if waiting is None else waiting[stream],
                None if dead is None else dead[stream], kept,
            ))  # fmt: skip
        return statuses


def _by_queue(numbers: Mapping[tuple[str, str], int] | None) -> Counter[str] | None:
    """Sum the counts per stream across consumers."""
    if numbers is None:
        return None
    found = Counter[str]()
    for (stream, _), number in numbers.items():
        found[stream] += number
    return found


def drop_group(settings: RelaySettings, name: str, *, force: bool = False) -> list[str]:
    """Drop a group from PostgreSQL and Redis, so that no events are retained for it. Return its streams.

    Args:
        force: Drop an active group too. Its consumer recreates it immediately, but loses its unacknowledged events.

    Raises:
        SettingsError: The group does not exist, or polled within the last minute.
        TransportError: Redis failed. Call again to finish dropping the group.
    """
    streams: set[str] = set()
    with opened(settings) as (store, connection, transport):
        # Try every stream: relays may not have seen the group yet, and they do not persist invalid names.
        asked = {head.stream for head in store.heads(connection)}
        asked |= {group.stream for group in store.groups(connection) if group.name == name}
        if not force:
            _check_gone(transport, name, sorted(asked))
        for _ in range(_TRIES):
            asked |= {group.stream for group in store.groups(connection) if group.name == name}
            found = {stream for stream in sorted(asked) if transport.drop_group(name, stream)}
            found.update(store.drop_group(connection, name))
            if not found:
                break
            streams |= found
            asked = found
            time.sleep(_PAUSE_SECONDS)  # a relay that has just seen the group may register it again
    if not streams:
        raise SettingsError(f"there is no group {name!r}; `outbox status` lists them")
    return sorted(streams)


def _check_gone(transport: Transport, name: str, streams: list[str]) -> None:
    for stream in streams:
        with suppress(StreamUnusable):
            for group in transport.inspect(stream).groups:
                if group.name == name and group.idle_seconds is not None and group.idle_seconds < _GONE_SECONDS:
                    raise SettingsError(
                        f"a process of group {name!r} asked for events of stream {stream} {group.idle_seconds:.0f} s ago: it is "
                        "not gone, and would lose what it has not acknowledged. Stop it and come back in a minute, or say --force"
                    )


def new_epoch(settings: RelaySettings) -> int:
    """Make this database the active publisher and return its new epoch. Other databases' relays stop publishing.

    Raises:
        TransportError: A stream cannot be inspected.
    """
    with opened(settings) as (store, connection, transport):
        streams = {head.stream for head in store.heads(connection)}
        for topic in store.unsealed(connection, _COUNTED):
            streams.update(streams_of(topic, settings.lanes.get(topic, 1)))
        epochs = [store.epoch(connection)]
        for found in transport.markers(sorted(streams)).values() if streams else ():
            if isinstance(found, TransportError):
                raise found
            epochs.append(found.epoch if found else 0)
        store.open_epoch(connection, max(epochs) + 1)
        transport.own(sorted(streams), store.identity(connection))
        return max(epochs) + 1


@contextmanager
def opened(
    settings: RelaySettings, redis_seconds: float | None = None, database_seconds: float | None = None
) -> Iterator[tuple[Store, Connection, Router]]:
    """Yield a store, connection and transport, and close them on exit.

    Args:
        redis_seconds: Redis timeout. Defaults to the configured value.
        database_seconds: Timeout for the initial revision check. Unlimited by default.

    Raises:
        SchemaError: The tables are missing or have an incompatible revision.
        psycopg.Error: PostgreSQL is unreachable.
    """
    transport = Router.from_url(
        settings.redis_url.get_secret_value(),
        prefix=settings.key_prefix,
        timeout_seconds=redis_seconds or settings.redis_timeout_seconds,
    )
    try:
        address = settings.database_url.get_secret_value()
        with schemas.connect(address, "outbox operations", autocommit=True) as connection:
            with schemas.answering(connection, database_seconds) if database_seconds else nullcontext():
                schemas.check_revision(connection, "outbox", settings.schema_name)
            yield Store(settings.schema_name), connection, transport
    finally:
        transport.close()


#: Placeholder for a stream that was not inspected.
_NOTHING = StreamState(0, 0, 0, [])


@dataclass(frozen=True, slots=True)
class _Known:
    """The state of all streams according to PostgreSQL."""

    groups: Mapping[str, Mapping[str, int]]  # last fully acknowledged batch, by stream and group
    ages: Mapping[tuple[str, str], float]
    pauses: Mapping[str, Pause]
    dead: Mapping[tuple[str, str], int] | None
    waiting: Mapping[tuple[str, str], int] | None


@dataclass(frozen=True, slots=True)
class _Seen:
    """A stream's observed state and its registered groups."""

    head: StreamHead
    found: Marker | TransportError | None
    state: StreamState
    declared: Mapping[str, int]

    @property
    def asked(self) -> bool:
        """Whether Redis responded."""
        return not isinstance(self.found, TransportError) or isinstance(self.found, StreamUnusable)

    @property
    def published(self) -> int | None:
        """The newest batch in Redis."""
        return self.found.seq if isinstance(self.found, Marker) else None

    @property
    def unpublished(self) -> _Part:
        """The range of sealed batches not in Redis. Lost batches that all groups acknowledged are not republished."""
        after = self.published if self.published is not None else min(self.declared.values(), default=0)
        return self.head.stream, after, self.head.seq

    def unacknowledged(self, name: str) -> _Part:
        """Return the range of batches that the group has not acknowledged, published or not."""
        return self.head.stream, self.declared.get(name, 0), self.head.seq

    def undelivered(self, group: GroupState | None) -> _Part | None:
        """Return the range of published batches after the one the group is reading, or None if unknown."""
        if group is None or group.delivered is None or self.published is None:
            return None
        return self.head.stream, group.delivered + 1, self.published

    def parts(self) -> Iterator[_Part]:
        """Yield every batch range whose events must be counted."""
        yield self.unpublished
        for name in self.declared.keys() | {group.name for group in self.state.groups}:
            yield self.unacknowledged(name)
        for group in self.state.groups:
            if part := self.undelivered(group):
                yield part


def _stream(seen: _Seen, shares: Mapping[_Part, tuple[int, float | None]], known: _Known) -> StreamStatus:
    stream, state = seen.head.stream, seen.state
    unpublished, unpublished_seconds = shares[seen.unpublished]
    there = {group.name: group for group in state.groups}
    groups = []
    for name in sorted(seen.declared.keys() | there.keys()):
        group, undelivered = there.get(name), None
        if group and (part := seen.undelivered(group)):
            undelivered = group.undelivered + (shares[part][0] if group.undelivered else 0)
        groups.append(
            GroupStatus(
                name, *shares[seen.unacknowledged(name)], undelivered,
                group.pending if group else 0, None if is_queue(stream) else _age(group), seen.declared.get(name, 0),
                known.ages.get((stream, name)), group.idle_seconds if group else None, group is not None if seen.asked else None,
                _count(known.dead, stream, name), _count(known.waiting, stream, name), group.orphaned if group else None,
            )
        )  # fmt: skip
    pause = known.pauses.get(stream)
    return StreamStatus(
        stream, seen.head.seq, seen.published, unpublished if seen.asked else None,
        unpublished_seconds if seen.asked else None, state.length, state.missing,
        pause.reason if pause else None, pause.seconds if pause else None,
        str(seen.found) if isinstance(seen.found, TransportError) else None, groups,
    )  # fmt: skip


def _by_stream(groups: Iterable[Group]) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {}
    for group in groups:
        found.setdefault(group.stream, {})[group.name] = group.acked
    return found


def _side_streams(transport: Router | None, topics: set[str], known: _Known) -> list[SideStreamStatus]:
    """Return the replay streams with entries or failures. Without a transport, use only PostgreSQL data."""
    owners = {
        side_stream(topic_of(stream), name): name
        for stream, names in known.groups.items() if not is_queue(stream) for name in names
    }  # fmt: skip
    for stream, consumer in {**(known.dead or {}), **(known.waiting or {})}:
        if topic_of(stream) in topics and stream == side_stream(topic_of(stream), consumer):
            owners[stream] = consumer
    states: Mapping[str, StreamState | TransportError] = {}
    try:
        there = transport.markers(sorted(owners)) if transport else {}
        states = (
            transport.look([name for name, marker in there.items() if isinstance(marker, Marker)]) if transport else {}
        )
    except TransportError:
        transport = None
    found = []
    for stream, name in sorted(owners.items()):
        dead, waiting = _count(known.dead, stream, name), _count(known.waiting, stream, name)
        try:
            state = states.get(stream, _NOTHING)
            if isinstance(state, TransportError):
                raise state
            group = next((group for group in state.groups if group.name == name), None)
            read = 0 if group is None else group.delivered
            if transport is None or read is None:
                undelivered = None
            elif group is None:
                undelivered = state.length
            elif group.undelivered:  # the rest of the current replay step, plus all later steps
                undelivered = group.undelivered + len(transport.ids_after(stream, read + 1, _SIDE_COUNTED))
            else:
                undelivered = 0
        except TransportError:
            transport, state, group, undelivered = None, _NOTHING, None, None
        if state.length or dead or waiting or (group and group.pending):
            entries = None if transport is None else state.length
            found.append(
                SideStreamStatus(
                    stream, name, entries, undelivered, group.pending if group else 0, _age(group), dead, waiting
                )
            )  # fmt: skip
    return found


def _count(numbers: Mapping[tuple[str, str], int] | None, stream: str, group: str) -> int | None:
    return None if numbers is None else numbers.get((stream, group), 0)


def _age(group: GroupState | None) -> float | None:
    """Seconds since the group's oldest pending entry was added, by the milliseconds in its id."""
    if group is None or group.oldest_pending is None:
        return None
    return max(0.0, time.time() - int(group.oldest_pending.partition("-")[0]) / 1000)
