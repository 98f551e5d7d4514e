"""Republish outbox events with their original IDs, to all consumers or to one.

A replay to all consumers appends to the regular streams, and consumers deduplicate. A replay to one consumer uses a
per-consumer replay stream for each topic (`outbox.transport.replay_stream`). A queue has only one consumer, so both
modes add the jobs that are not already outstanding.

On a regular stream, an event keeps its first publication time (see `outbox.transport.stream.times`), so a consumer with
``start="latest"`` still skips what precedes its start. Only its own replay stream delivers such events.

A replay reports progress in small steps and can be resumed after any of them. It is rate-limited, and waits while Redis
is unavailable, low on memory or has too many unacknowledged entries. It restarts if Redis loses replayed entries,
because the relay does not restore them.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass
from datetime import datetime
from functools import partial
from itertools import groupby, islice

from outbox import clock
from outbox.defaults import EVENTS_PER_SECOND as EVENTS_PER_SECOND
from outbox.envelope import is_queue
from outbox.errors import OtherOutbox, RelayRefused, SettingsError, StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.relay.recovery.lease import refusal_reason
from outbox.relay.recovery.replay_writer import DatedRows, ReplayWriter, count_id
from outbox.relay.streams import check_marker_owners, is_other_outbox
from outbox.retry import Stop, retry_until_done
from outbox.settings import RelaySettings
from outbox.store import KEY, POSITION, TOPIC, Connection, Row, SelectionSummary, Store
from outbox.transport import CONSUMER_NAME, Marker, Router, replay_stream, stream_of, topic_of
from outbox.transport.naming import first_streams
from outbox.transport.types import or_raise

_log = Logger("outbox.replay")

#: Maximum events per step.
_STEP = 500
#: Number of positions sorted at a time.
_SORTED = 100_000
_MAX_ATTEMPTS = 20
#: Poll interval for a full stream, and lifetime of a cached stream length.
_POLL_SECONDS, _LENGTH_SECONDS = 0.5, 5.0
#: Hysteresis, as in the relay: resume this far below the memory limit, and at 90% of the length limit.
_RESUME_BELOW = 0.05
#: Error codes that are not retried.
_PERMANENT_ERRORS = frozenset({"WRONGTYPE", "NOPERM", "CROSSSLOT", "ERR", "OtherOutbox", "TooLarge"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A filter for the events to replay. None matches everything.

    Attributes:
        ids: Event IDs.
        since, until: Timezone-aware bounds on ``created_at``. `until` is exclusive.
        batches: First and last sealed batch number.
        after_position: Exclusive lower position bound.
        up_to_position: Inclusive upper position bound. Without any upper bound, events recorded during the replay are
            included.
    """

    topic: str | None = None
    key: str | None = None
    type: str | None = None
    ids: tuple[uuid.UUID, ...] | None = None
    since: datetime | None = None
    until: datetime | None = None
    batches: tuple[int, int] | None = None
    after_position: int = 0
    up_to_position: int | None = None

    def __post_init__(self) -> None:
        for name in ("since", "until"):
            value = getattr(self, name)
            if value is not None and value.tzinfo is None:
                raise SettingsError(f"{name}: must include a time zone, e.g. 2026-01-31T12:00:00+03:00")


@dataclass(frozen=True, slots=True)
class Step:
    """Replay progress: `events` published so far, the last at `position`. The count resets if the replay restarts."""

    events: int
    position: int


def replay(
    store: Store,
    connection: Connection,
    transport: Router,
    settings: RelaySettings,
    selection: Selection,
    *,
    consumer: str | None = None,
    events_per_second: float | None = EVENTS_PER_SECOND,
    stopping: Stop | None = None,
) -> Iterator[Step]:
    """Republish the selected events, oldest first, yielding after each step. Stop iterating to cancel.

    After a stream or database error, resume by passing the last step's position as ``after_position``.

    Args:
        consumer: The only recipient, or None for every group.
        events_per_second: Rate limit. None or 0 disables it.
        stopping: Stops the replay between steps or during a wait.

    Raises:
        SettingsError: The consumer name or batch range is invalid, or no relay has yet noticed a failover.
        RelayRefused: Another copy of this database publishes to the same Redis.
        StreamUnusable: A stream cannot be used.
        psycopg.Error: PostgreSQL is unavailable.
    """
    parameters = _filter(store, connection, selection)
    publisher = _ReplayPublisher(store, connection, transport, settings, consumer, events_per_second, stopping)
    return publisher.steps(lambda: publisher.pages(parameters), selection.after_position)


