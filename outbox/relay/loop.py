"""The relay seals outbox batches and publishes them to their streams.

Both steps tolerate a crash between any two statements:

* `_seal_next` reads the next page of the outbox and seals it in PostgreSQL, which makes it immutable.
* `_publish` sends a sealed batch to each of its streams whose marker has the expected value (compare-and-set).

Any other stream is *behind*: it is new, or there was a restart, failure, flush, restore, replay or publication by
another relay. `_catch_up` handles all these cases by publishing from the stream's marker up to the newest batch. This
also covers batches that were sealed but never published. Consumers deduplicate by event ID.

Any number of relays may run. A relay that loses the race for a batch number stands by and retries later.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import TypeVar

import psycopg

from outbox.envelope import Run, wire
from outbox.errors import (
    AlreadySealed,
    NotYetSafe,
    OutboxError,
    SettingsError,
    StaleRelay,
    TooLarge,
    TransportError,
    TransportUnavailable,
)
from outbox.postgres import schema as schemas
from outbox.relay.retention import drop_old
from outbox.relay.streams import Stream, Streams, own_markers
from outbox.retry import Stop, is_database_unavailable, retry_until_done
from outbox.settings import RelaySettings
from outbox.store import (
    BEGINNING,
    KEY,
    POSITION,
    TOPIC,
    Batch,
    Connection,
    Row,
    Store,
    StreamPart,
    Window,
    moves,
    reading,
)
from outbox.telemetry import (
    EventsLost,
    Observer,
    Published,
    RoundFailed,
    Sealed,
    StandBy,
    StreamBehind,
    StreamFailed,
    WaitedInVain,
    guarded,
)
from outbox.telemetry.health import Heartbeat, reason
from outbox.text.formatting import one_line
from outbox.transport import Marker, Part, Router, Transport
from outbox.transport.base import Wait, stream_of, topic_of

T = TypeVar("T")

_log = logging.getLogger("outbox.relay")

#: Poll interval as a fraction of the idle time. The added latency averages half the interval, which is small relative
#: to the gap between events.
_PAUSE = 0.1
_PARTITION_SECONDS = 5.0
_RETENTION_SECONDS = 60.0
#: Interval between repeated warnings about a failing stream.
_REMIND_SECONDS = 30.0
#: Time slice: the maximum for catching up a stream, and the minimum for sealing and publishing new events.
_CATCH_UP_SECONDS = 0.25
#: Backoff after a batch that is too large for Redis: a multiple of the attempt's duration, and its upper limit.
_REST, _LONGEST_REST_SECONDS = 10, 60.0
#: Batches sealed while the previous ones are being published. They are then sent together.
_AHEAD = 2
#: Maximum events per batch across all streams.
_MOST_ROWS = 10_000
#: After a failover or restore: maximum stream entries compared with the outbox, and maximum lost IDs logged.
_LOOKED_AT, _SHOWN = 100_000, 20
#: Stall timeout for adoption, which rewrites every outbox row and starts over after a restart.
_ADOPTION_SECONDS = 3600.0
#: How long the search for lost events may delay publishing to a stream.
_LOOKING_SECONDS = 5.0


@dataclass(slots=True)
class Counts:
    """The result of one relay iteration.

    Attributes:
        sealed: Events sealed into batches.
        published: Events published for the first time.
        repaired: Events published during catch-up.
        behind: Streams that are still behind.
        standing_by: Another relay is active.
    """

    sealed: int = 0
    published: int = 0
    repaired: int = 0
    behind: int = 0
    standing_by: bool = False


@dataclass(slots=True)
class _Sealed:
    """A sealed batch with its encoded events for each stream."""

    batch: Batch
    parts: list[tuple[StreamPart, Sequence[Run]]]


class Relay:
    """Publishes the outbox of one database schema.

    Args:
        settings: See `outbox.settings.RelaySettings`.
        transport: The destination. Defaults to the streams and queues at ``settings.redis_url``.
        observer: Receives the measurements of `outbox.telemetry`.

    Attributes:
        pulses: Heartbeats for `outbox.telemetry.health`.
    """

    def __init__(
        self, settings: RelaySettings, *, transport: Transport | None = None, observer: Observer | None = None
    ) -> None:
        self._pulse = Heartbeat()
        self.pulses = {"relay": self._pulse}
        self._settings = settings
        self._transport: Transport = transport or Router.from_url(
            settings.redis_url.get_secret_value(),
            prefix=settings.key_prefix,
            timeout_seconds=settings.redis_timeout_seconds,
            wait=Wait(settings.wait_replicas, settings.wait_aof, settings.wait_timeout_seconds),
        )
        self._observe = guarded(observer)
        self._store = Store(settings.schema_name)
        self._stopping = Stop()
        self._ahead = ThreadPoolExecutor(1, thread_name_prefix="outbox-seal")
        self._connection: Connection | None = None
        self._process_id = 0  # the process that opened the connection
        self._outbox = ""  # see `EpochQueries.identity`
        self._epoch = 1
        self._seq = 0
        self._window = Window(BEGINNING, BEGINNING, 0, False)
        self._batch_rows = settings.batch_rows  # row limit of the next batch
        self._streams = Streams(settings, self._store, self._transport, self._observe)
        self._refused: dict[str, str] = {}  # error code per failing stream
        self._told: dict[str, float] = {}  # when each failure was last logged
        self._reported: dict[str, Marker] = {}
        self._too_large = False  # the outbox is too large for `_report_lost` to scan
        self._loaded = False
        self._has_published = False
        self._stood_by = False
        self._check_due = 0.0
        self._partitions_due = 0.0
        self._groups_due = 0.0
        self._unseen: list[str] = []  # streams left to inspect in this pass
        self._retention_due = 0.0

    # --- running ---

    def run(self) -> None:
        """Publish until `stop` is called, retrying with backoff while PostgreSQL or Redis is unavailable.

        Raises:
            SchemaError: The tables are missing or at an incompatible revision.
            SettingsError: A topic's lane count has changed, a pooler is in statement mode, or Redis does not support
                WAITAOF.
        """
        settings, quiet_since = self._settings, time.monotonic()
        self._pulse.begin()
        try:
            while not self._stopping.is_set():
                counts = retry_until_done(
                    self.run_once,
                    worth_retrying=_worth_retrying,
                    longest_pause_seconds=self._settings.backoff_max_seconds,
                    stopping=self._stopping,
                    failed=self._failed,
                    log=_log,
                    who="relay",
                )
                if counts is None:
                    break
                self._beat()
                now = time.monotonic()
                if counts.sealed or counts.repaired:
                    quiet_since = now
                pause = min(max((now - quiet_since) * _PAUSE, settings.poll_min_seconds), settings.poll_max_seconds)
                self._stopping.wait(settings.check_seconds if counts.standing_by else pause)
        finally:
            self.close()

    def stop(self) -> None:
        """Make `run` return after the batches in flight. Safe to call from a signal handler or another thread."""
        self._pulse.stops()
        self._stopping.set()

    def close(self) -> None:
        """Close the connections."""
        self._ahead.shutdown(wait=True)
        self._disconnect()
        self._transport.close()

    def _failed(self, error: BaseException) -> None:
        self._pulse.waits(reason(error))
        self._disconnect()

    def _beat(self) -> None:
        """Record a completed iteration, and any failing streams, in the heartbeat."""
        if self._refused:
            self._pulse.step()
            self._pulse.waits(
                "cannot publish to " + ", ".join(f"{name}: {code}" for name, code in self._refused.items())
            )
        else:
            self._pulse.beat()

    # --- one iteration --- -------------------------------------------------------------------------------------------

    def run_once(self) -> Counts:
        """Run one iteration: check the markers if due, then seal and publish new events.

        Raises:
            psycopg.OperationalError: PostgreSQL is unavailable.
            TransportUnavailable: Redis is unavailable. For the subclass NotYetSafe, see OUTBOX_WAIT_REPLICAS.
            StaleRelay: This database is not the active publisher.
            SchemaError, SettingsError: See `run`.
        """
        counts = Counts()
        try:
            with moves.fenced():
                self._iterate(counts)
        except AlreadySealed:
            # Another relay is active, or the database has changed: reload in the next iteration.
            self._observe(StandBy(self._seq + 1))
            self._loaded = False
            counts.standing_by = True
        except BaseException as error:
            self._loaded = False
            if isinstance(error, NotYetSafe):
                self._observe(WaitedInVain(error.code))
            elif code := _code(error):
                self._observe(RoundFailed(code))
            raise
        else:
            if self._stood_by:
                self._observe(StandBy(None))
        self._stood_by = counts.standing_by
        counts.behind = sum(not stream.current for stream in self._streams.values())
        return counts

    def _iterate(self, counts: Counts) -> None:
        self._load()
        self._streams.write_pauses(self._connect())
        if time.monotonic() >= self._check_due:
            self._check_due = time.monotonic() + self._settings.check_seconds
            self._streams.load_pauses(self._connect())
            self._streams.check_memory()
            self._check(counts)
            if any(stream.paused == "length" for stream in self._streams.values()):
                self._groups_due = 0.0  # check immediately whether the stream can resume
        if time.monotonic() >= self._groups_due:
            self._look_after_streams(counts)
        self._drain(counts)
        self._streams.write_pauses(self._connect())
        if time.monotonic() >= self._retention_due:
            self._drop_old()

    def _drain(self, counts: Counts) -> None:
        """Seal and publish until the outbox is drained or a stream check is due.

        The next batches are read and sealed while the previous ones are being published.
        """
        until = max(min(self._check_due, self._groups_due), time.monotonic() + _CATCH_UP_SECONDS)
        sealed = self._seal_some(1)
        while sealed:
            counts.sealed += sum(some.batch.events for some in sealed)
            self._pulse.step()
            # At the end of a window, publish immediately and leave newer events to the next poll.
            last = sealed[-1].batch.done or self._stopping.is_set() or time.monotonic() >= until
            ahead = None if last else self._ahead.submit(self._seal_some, _AHEAD)
            try:
                self._publish(sealed, counts)
            finally:
                # The two threads share the connection, so always wait for the sealing thread before continuing.
                following = [] if ahead is None else _settled(ahead.result)
            if isinstance(following, BaseException):
                raise following
            for name in {part.stream for some in sealed for part, _ in some.parts}:
                if not self._streams[name].paused:
                    self._streams.check_length(self._connect(), name)
            self._streams.write_pauses(self._connect())
            sealed = following

    def _load(self) -> None:
        """Load the outbox state at startup, and whenever another relay or a server change may have invalidated it."""
        connection = self._connect()
        if time.monotonic() >= self._partitions_due:
            self._make_partitions(connection)
        if self._loaded:
            return
        location = moves.locate(connection, self._store.schema)
        if location.moved:
            self._adopt(connection)
            location = moves.locate(connection, self._store.schema)
        if location.moved:
            raise AlreadySealed("rows of another cluster are still being copied into the outbox")
        self._store.statements.pin(location)
        followed = self._store.epochs.follow_timeline(connection)
        self._epoch, self._outbox = self._store.epochs.current(connection), self._store.epochs.identity(connection)
        if followed:
            _log.warning(
                "PostgreSQL is on another timeline than before (a stand-by was promoted, or it was restored to a point in "
                "time): epoch %d begins, and relays that are left at the old server publish nothing more",
                self._epoch, extra={"action": "epoch_opened", "epoch": self._epoch},
            )  # fmt: skip
        newest = self._store.batches.newest(connection)
        self._seq = newest.seq if newest else 0
        self._window = newest.rest if newest else Window(BEGINNING, BEGINNING, 0, False)
        self._streams.load(connection)
        self._transport.confirm(list(self._streams))  # must precede trusting the markers and publishing
        self._check_due = 0.0
        self._loaded = True

    def _make_partitions(self, connection: Connection) -> None:
        self._partitions_due = time.monotonic() + _PARTITION_SECONDS
        try:
            made = self._store.partitions.create(
                connection, self._settings.partition_rows, self._settings.partitions_ahead
            )
            if made:
                _log.info("made %d partitions of the outbox", made, extra={"action": "partitions_made"})
        except psycopg.errors.InsufficientPrivilege as error:
            self._partitions_due = time.monotonic() + 600
            _log.warning(
                "cannot make partitions of the outbox, events stay in the default one: %s",
                one_line(error),
                extra={"action": "partitions_denied"},
            )

    def _adopt(self, connection: Connection) -> None:
        self._pulse.into("the adoption of a restored outbox", _ADOPTION_SECONDS)
        try:
            moves.adopt(connection, self._store.schema, self._store.epochs.timeline(connection))
        finally:
            self._pulse.out()

    # --- sealing ---

    def _seal_some(self, most: int) -> list[_Sealed]:
        """Seal up to `most` batches of new events."""
        sealed: list[_Sealed] = []
        while len(sealed) < most and (following := self._seal_next()) is not None:
            sealed.append(following)
        return sealed

    def _seal_next(self) -> _Sealed | None:
        """Read the next page of the outbox and seal it; None if nothing is new."""
        connection, settings = self._connect(), self._settings
        if self._window.open:
            rows, done = self._store.windows.page(connection, self._window, self._batch_rows, settings.batch_bytes)
            if not rows:  # the previous batch ended exactly at the end of the window
                self._window = replace(self._window, prev=self._window.snap, open=False)
        if not self._window.open:
            self._window, rows, done = self._store.windows.poll(
                connection, self._window, self._batch_rows, settings.batch_bytes
            )
        if not rows:
            return None
        window = self._window
        streams = _by_stream(rows, settings.lanes)
        parts = [StreamPart(name, settings.lanes.get(topic_of(name), 1), len(some)) for name, some in streams.items()]
        # Each stream needs its own call, which costs far more than an event, so allow larger batches for many streams.
        of_one = max(part.events for part in parts)
        self._batch_rows = max(settings.batch_rows, min(settings.batch_rows * len(rows) // of_one, _MOST_ROWS))
        batch = Batch(
            seq=self._seq + 1, token="", epoch=self._epoch, prev=window.prev, snap=window.snap,
            after=window.after, last=rows[-1][POSITION], done=done, events=len(rows),
        )  # fmt: skip
        batch = self._store.batches.seal(connection, batch, parts)
        self._seq, self._window = batch.seq, batch.rest
        self._observe(Sealed(batch.seq, batch.events, len(parts)))
        # Encode here, concurrently with publishing the previous batch.
        prepare, label = self._transport.prepare, self._marker(batch).label
        return _Sealed(batch, [(part, prepare(wire(streams[part.stream], label))) for part in parts])

    # --- publishing ---

    def _publish(self, sealed: Sequence[_Sealed], counts: Counts) -> None:
        """Publish newly sealed batches to the streams that are up to date. Other streams catch up later.

        The batches are pipelined in one round trip. Each expects its predecessor's marker, so it is rejected if the
        predecessor failed.

        Raises:
            TransportUnavailable: Redis is unavailable for every stream, so sealing should stop.
        """
        parts: list[Part] = []
        expected: dict[str, Marker] = {}
        started = time.monotonic()
        for each in sealed:
            marker = self._marker(each.batch)
            for share, runs in each.parts:
                stream = self._streams.setdefault(share.stream, Stream(current=True))
                if stream.current:
                    parts.append(self._part(share, expected.get(share.stream, stream.marker), marker, runs))
                    expected[share.stream] = marker
                stream.seq, stream.token = marker.seq, marker.token
        try:
            answers = self._transport.publish(parts) if parts else []
        except TransportError:
            for part in parts:
                self._streams[part.stream].current = False
            raise
        refused: dict[str, TransportUnavailable] = {}
        for part, answer in zip(parts, answers, strict=True):
            stream = self._streams[part.stream]
            if answer == part.marker:
                stream.marker = answer
                self._refused.pop(part.stream, None)
                self._streams.count(part)
                counts.published += part.events
                if not self._has_published:  # log only the first success
                    self._has_published = True
                    _log.info(
                        "the first events since the start are published: %d to stream %s", part.events, part.stream,
                        extra={"action": "first_published", "stream": part.stream, "events": part.events},
                    )  # fmt: skip
                self._observe(Published(part.stream, part.marker.seq, part.events, False, time.monotonic() - started))
                continue
            stream.current = False
            self._check_due = 0.0
            if isinstance(answer, TransportError):
                self._blame(part.stream, answer)
                if isinstance(answer, TransportUnavailable):
                    refused[part.stream] = answer
        if expected and refused.keys() == expected.keys():
            raise next(iter(refused.values()))

    def _check(self, counts: Counts) -> None:
        """Check every stream's marker and catch up the streams that are behind."""
        if not self._streams:
            return
        markers = self._own(self._transport.markers(list(self._streams)))
        self._compare_epochs({name: found for name, found in markers.items() if isinstance(found, Marker)})
        until = time.monotonic() + _CATCH_UP_SECONDS
        for name, found in markers.items():
            stream = self._streams[name]
            if isinstance(found, TransportError):
                stream.current = False
                self._blame(name, found)
                if isinstance(found, TransportUnavailable):
                    raise found
                continue
            current = found is not None and (found.seq, found.token) == (stream.seq, stream.token)
            if found is None and 0 < stream.seq <= stream.needed:
                current = True  # every group had acknowledged the lost entries
            behind = not current or (found is not None and found.epoch != self._epoch)
            stream.current = not behind and not stream.paused
            stream.marker = found if current or stream.paused else stream.marker
            at, rests_until = stream.rests
            if stream.paused or not behind or (found == at and time.monotonic() < rests_until):
                continue
            if time.monotonic() >= until or self._stopping.is_set():
                stream.current = False
                self._check_due = 0.0
                continue
            self._streams[name] = self._streams.pop(name)  # move to the end, for round-robin order
            self._catch_up(name, stream, found, counts)

    def _catch_up(
        self, name: str, stream: Stream, found: Marker | None, counts: Counts, after: int | None = None
    ) -> None:
        """Publish a stream's batches from its marker, or from `after`, up to the newest.

        On an unexpected marker, continue from that marker: another relay may be catching up too, or Redis may have lost
        data again.
        """
        connection, started, repaired = self._connect(), time.monotonic(), 0
        stream.current = False  # prevents new batches from being published after a gap
        if after is None:
            after = self._after(connection, name, found)
        self._observe(StreamBehind(name, after))
        while True:
            batches = self._store.batches.of_stream(connection, name, after, 32)
            if not batches:
                break
            for batch, share in batches:
                began = time.monotonic()
                rows = self._store.windows.read_batch(connection, batch, topic_of(name))
                rows = _by_stream(rows, {topic_of(name): share.lanes}).get(name, [])
                marker = self._marker(batch)
                part = self._part(share, found, marker, wire(rows, marker.label))
                (answer,) = self._transport.publish([part])
                self._pulse.step()
                if answer != marker:
                    answer = self._own({name: answer})[name]
                if isinstance(answer, TransportError):
                    stream.current = False
                    self._blame(name, answer)
                    if isinstance(answer, TransportUnavailable):
                        raise answer
                    if isinstance(answer, TooLarge):
                        now = time.monotonic()
                        stream.rests = found, now + min(_REST * (now - began), _LONGEST_REST_SECONDS)
                    return
                if answer != marker:
                    found = answer
                    after = self._after(connection, name, found)
                    break
                found, after = marker, batch.seq
                stream.marker = marker
                repaired += len(rows)
                self._streams.count(part)
                if len(rows) != share.events:
                    self._lost_rows(name, batch.seq, share.events - len(rows))
                self._observe(Published(name, batch.seq, len(rows), True, time.monotonic() - started))
                self._streams.check_length(connection, name)
                late = time.monotonic() - started >= _CATCH_UP_SECONDS
                if late or stream.paused or self._stopping.is_set():
                    # Yield to the other streams and continue in the next iteration.
                    self._check_due = 0.0
                    counts.repaired += repaired
                    return
        counts.repaired += repaired
        if found is not None and found.seq > stream.seq:  # another relay sealed and published meanwhile
            stream.seq, stream.token = found.seq, found.token
        newest = Marker(self._epoch, stream.seq, stream.token)
        if found is not None and found != newest:  # nothing is left to publish, but the marker is outdated
            (answer,) = self._transport.publish([Part(name, found, newest, [])])
            if answer != newest:
                return
            found = newest
        stream.marker = found
        stream.current = True
        self._refused.pop(name, None)
        if repaired:
            _log.info(
                "stream %s brought up to batch %d: %d events published again or late",
                name, after, repaired, extra={"action": "stream_repaired", "stream": name, "events": repaired},
            )  # fmt: skip

    def _after(self, connection: Connection, name: str, found: Marker | None) -> int:
        """Return the batch after which to republish a stream whose marker is `found`.

        A stream without a marker has lost everything. A stream from an earlier epoch may contain events that PostgreSQL
        lost, or acknowledged events whose ledger rows were reverted with the outbox. In both cases, skip the batches
        that the outbox records as acknowledged by every group: that record was written after the effects, so it cannot
        have survived without them.

        Raises:
            StaleRelay: See `_compare_epochs`.
        """
        if found is None:
            self._streams.load_groups(connection)
            return self._streams[name].needed
        self._compare_epochs({name: found})
        stream = self._streams[name]
        if not self._knows(connection, name, found):
            self._report_lost(connection, name, found)
        elif found.epoch == self._epoch or not stream.acked:
            return max(found.seq, stream.needed)
        return stream.needed

    def _own(self, found: Mapping[str, Marker | TransportError | None]) -> dict[str, Marker | TransportError | None]:
        """Replace the markers of streams owned by another outbox with errors.

        Their unknown batches do not indicate a restore, and publishing there would lock out the owner's relay.
        """
        behind = {
            name: marker for name, marker in found.items()
            if isinstance(marker, Marker) and (marker.seq, marker.token) != (self._streams[name].seq, self._streams[name].token)
        }  # fmt: skip
        return {**found, **(own_markers(self._transport, self._outbox, behind) if behind else {})}

    def _compare_epochs(self, found: Mapping[str, Marker]) -> None:
        """Verify that this database has the newest epoch and is therefore the active publisher.

        Opens a new epoch if a stream has an unknown batch from the current one, which means that PostgreSQL reverted to
        an earlier state.

        Raises:
            StaleRelay: A stream is in a later epoch than this database.
        """
        connection = self._connect()
        for name, marker in found.items():
            if marker.epoch > self._epoch:
                self._epoch = self._store.epochs.current(connection)
            if marker.epoch > self._epoch:
                raise StaleRelay(name, marker.epoch, self._epoch)
        for name, marker in found.items():
            if marker.epoch == self._epoch and not self._knows(connection, name, marker):
                self._store.epochs.open(connection, self._epoch + 1)
                self._epoch = self._store.epochs.current(connection)
                _log.error(
                    "stream %s has batch %d, which this database does not know (restored, or failed over to a stand-by that "
                    "was behind): epoch %d begins, and what is not acknowledged is published again",
                    name, marker.seq, self._epoch,
                    extra={"action": "epoch_opened", "stream": name, "epoch": self._epoch},
                )  # fmt: skip

    def _knows(self, connection: Connection, name: str, marker: Marker) -> bool:
        """Return whether the marker's batch exists in this database or predates the retained batches."""
        stream = self._streams[name]
        if (marker.seq, marker.token) == (stream.seq, stream.token):
            return True
        if self._store.batches.token(connection, marker.seq) == marker.token:
            return True
        oldest = self._store.batches.oldest_seq(connection)
        return oldest is not None and marker.seq < oldest

    def _report_lost(self, connection: Connection, name: str, found: Marker) -> None:
        """Report a stream's events that PostgreSQL lost in a failover or restore.

        The outbox has no index on IDs. If the scan exceeds `_LOOKING_SECONDS`, only a possible loss is reported.
        """
        if self._reported.get(name) == found:
            return
        lost: list[str] | None = None
        try:
            published = self._transport.ids_after(name, self._streams[name].needed, _LOOKED_AT)
            if not self._too_large:
                with reading(connection, _LOOKING_SECONDS):
                    known = self._store.events.existing_ids(connection, published)
                lost = [str(event_id) for event_id in published if event_id not in known]
        except TransportUnavailable:
            raise
        except TransportError as error:
            self._blame(name, error)
            return
        except psycopg.errors.QueryCanceled:
            self._too_large = True
        self._reported[name] = found
        if lost == []:
            return
        number, shown = (None, []) if lost is None else (len(lost), lost[:_SHOWN])
        how_many = "perhaps" if number is None else f"{number}" if len(published) < _LOOKED_AT else f"at least {number}"
        _log.error(
            "stream %s holds events that PostgreSQL no longer has, %s: published before it went back, and perhaps applied. "
            "`consumer reconcile` lists, as extra, all that a consumer has applied of them. The newest: %s",
            name, how_many, ", ".join(shown) or "not looked for, the outbox is too large",
            extra={"action": "events_lost", "stream": name, "events": number, "ids": shown},
        )  # fmt: skip
        self._observe(EventsLost(name, number))

    # --- groups, retention ---

    def _marker(self, batch: Batch) -> Marker:
        return Marker(self._epoch, batch.seq, batch.token)

    def _part(self, share: StreamPart, expected: Marker | None, marker: Marker, runs: Sequence[Run]) -> Part:
        keep = self._settings.retention_seconds
        return Part(share.stream, expected, marker, runs, share.lanes, keep, outbox=self._outbox)

    def _look_after_streams(self, counts: Counts) -> None:
        """Record group progress for every stream and republish externally deleted entries.

        Runs for `_CATCH_UP_SECONDS`, and leaves any remaining streams to later iterations.
        """
        connection, until = self._connect(), time.monotonic() + _CATCH_UP_SECONDS
        if not self._unseen:
            self._unseen = self._streams.leave_age(connection, self._outbox)
            self._refused = {
                name: code for name, code in self._refused.items() if name in self._unseen or name in self._streams
            }  # discard streams that no longer exist
        self._streams.load_groups(connection)  # on every call, because a new stream has no groups loaded
        while self._unseen:
            self._look_after(connection, self._unseen.pop(), counts)
            if time.monotonic() >= until or self._stopping.is_set():
                break
        if not self._unseen:
            self._groups_due = time.monotonic() + self._settings.trim_seconds
            self._streams.load_groups(connection)

    def _look_after(self, connection: Connection, name: str, counts: Counts) -> None:
        stream = self._streams.get(name)
        try:
            if stream is None:
                self._streams.trim_idle(name)
                self._refused.pop(name, None)
                return
            missing = self._streams.inspect(connection, name, self._epoch)
        except TransportUnavailable:
            raise
        except TransportError as error:
            self._blame(name, error)
            return
        if stream.current or stream.paused:
            self._refused.pop(name, None)
        if missing and stream.marker is not None and not stream.paused:
            self._replace_missing(name, stream, missing, counts)
        was = stream.paused
        self._streams.check_length(connection, name)
        if was and not stream.paused:
            self._check_due = 0.0

    def _replace_missing(self, name: str, stream: Stream, missing: int, counts: Counts) -> None:
        """Republish unacknowledged events after entries were deleted outside the relay."""
        _log.error(
            "%d entries of stream %s were deleted by a stranger (XDEL, XTRIM, MAXLEN, eviction): publishing again what is "
            "not acknowledged",
            missing, name, extra={"action": "entries_missing", "stream": name, "missing": missing},
        )  # fmt: skip
        found = self._own(self._transport.markers([name]))[name]  # another relay or data loss may have changed it
        if not isinstance(found, Marker):
            return
        self._streams.load_groups(self._connect())  # include the groups just discovered
        if stream.needed < found.seq:
            self._catch_up(name, stream, found, counts, after=stream.needed)  # the first batch resets the missing count
        else:
            self._transport.publish([Part(name, found, found, [])])  # all acknowledged: only reset the count

    def _drop_old(self) -> None:
        """Apply `outbox.relay.retention` up to the batch that every stream has and every group has acknowledged."""
        self._retention_due = time.monotonic() + _RETENTION_SECONDS
        connection = self._connect()
        seq = min((stream.settled for stream in self._streams.values()), default=float("inf"))
        if seq >= self._seq:
            settled, before = self._window, self._seq
        elif batch := self._store.batches.up_to(connection, int(seq)):
            settled, before = batch.rest, batch.seq
        else:
            return
        try:
            dropped = drop_old(self._store, connection, settled, before, self._settings.retention_seconds)
        except psycopg.errors.InsufficientPrivilege as error:
            self._retention_due = time.monotonic() + 600
            _log.warning(
                "cannot drop what is older than OUTBOX_RETENTION_SECONDS: %s", one_line(error),
                extra={"action": "retention_denied"},
            )  # fmt: skip
            return
        if dropped.partitions or dropped.rows or dropped.batches:
            self._retention_due = 0.0  # there may be more
            _log.info(
                "dropped partitions %s, %d rows of the default one, %d batches",
                ", ".join(dropped.partitions) or "none", dropped.rows, dropped.batches,
                extra={"action": "dropped_old", "partitions": len(dropped.partitions)},
            )  # fmt: skip

    def _lost_rows(self, name: str, seq: int, rows: int) -> None:
        _log.error(
            "batch %d of stream %s lacks %d events that were sealed: somebody deletes rows of the outbox",
            seq, name, rows, extra={"action": "rows_missing", "stream": name, "batch": seq, "rows": rows},
        )  # fmt: skip

    def _blame(self, name: str, error: TransportError) -> None:
        now = time.monotonic()
        if self._refused.get(name) != error.code or now - self._told.get(name, 0.0) >= _REMIND_SECONDS:
            self._told[name] = now
            _log.warning(
                "stream %s cannot be published to: %s", name, error, extra={"action": "stream_failed", "stream": name}
            )
        self._refused[name] = error.code
        self._observe(StreamFailed(name, error.code))

    # --- the connection ---

    def _connect(self) -> Connection:
        if self._connection is not None and self._process_id != os.getpid():
            self._connection = None  # belongs to the parent process
            raise SettingsError("a Relay that has begun before a fork cannot go on after it: make one in each process")
        if self._connection is None or self._connection.closed:
            self._connection = schemas.connect(
                self._settings.database_url.get_secret_value(), self._store.application, "direct", autocommit=True
            )
            self._process_id = os.getpid()
            if self._connection.prepare_threshold is not None:
                self._store.windows.force_generic_plans(self._connection)
            schemas.check_revision(self._connection, "outbox", self._settings.schema_name)
        return self._connection

    def _disconnect(self) -> None:
        if self._connection is not None and self._process_id == os.getpid():
            self._connection.close()
        self._connection = None


def _by_stream(rows: list[Row], lanes: Mapping[str, int]) -> dict[str, list[Row]]:
    """Group rows by stream, preserving order."""
    topics = {row[TOPIC] for row in rows}
    if len(topics) == 1 and lanes.get(rows[0][TOPIC], 1) == 1:
        return {rows[0][TOPIC]: rows}
    streams: dict[str, list[Row]] = {}
    for row in rows:
        streams.setdefault(stream_of(row[TOPIC], row[KEY], lanes.get(row[TOPIC], 1)), []).append(row)
    return streams


def _settled(result: Callable[[], T]) -> T | BaseException:
    try:
        return result()
    except BaseException as error:  # the caller re-raises it
        return error


def _code(error: BaseException) -> str | None:
    """Return the server's error code. PostgreSQL connection failures have no SQLSTATE and give ``unreachable``."""
    if isinstance(error, psycopg.Error):
        return error.sqlstate or "unreachable"
    return error.code if isinstance(error, TransportError) else None


def _worth_retrying(error: BaseException) -> bool:
    if isinstance(error, psycopg.errors.IdleInTransactionSessionTimeout):  # process was frozen; rolled back
        return True
    return is_database_unavailable(error) or (isinstance(error, OutboxError) and error.retryable)