def replay_positions(
    store: Store,
    connection: Connection,
    transport: Router,
    settings: RelaySettings,
    positions: Callable[[], Iterable[int]],
    *,
    consumer: str | None = None,
    events_per_second: float | None = EVENTS_PER_SECOND,
    stopping: Stop | None = None,
) -> Iterator[Step]:
    """Like `replay`, for any number of positions. Each chunk of 100,000 is published oldest first.

    Args:
        positions: Called again if the replay restarts.
    """
    publisher = _ReplayPublisher(store, connection, transport, settings, consumer, events_per_second, stopping)

    def pages() -> Iterator[list[Row]]:
        rest = iter(positions())
        while chunk := sorted(islice(rest, _SORTED)):
            for start in range(0, len(chunk), _STEP):
                yield from publisher.pages(_filter(store, connection, Selection(), chunk[start : start + _STEP]))

    return publisher.steps(pages, 0)


def check_consumer(name: str) -> None:
    """Validate a consumer name. A replay stream for an invalid name would never be read or trimmed.

    Raises:
        SettingsError: The name is invalid.
    """
    if not CONSUMER_NAME.fullmatch(name):
        raise SettingsError(f"consumer name: must match {CONSUMER_NAME.pattern}, got {name!r}")


def survey(store: Store, connection: Connection, selection: Selection) -> list[SelectionSummary]:
    """Summarize the selected events by topic.

    Raises:
        SettingsError: The batch range does not exist.
    """
    return store.events.summarize(connection, _filter(store, connection, selection))


def lane_counts(store: Store, connection: Connection, settings: RelaySettings) -> dict[str, int]:
    """Return the topics' lane counts. The stored ones prevail, because an operator's shell may lack OUTBOX_LANES."""
    heads = sorted(store.batches.heads(connection), key=lambda head: head.seq)
    return {**settings.lanes, **{topic_of(head.stream): head.lanes for head in heads}}


def _filter(
    store: Store, connection: Connection, selection: Selection, positions: list[int] | None = None
) -> dict[str, object]:
    """The parameters of `Store.events.select`."""
    found = asdict(selection) | {"after": selection.after_position, "positions": positions}
    found |= {"ids": None if selection.ids is None else list(selection.ids)}
    names = ("prev", "snap", "batch_after", "last_prev", "last_snap", "last")
    if selection.batches is None:
        return found | dict.fromkeys(names)
    ends = [store.batches.up_to(connection, number) for number in selection.batches]
    first, last = ends
    if first is None or last is None or (first.seq, last.seq) != selection.batches or first.seq > last.seq:
        newest, oldest = store.batches.newest(connection), store.batches.oldest_seq(connection)
        available = f"the outbox has batches {oldest} to {newest.seq}" if newest else "the outbox has no batches"
        raise SettingsError(f"batches: must be an ascending range of existing batches; {available}")
    values = (first.prev, first.snap, first.after, last.prev, last.snap, last.last)
    return found | dict(zip(names, values, strict=True))


class _EntriesLost(Exception):
    """Redis lost entries that this replay published."""


class _ReplayPublisher:
    """Publishes pages of rows and detects their loss with a step counter, since the relay does not restore them.

    On a per-consumer stream, the counter is the marker (see `ReplayWriter`). On a regular stream, the relay owns and
    repairs the marker, so steps are counted in the metadata hash. Either counter decreases only after data loss.
    """

    def __init__(
        self,
        store: Store,
        connection: Connection,
        transport: Router,
        settings: RelaySettings,
        consumer: str | None,
        events_per_second: float | None,
        stopping: Stop | None,
    ) -> None:
        if consumer is not None:
            check_consumer(consumer)
        if reason := refusal_reason(store, connection, transport):
            raise RelayRefused(reason)
        self._store, self._connection, self._transport, self._settings = store, connection, transport, settings
        self._consumer = consumer
        self._rate = events_per_second
        self._stopping = stopping or Stop()
        self._writer = ReplayWriter(transport, settings)
        self._outbox = store.epochs.identity(connection)
        self._is_standby = store.leases.database(connection).standby
        self._lanes = lane_counts(store, connection, settings)
        self._due = 0.0
        self._waiting: str | None = None
        self._lengths: dict[str, tuple[int, float]] = {}  # length including later appends, and when it was read
        self._seen: dict[str, tuple[str | int | None, int]] = {}  # counter identity, and this replay's last step

    def pages(self, parameters: dict[str, object]) -> Iterator[list[Row]]:
        """Yield pages of selected rows, limited to one second at the replay rate and to `batch_bytes`."""
        limit = max(1, int(min(_STEP, self._rate or _STEP)))
        parameters = parameters | {"limit": limit, "bytes": self._settings.batch_bytes}
        while rows := self._store.events.select(self._connection, parameters):
            yield rows
            parameters["after"] = rows[-1][POSITION]

    def steps(self, pages: Callable[[], Iterator[list[Row]]], start: int) -> Iterator[Step]:
        while True:
            events = 0
            try:
                for rows in pages():
                    if self._stopping.wait(max(0.0, self._due - clock.monotonic())) or not self._publish(rows):
                        return
                    events += len(rows)
                    if self._rate:  # no burst to compensate for time spent waiting
                        self._due = max(self._due, clock.monotonic()) + len(rows) / self._rate
                    yield Step(events, int(rows[-1][POSITION]))
                self._with_retries(self._check)
                return
            except _EntriesLost as error:
                _log.warning("%s lost replayed entries; restarting the replay", error, extra={"action": "replay_lost"})
                self._seen.clear()
                self._lengths.clear()
                yield Step(0, start)

    def _publish(self, rows: list[Row]) -> bool:
        """Append a page to its streams, waiting for capacity. Return False if stopped first."""
        streams: dict[str, list[Row]] = {}
        origins = set()
        for row in rows:
            topic = row[TOPIC]
            stream = stream_of(topic, row[KEY], self._lanes.get(topic, 1))
            if not is_queue(topic):
                origins.add(stream)
                if self._consumer:
                    stream = replay_stream(topic, self._consumer)
            streams.setdefault(stream, []).append(row)
        if not self._with_retries(partial(self._check_losses, sorted(origins))):
            return False
        for stream, chunk in streams.items():
            if not self._with_retries(partial(self._append, stream, self._dated(stream, chunk))):
                return False
        return True

    def _check_losses(self, streams: list[str]) -> bool:
        """Refuse streams with lost events that no relay has noticed. They would suppress the replayed events.

        A relay replaces the marker of a lost batch only after it has listed the stream's lost events.
        """
        if self._is_standby:  # it may merely lag behind the relay
            return True
        replies = check_marker_owners(self._transport, self._outbox, self._transport.markers(streams))
        for stream, reply in replies.items():
            marker = or_raise(reply)
            if marker is None or marker.seq == 0:  # no relay has published here
                continue
            if not self._store.batches.is_known(self._connection, marker.seq, marker.token):
                raise SettingsError(
                    f"stream {stream} contains batch {marker.seq}, which is missing from this database (after a "
                    "failover or restore); start a relay, and repeat the command"
                )
        return True

    def _dated(self, stream: str, rows: list[Row]) -> list[DatedRows]:
        """Group rows by their publication time. Start times apply only to regular streams."""
        if self._consumer or is_queue(stream):
            return [DatedRows(rows, clock.monotonic())]
        ages = self._store.events.ages(self._connection, [row[POSITION] for row in rows])
        now = clock.monotonic()
        retained = [row for row in rows if row[POSITION] in ages]  # retention may have deleted some meanwhile
        groups = groupby(retained, key=lambda row: ages[row[POSITION]])
        return [DatedRows(list(group), now - age) for age, group in groups]

    def _with_retries(self, call: Callable[[], bool]) -> bool | None:
        return retry_until_done(
            call,
            is_retryable=_is_retryable,
            max_delay_seconds=self._settings.backoff_max_seconds,
            stopping=self._stopping,
            failed=lambda _: None,
            log=_log,
            component="replay",
        )

    # --- publishing ---

    def _append(self, stream: str, groups: list[DatedRows]) -> bool:
        """Wait for capacity and append the groups, removing each from the list. Return False if stopped first."""
        if not self._wait_for_capacity(stream):
            return False
        self._check_owner(topic_of(stream))
        while groups:
            appended = self._append_some(stream, groups)
            length, read_at = self._lengths[stream]
            self._lengths[stream] = length + sum(len(group.rows) for group in groups[:appended]), read_at
            del groups[:appended]
        return True

    def _check_owner(self, topic: str) -> None:
        """Raise `OtherOutbox` if another outbox publishes the topic. A replay stream has no owner of its own."""
        for owner in self._transport.owners(first_streams([topic])).values():
            if is_other_outbox(or_raise(owner), self._outbox):
                raise OtherOutbox

    def _append_some(self, stream: str, groups: list[DatedRows]) -> int:
        """Append at least the first group, retrying on marker conflicts, and return how many.

        Preserves the relay's marker and missing-entry count.
        """
        for _ in range(_MAX_ATTEMPTS):
            found, (counter_id, steps) = self._read_counter(stream)
            if self._is_replay_stream(stream):
                marker = self._writer.next_marker(found)
                counter_id = count_id(marker)
                appended = int(self._writer.append(stream, found, marker, groups[0].rows))
            elif found:
                appended = self._writer.append_dated(stream, found, groups)
            else:  # no relay has published here, and counting steps requires a marker
                self._writer.append(stream, None, Marker(0, 0, self._writer.name), [])
                continue
            if appended:
                self._seen[stream] = counter_id, steps + appended
                return appended
        raise TransportError(
            f"could not append to stream {stream} because of concurrent writes; run the replay again", "BUSY"
        )

    def _is_replay_stream(self, stream: str) -> bool:
        return bool(self._consumer) and not is_queue(stream)

    def _check(self) -> bool:
        for stream in self._seen:
            self._read_counter(stream)
        return True

    def _read_counter(self, stream: str) -> tuple[Marker | None, tuple[str | int | None, int]]:
        """Return the stream's marker and step counter.

        Raises:
            _EntriesLost: The counter was reset or has decreased since this replay's last step.
        """
        found = or_raise(check_marker_owners(self._transport, self._outbox, self._transport.markers([stream]))[stream])
        count: tuple[str | int | None, int] = (None, 0)
        if found and self._is_replay_stream(stream):
            count = count_id(found), found.seq
        elif found:
            count = self._transport.info(stream).replayed or count
        counter_id, steps = self._seen.get(stream, (None, 0))  # the identity may be unknown after the first step
        if counter_id not in (None, count[0]) or count[1] < steps:
            raise _EntriesLost(f"stream {stream}")
        return found, count

    # --- back-pressure ---

    def _wait_for_capacity(self, stream: str) -> bool:
        """Wait until the stream has capacity, logging the wait. Return False if stopped first."""
        while reason := self._full(stream):
            if reason != self._waiting:
                _log.warning("replay paused: %s", reason, extra={"action": "replay_waits", "stream": stream})
            self._waiting = reason
            if self._stopping.wait(_POLL_SECONDS):
                return False
        if self._waiting:
            self._waiting = None
            _log.warning("replay resumed", extra={"action": "replay_goes_on", "stream": stream})
        return True

    def _full(self, stream: str) -> str | None:
        """Return the reason that the stream cannot accept entries, or None."""
        max_share = self._settings.max_memory_share
        if self._waiting:
            max_share -= _RESUME_BELOW
        if self._transport.memory_usage.share_of(stream) > max_share:
            return "Redis memory usage exceeds OUTBOX_MAX_MEMORY_SHARE"
        limit = self._settings.max_stream_length
        if self._waiting:
            limit -= limit // 10
        length, read_at = self._lengths.get(stream, (limit + 1, 0.0))
        if length > limit or clock.monotonic() - read_at > _LENGTH_SECONDS:
            length = self._transport.inspect(stream).length
            if length > limit:  # trim fully acknowledged entries, which do not count
                length = self._transport.inspect(stream, groups=self._groups(stream), keep_seconds=0).length
            self._lengths[stream] = length, clock.monotonic()
        if length > limit:
            return f"stream {stream} has more than OUTBOX_MAX_STREAM_LENGTH unacknowledged entries"
        return None

    def _groups(self, stream: str) -> list[str]:
        if self._consumer and self._is_replay_stream(stream):
            return [self._consumer]
        return [group.name for group in self._store.groups.all(self._connection) if group.stream == stream]


def _is_retryable(error: BaseException) -> bool:
    return isinstance(error, TransportError) and not (
        isinstance(error, StreamUnusable) and error.code in _PERMANENT_ERRORS
    )
