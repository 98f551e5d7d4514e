"""The consumer loop: read, process, acknowledge, reclaim abandoned deliveries, and drain on SIGTERM.

A delivery is acknowledged only after its outcome is durable. If PostgreSQL is unavailable, fetched deliveries are kept
and retried. If Redis is unavailable, processed deliveries are acknowledged later, or redelivered and deduplicated.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Literal

import psycopg
import sqlalchemy

from consumer.handlers import Consumer
from consumer.ledger import LeasedRetry, Ledger
from consumer.processing.errors import brief, clear_tracebacks
from consumer.processing.invocation import close_thread
from consumer.processing.outcomes import APPLIED, DEAD, HELD, PARKED, RETRY, Item, Outcome, ProcessingLimits
from consumer.processing.processor import Processor
from consumer.processing.transactions import driver_connection
from consumer.settings import ConsumerSettings
from consumer.worker.batch_size import READ_BYTES, BatchSizer, bytes_of
from consumer.worker.claims import Claims, Recovery
from consumer.worker.crash_recovery import SUSPECT_AFTER, RecoveredDeliveries, settle, tell_ended
from consumer.worker.prefetch import Prefetcher
from consumer.worker.shared_state import CrashRecord, WorkerState
from outbox.errors import (
    DatabaseUnavailable,
    GroupLost,
    SettingsError,
    StreamUnusable,
    TransportError,
    TransportUnavailable,
)
from outbox.postgres import schema as schemas
from outbox.retry import Stop, is_database_unavailable, retry_until_done
from outbox.telemetry import Applied, Claimed, Durations, Observer, Outcomes, Paused, guarded
from outbox.telemetry.health import reason
from outbox.text.formatting import one_line
from outbox.transport import Delivery, Router, Transport
from outbox.transport.base import StreamInfo, decode_ahead, side_stream, streams_of

_log = logging.getLogger("consumer.worker")

_DAY = 86_400
_PARTITION_SECONDS = 60.0
_LANES_SECONDS = 10.0
#: Ledger rows deleted per cleanup. It runs once a minute, or every _MORE_SECONDS while rows remain.
_DELETED = 5000
_MORE_SECONDS = 2.0
#: Dead letters deleted per cleanup; fewer, because each may be a megabyte.
_DEAD_DELETED = 500
_SIDE_SECONDS = 60.0
#: Intervals for waking parked events that now have a handler, and for counting dead letters and retries.
_WAKE_SECONDS = 5.0
_TROUBLES_SECONDS = 5.0
#: Interval for repeating log messages about a paused consumer or an unreadable stream.
_REMIND_SECONDS = 60.0
#: Extra ledger retention before the oldest redeliverable event, to allow for clock skew.
MARGIN_SECONDS = _DAY
#: Interval for removing abandoned worker names from the group, and the idle time that marks them as abandoned.
_NAMES_SECONDS = 60.0
_LEFT_SECONDS = 3600.0
#: Time after a handler's ``timeout_seconds`` before it counts as stalled.
_INTERRUPTED_SECONDS = 5.0
#: Delays before repeating crash recovery: while rows are locked, and for the final pass.
_HELD_SECONDS, _AGAIN_SECONDS = 0.05, 1.0
_PATIENCE_SECONDS = 2.0
#: Minimum interval between suspected poison messages while there is other work: each may cost a restart.
_SUSPECTS_SECONDS = 5.0
#: Poll interval for due retries while there is other work.
_LEASE_SECONDS = 0.25
#: Prefetch only while processing a group larger than this.
_AHEAD_OF = 100
#: Maximum blocking time per read, so that a stop request is noticed.
_STOP_SECONDS = 1.0
#: Maximum entries per stream in one reply, regardless of recent sizes: each may be a megabyte.
_PAGE = 256
#: Delay between reclaim scans, as a multiple of the last scan's duration. It limits the load from long pending lists to
#: about 2% of the server's time.
_LOOK_PAUSE = 50.0


class Worker:
    """Runs one consumer in the calling thread.

    Args:
        consumer: The handlers.
        settings: See `consumer.settings.ConsumerSettings`.
        transport: The source of deliveries. Default: streams and queues at ``settings.redis_url``.
        engine: A SQLAlchemy engine using psycopg, for the ledger and handlers. Default: ``settings.database_url``.
        observer: Receives the measurements of `outbox.telemetry`.
        note: Shared memory for the worker's state.
        wills: Crash records of previous workers, which are recovered first.
        suspects: Whether to lease suspected poison messages.

    Attributes:
        pulses: The worker's heartbeat, for `outbox.telemetry.health`.

    Raises:
        SettingsError: A connection URL is invalid.
    """

    def __init__(
        self,
        consumer: Consumer,
        settings: ConsumerSettings,
        *,
        transport: Transport | None = None,
        engine: sqlalchemy.Engine | None = None,
        observer: Observer | None = None,
        note: WorkerState | None = None,
        wills: Sequence[CrashRecord] = (),
        suspects: bool = True,
    ) -> None:
        self._process_id = os.getpid()
        self._consumer = consumer
        self._settings = settings
        self._transport: Transport = transport or Router.from_url(
            settings.redis_url.get_secret_value(),
            prefix=settings.key_prefix,
            timeout_seconds=settings.redis_timeout_seconds,
            block_seconds=settings.block_seconds,
            claim_seconds=settings.claim_seconds,
        )
        self._own_engine = engine is None
        self._engine = engine or schemas.engine(
            settings.database_url.get_secret_value(),
            f"consumer {consumer.name}",
            {"prepare_threshold": _prepare_threshold(settings)},
            pool_size=1,
            max_overflow=1,
        )
        self._observe, self._observed = guarded(observer), observer is not None
        # A worker that waits for a frozen process must not appear frozen itself.
        patience = min(_PATIENCE_SECONDS, settings.claim_seconds / 4)
        limits = ProcessingLimits(settings.max_deliveries, settings.no_handler_seconds, settings.gap_seconds)
        self._is_noted = note is not None  # a private note has no readers
        self._note, self._wills, self._lease_suspects = note or WorkerState.private(), list(wills), suspects
        self._pulse = self._note.pulse
        self.pulses = {"worker-0": self._pulse}
        self._lease_suspects_due = time.monotonic() + _SUSPECTS_SECONDS
        self._idle = False  # the last read was empty
        self._wills_due, self._wills_seen = 0.0, False
        self._processor = Processor(
            consumer,
            self._engine,
            settings.schema_name,
            patience,
            limits,
            self._starting,
            durable_commits=settings.durable_commits,
        )
        self._ledger = Ledger(consumer.name, settings.schema_name)
        self._name = settings.process_name or f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
        self._note.begin(self._name)
        self._streams = [
            stream for topic in consumer.topics for stream in streams_of(topic, settings.lanes.get(topic, 1))
        ]
        if not consumer.has_queues:
            self._streams += [side_stream(topic, consumer.name) for topic in consumer.topics]
        self._pace = BatchSizer(settings.batch_size, len(self._streams), careful=bool(wills), jobs=consumer.has_queues)
        self._is_more = False  # the last read returned the full count
        self._ahead = Prefetcher()
        self._has_applied = False  # since startup
        self._recovery = Recovery(self._transport, consumer.name, self._name, settings.claim_seconds)
        self._claims = Claims(self._transport, consumer.name, self._name, settings.claim_seconds, self._held)
        self._stopping = Stop()
        self._closing, self._closed = threading.Lock(), False
        self._usable: list[str] | None = None  # None until the consumer groups are (re)opened
        self._pooling_checked = False
        self._opened = False  # this worker's name may be registered in the groups
        self._away = False  # Redis was unavailable in the last iteration
        self._at_hand: list[Delivery] = []  # fetched deliveries, including _in_work
        self._in_work: list[Delivery] = []
        self._suspects: list[Delivery] = []  # run last, in isolation; counted as delivered only then
        self._suspects_due = 0.0
        self._suspect_ran = False
        self._unacknowledged: list[Item] = []
        self._others: list[Callable[[], list[Delivery]]] = [self._claim_others, self._lease]
        self._others_turn = False
        self._look_seconds = 0.0
        self._check_due = 0.0
        self._partitions_due = self._note.upkeep_due
        self._forget_due = self._names_due = self._partitions_due
        self._lanes_due = 0.0
        self._unread: dict[str, float] = {}  # unreadable streams, with the time of the next warning
        self._lease_due = 0.0
        # The lease must outlast an uninterruptible handler, so that its failure can be recorded.
        longest = consumer.longest_timeout_seconds
        self._lease_seconds = settings.claim_seconds + (2 * longest + 10 if longest else 0)
        self._wake_due = 0.0
        self._troubles_due = 0.0
        self._told_paused = float("-inf")
        self._too_many_dead = self._too_many_waiting = False

    # --- running ---

    def run(self) -> None:
        """Consume until `stop` is called, retrying with backoff while PostgreSQL or Redis is unavailable.

        Raises:
            SchemaError: The tables are missing or at another revision.
            SettingsError: A lane count differs from the relay's, the engine uses autocommit, or a pooler is in
                statement mode or shares prepared statements between clients.
        """
        self._refuse_fork()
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
                    who=f"consumer {self._consumer.name}",
                )
                if counts is None:
                    break
                if counts:
                    self._note.worked()
                self._beat()
        finally:
            self.close()

    def _refuse_fork(self) -> None:
        if os.getpid() != self._process_id:
            raise SettingsError("a Worker made before a fork cannot be used after it: make one in each process")

    def stop(self) -> None:
        """Make `run` finish the current transaction, release unstarted deliveries and return. Signal-safe."""
        self._pulse.stops()
        self._stopping.set()

    def hand_back_unstarted(self) -> None:
        """Release the deliveries outside the current group. Call from another thread, after `stop`.

        Does nothing after `close`, which releases them itself.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        with self._closing:
            if not self._closed:
                working = set(map(id, self._in_work))
                self._give_back([d for d in self._holding() if id(d) not in working])

    def abandon(self) -> None:
        """Roll back the open transaction and release all deliveries without counting them.

        Call from another thread, before the process exits. Events already committed are deduplicated on redelivery.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed.
        """
        self._claims.close()
        self._processor.abort()
        self._give_back(self._holding())

    def close(self) -> None:
        """Release fetched deliveries and close the connections. Does nothing on a worker inherited through a fork."""
        if os.getpid() != self._process_id:
            return
        self._claims.close()
        self._processor.reporter.summarize(immediately=True)
        try:
            if not self._away:  # avoids another timeout during shutdown
                self._hand_back()
        except (TransportError, DatabaseUnavailable) as error:
            _log.warning("could not hand back deliveries, others take them over later: %s", error)
        with self._closing:  # wait for a concurrent hand_back_unstarted
            self._closed = True
        self._transport.close()
        close_thread()
        if self._own_engine:
            self._engine.dispose()

    def _hand_back(self) -> None:
        """Acknowledge finished deliveries, release the rest, and leave the consumer groups."""
        self._acknowledge()
        self._give_back(self._holding())
        if self._opened:
            self._forget_names([self._name])

    def _holding(self) -> list[Delivery]:
        """Return this worker's fetched and leased deliveries, waiting for any prefetch."""
        return [*self._at_hand, *self._suspects, *self._ahead.wait()]

    def _give_back(self, deliveries: Sequence[Delivery]) -> None:
        try:
            self._claims.hand_back(_of_streams(deliveries))
        finally:
            if waiting := [delivery for delivery in deliveries if isinstance(delivery, LeasedRetry)]:
                self._processor.release(waiting)

    def _held(self) -> list[Delivery]:
        """Return the deliveries to renew. During shutdown that is only the current group; the rest are released."""
        return _of_streams(
            self._in_work if self._stopping.is_set() else [*self._at_hand, *self._suspects, *self._ahead.held]
        )

    def _failed(self, error: BaseException) -> None:
        self._pulse.waits(reason(error))
        # Query both servers in the next iteration, or an empty Redis read would appear to end a PostgreSQL outage.
        self._usable, self._troubles_due = None, 0.0

    def _beat(self) -> None:
        """Update the heartbeat after an iteration, reporting any unreadable streams."""
        if self._unread:
            self._pulse.step()
            self._pulse.waits(f"cannot read {', '.join(self._unread)}")
        else:
            self._pulse.beat()

    def _starting(self, items: Sequence[Item]) -> None:
        """Record the start of a handler call, or its end if `items` is empty."""
        if self._is_noted:
            self._note.running([item.delivery for item in items])
        self._pace.calls(items)
        if items and (event := items[0].event) and (handler := items[0].handler):
            limit = handler.timeout_seconds
            self._pulse.into(f"the handler of {event.type}", limit + _INTERRUPTED_SECONDS if limit else 0.0)
        else:
            self._pulse.out()

    def _progress(self) -> None:
        """Record progress after each transaction."""
        self._pulse.step()
        self._pace.has_run()

    # --- one iteration ---

    def run_once(self) -> Counter[Outcome]:
        """Process one group of deliveries and return the counts by outcome.

        Previously fetched deliveries come first; otherwise new ones alternate with reclaimed ones and retries. Blocks
        for at most ``block_seconds`` when idle.

        Raises:
            TransportError: Redis failed.
            DatabaseUnavailable: PostgreSQL failed; the deliveries are kept for the next call.
            SchemaError, SettingsError: See `run`.
        """
        self._refuse_fork()
        try:
            self._away = False
            return self._round()
        except TransportUnavailable:
            self._away = True
            raise

    def _round(self) -> Counter[Outcome]:
        self._processor.reporter.summarize()
        self._reclaim()
        if self._stopping.is_set():
            return Counter()
        self._prepare()
        self._acknowledge()
        if not self._at_hand:
            if self._paused():
                self._stopping.wait(min(self._settings.block_seconds, _TROUBLES_SECONDS))
                return Counter()
            self._at_hand = self._next()
            self._pace.has_read(self._at_hand)
        if not self._at_hand or self._stopping.is_set():
            return Counter()
        return self._process()

    def _reclaim(self) -> None:
        """Reclaim abandoned jobs in every queue, even if this worker is paused or its own queues are unusable.

        A failure does not abort the iteration, because other servers may be available.
        """
        try:
            self._transport.reclaim_when_due()
        except TransportError as error:
            _log.debug("not looked for jobs that others have left: %s", error)
            self._away = self._stopping.is_set() and isinstance(error, TransportUnavailable)

    def _next(self) -> list[Delivery]:
        """Fetch new, reclaimed and due deliveries in rotation, one page at a time, so that none starves.

        Suspected poison messages run when there is no other work, or join the rotation after half the claim period.
        """
        if self._suspects and not self._suspect_ran and time.monotonic() >= self._suspects_due:
            return self._suspect()
        self._suspect_ran = False
        self._others_turn = not self._others_turn
        if self._others_turn:
            for turn in tuple(self._others):
                if found := turn():
                    self._others.remove(turn)
                    self._others.append(turn)
                    return found
        self._others_turn = False
        found = self._read()
        self._idle = not found
        return found or self._suspect()

    def _set_aside(self, found: list[Delivery]) -> list[Delivery]:
        """Defer suspected poison messages without counting their delivery, and return the other deliveries.

        The highest delivery count runs last, because the others may only have been fetched with that event.
        """
        suspects = sorted((d for d in found if d.count > SUSPECT_AFTER), key=lambda delivery: delivery.count)
        if suspects:
            self._transport.recount(
                self._consumer.name, self._name, [replace(suspect, count=suspect.count - 1) for suspect in suspects]
            )
            self._suspects, self._suspects_due = suspects, time.monotonic() + self._settings.claim_seconds / 2
        return [delivery for delivery in found if delivery.count <= SUSPECT_AFTER]

    def _suspect(self) -> list[Delivery]:
        """Return the next suspected poison message that this worker still owns, and count its delivery."""
        self._suspect_ran = True
        while self._suspects:
            ours = self._transport.recount(self._consumer.name, self._name, self._suspects[:1])
            del self._suspects[0]
            if ours:
                return ours
        return []

    def _process(self) -> Counter[Outcome]:
        """Process and acknowledge one group of the fetched deliveries."""
        started = time.monotonic()
        most = self._pace.batch
        batch, rest = self._at_hand[:most], self._at_hand[most:]
        self._in_work = batch
        self._pace.begin()
        self._claims.keep()
        self._read_ahead(len(batch), len(rest))
        try:
            items = self._processor.run(batch, self._enough, self._progress)
        finally:
            self._starting(())
            self._in_work = []
        overrun = self._pace.is_overrun
        self._pace.end(items, self._processor.handler_seconds)
        read = [item for item in items if not item.waiting]
        left = [item.delivery for item in items if item.outcome is None]
        self._at_hand = left + rest
        self._unacknowledged = [item for item in read if item.outcome not in (None, HELD)]
        for item in items:
            if item.failure:  # already stored and logged
                clear_tracebacks(item.failure.error)
        counts = Counter(item.outcome for item in items if item.outcome is not None)
        seconds = time.monotonic() - started
        if counts[APPLIED] and not self._has_applied:  # log only the first success
            self._has_applied = True
            _log.info(
                "consumer %s has applied the first events since its start: %d", self._consumer.name, counts[APPLIED],
                extra={"action": "first_applied", "events": counts[APPLIED]},
            )  # fmt: skip
        self._observe(Outcomes(self._consumer.name, {str(k): n for k, n in counts.items()}, seconds))
        if self._observed and counts[APPLIED]:
            self._observe(Applied(self._consumer.name, Durations.of(_ages(items))))
        _log.debug(
            "a batch of %d in %.3f s: %s",
            len(batch), seconds, ", ".join(f"{n} {outcome}" for outcome, n in counts.items()), extra={"action": "batch"},
        )  # fmt: skip
        self._acknowledge()
        held = [item.delivery for item in items if item.outcome is HELD]
        # Do not count held deliveries, or they would eventually be treated as poison messages.
        if again := [replace(d, count=d.count - 1) for d in _of_streams(held) if d.count > 1]:
            self._transport.recount(self._consumer.name, self._name, again)
        if leased := [d for d in held if isinstance(d, LeasedRetry)]:
            self._processor.release(leased)
            self._lease_due = time.monotonic() + self._settings.check_seconds  # avoids a busy loop
        if counts[RETRY] or counts[PARKED]:
            soon = time.monotonic() + (0.0 if self._idle else _LEASE_SECONDS)
            self._lease_due, self._troubles_due = min(self._lease_due, soon), min(self._troubles_due, soon)
        if counts[DEAD]:
            self._troubles_due = 0.0
        if self._consumer.has_queues:
            tell_ended(self._transport, [item for item in items if item.waiting])
            if overrun and counts and not self._stopping.is_set():  # a slow job has delayed the rest
                left, self._at_hand = self._at_hand, []
                self._give_back(left)
        return counts

    def _acknowledge(self) -> None:
        """Acknowledge finished deliveries, including the final status of jobs."""
        if items := self._unacknowledged:
            settled = [[item.settled for item in items]] if self._consumer.has_queues else []
            self._transport.ack(self._consumer.name, [item.delivery for item in items], *settled)
        self._unacknowledged = []

    def _enough(self) -> bool:
        """Return whether to stop starting deliveries from the current group."""
        return self._stopping.is_set() or self._pace.is_overrun

    def _prepare(self) -> None:
        if time.monotonic() >= self._partitions_due:
            self._on_ledger(self._check_ledger)
            self._partitions_due, self._forget_due = time.monotonic() + _PARTITION_SECONDS, 0.0
            self._note.upkeep_due = self._partitions_due
        if self._usable is None:
            self._open()
        elif time.monotonic() >= self._lanes_due:
            self._check_lanes()
        if time.monotonic() >= self._forget_due:  # only after the settings are validated
            more = self._look_after_retention()
            self._forget_due = time.monotonic() + _MORE_SECONDS if more else self._partitions_due
        if time.monotonic() >= self._names_due:
            self._names_due = time.monotonic() + _NAMES_SECONDS
            self._forget_names()
            if not self._consumer.has_queues:
                self._trim_side_streams()
        if self._wills and time.monotonic() >= self._wills_due:
            self._settle_wills()

    def _settle_wills(self) -> None:
        """Record previous workers' crashes and take over their deliveries.

        A second pass follows, because Redis may have delivered to them before it noticed the disconnect.
        """
        held = 0
        for will in self._wills:
            estate = RecoveredDeliveries()
            try:
                settle(will, self._processor, self._transport, self._consumer.name, self._name, self._streams, estate)
            finally:
                self._at_hand += estate.innocent
                self._suspects += estate.suspects
            held += estate.held
            if estate.told:
                self._note.worked()
        self._forget_names([will.name for will in self._wills])
        self._wills_due = time.monotonic() + (_HELD_SECONDS if held else _AGAIN_SECONDS)
        if not held:
            self._note.settled(len(self._wills))
            self._wills, self._wills_seen = (
                [CrashRecord(will.name) for will in self._wills if not self._wills_seen],
                True,
            )

    def _open(self) -> None:
        """Create missing consumer groups, find the usable streams, and check the lane counts."""
        unusable = self._transport.open(self._consumer.name, self._streams)
        self._opened = True
        told, now = self._unread, time.monotonic()
        self._unread = {stream: told.get(stream, 0.0) for stream in unusable}
        for stream, error in unusable.items():
            if now >= self._unread[stream]:
                self._unread[stream] = now + _REMIND_SECONDS
                _log.warning(
                    "stream %s cannot be read: %s", stream, error, extra={"action": "stream_failed", "stream": stream}
                )
        self._usable = [stream for stream in self._streams if stream not in unusable]
        if not self._usable:
            self._usable = None
            raise next(iter(unusable.values()))
        self._check_lanes()

    def _check_lanes(self) -> None:
        """Check each topic's lane count against the relay's. Runs periodically, since the relay may start later.

        Raises:
            SettingsError: The counts differ.
        """
        self._lanes_due = time.monotonic() + _LANES_SECONDS
        for topic in self._consumer.topics:
            ours = self._settings.lanes.get(topic, 1)
            for stream in {topic} if self._consumer.has_queues else {topic, f"{topic}:0"}:
                try:
                    info = self._transport.info(stream)
                except StreamUnusable:
                    continue
                theirs = info.lanes
                self._check_retention(info)
                if theirs is not None and theirs != ours and stream in streams_of(topic, theirs):
                    raise SettingsError(
                        f"OUTBOX_LANES: the relay spreads topic {topic} over {theirs} lanes, this consumer reads {ours}; "
                        "set the same for both"
                    )

    def _check_retention(self, info: StreamInfo) -> None:
        """Check that ledger retention covers an event's time in the outbox plus its time in the stream.

        Raises:
            SettingsError: The retention is too short.
        """
        needed = info.remember_seconds
        if needed is not None and self._settings.ledger_retention_days * _DAY < needed:
            raise SettingsError(
                f"CONSUMER_LEDGER_RETENTION_DAYS is {self._settings.ledger_retention_days}, but the relay's "
                f"OUTBOX_RETENTION_SECONDS is {info.keep_seconds} and its OUTBOX_STREAM_KEEP_SECONDS "
                f"{info.stays_seconds or 0}: an event that comes again could be applied again. The ledger must remember for a "
                f"day longer than the outbox keeps, and an hour longer than both together: {math.ceil(needed / _DAY)} days"
            )

    def _forget_names(self, names: Sequence[str] = ()) -> None:
        """Remove `names` and abandoned worker names from the group, unless they have pending deliveries."""
        for stream in self._streams:
            try:
                self._transport.forget_consumers(self._consumer.name, stream, _LEFT_SECONDS, names)
            except (GroupLost, StreamUnusable) as error:
                _log.debug("names stay in the group of stream %s: %s", stream, error)
            except TransportError as error:
                _log.debug("names stay in the groups: %s", error)
                return

    def _claim(self) -> list[Delivery]:
        if time.monotonic() < self._check_due or self._usable is None:
            return []
        if len(self._usable) < len(self._streams):
            self._open()
        started = time.monotonic()
        found, missing, more = self._recovery.claim(self._usable, self._pace.count)
        self._look_seconds += time.monotonic() - started
        if found or missing:
            self._observe(Claimed(self._consumer.name, len(found), missing))
            self._look_seconds = 0.0
        if not more:
            longest = max(self._settings.check_seconds, self._settings.claim_seconds / 4)
            pause = min(max(self._settings.check_seconds, self._look_seconds * _LOOK_PAUSE), longest)
            self._check_due, self._look_seconds = time.monotonic() + pause, 0.0
        return found

    def _claim_others(self) -> list[Delivery]:
        """Reclaim abandoned deliveries, deferring suspected poison messages. Does nothing while any are deferred."""
        return [] if self._suspects or self._too_many_waiting else self._set_aside(self._claim())

    def _lease(self) -> list[Delivery]:
        """Lease due events from PostgreSQL."""
        if time.monotonic() >= self._wake_due:
            self._wake_due = time.monotonic() + _WAKE_SECONDS
            self._processor.wake()
        if time.monotonic() < self._lease_due:
            return []
        suspects = self._lease_suspects and (self._idle or time.monotonic() >= self._lease_suspects_due)
        found, seconds = self._processor.due(self._lease_seconds, self._pace.count, suspects)
        if found:
            self._note.leased(found[0].lease)
            if found[0].starts > 1:
                self._lease_suspects_due = time.monotonic() + _SUSPECTS_SECONDS
        if not found:
            now, most = time.monotonic(), self._settings.check_seconds
            later = self._check_due if now < self._check_due <= now + most else now + most  # share one wake-up
            self._lease_due = later if seconds is None else min(later, now + max(seconds, 0.0))
        elif not self._idle and len(found) < self._pace.count:  # let due events accumulate
            self._lease_due = time.monotonic() + min(self._settings.check_seconds, _LEASE_SECONDS)
        return list(found)

    def _paused(self) -> bool:
        """Return whether the dead letter limit pauses processing. Also check the retry limit, which pauses reading."""
        settings = self._settings
        if time.monotonic() >= self._troubles_due:
            self._troubles_due = time.monotonic() + _TROUBLES_SECONDS
            limit = settings.dead_letter_limit
            dead, waiting = self._processor.count_failures(
                settings.dead_letter_window_seconds, limit, settings.max_waiting
            )
            before = self._too_many_dead, self._too_many_waiting
            self._too_many_dead, self._too_many_waiting = 0 < limit <= dead, waiting >= settings.max_waiting
            self._tell_troubles(before)
            self._observe(Paused(self._consumer.name, self._too_many_dead, self._too_many_waiting))
        return self._too_many_dead

    def _tell_troubles(self, before: tuple[bool, bool]) -> None:
        settings, name, now = self._settings, self._consumer.name, (self._too_many_dead, self._too_many_waiting)
        if now == before and (not any(now) or time.monotonic() < self._told_paused + _REMIND_SECONDS):
            return
        self._told_paused = time.monotonic()
        if self._too_many_dead:
            _log.error(
                "consumer %s is paused: %d dead letters within %g s (CONSUMER_DEAD_LETTER_LIMIT). See what is wrong with: consumer "
                "dead list %s; it goes on when they are requeued or discarded, or older",
                name, settings.dead_letter_limit, settings.dead_letter_window_seconds, name,
                extra={"action": "paused", "reason": "dead_letters"},
            )  # fmt: skip
        if self._too_many_waiting:
            _log.error(
                "consumer %s reads nothing new: %d events wait for another try (CONSUMER_MAX_WAITING)",
                name, settings.max_waiting, extra={"action": "paused", "reason": "waiting"},
            )  # fmt: skip
        if not any(now):
            _log.warning("consumer %s goes on", name, extra={"action": "paused", "reason": None})

    def _read(self) -> list[Delivery]:
        """Read new deliveries, blocking until other work is due.

        If work is already due, do not block at all: Redis checks blocking timeouts only ten times per second.
        """
        if self._usable is None:
            return []
        due = min(self._lease_due, self._wake_due, self._troubles_due)
        if not self._too_many_waiting:  # otherwise reclaiming is paused too
            due = min(0.0 if self._suspects else self._check_due, due)
        wait = min(self._settings.block_seconds, _STOP_SECONDS, max(0.0, due - time.monotonic()))
        if self._too_many_waiting:
            self._stopping.wait(max(0.001, wait))
            return []
        try:
            found = self._ahead.take() or self._read_from(self._usable, wait)
            self._is_more = len(found) >= self._pace.count
            return found
        except (GroupLost, StreamUnusable) as error:
            _log.warning(
                "consumer %s makes its groups again: %s", self._consumer.name, error, extra={"action": "group_lost"}
            )
            self._open()
            return []

    def _read_ahead(self, batch: int, rest: int) -> None:
        """Prefetch if there is a backlog and processing is fast enough that the deliveries will not wait long."""
        if self._is_more and not rest and batch > _AHEAD_OF and self._usable and not self._consumer.has_queues:
            streams, count = list(self._usable), self._pace.count
            self._ahead.begin(lambda: self._read_pages(streams, count, 0))

    def _read_from(self, streams: list[str], wait: float) -> list[Delivery]:
        """Read from all streams. If the read size is below the number of queues, try them round-robin first."""
        read, name = self._transport.read, self._consumer.name
        if self._consumer.has_queues and self._pace.count < len(streams):
            for _ in streams:
                streams.append(streams.pop(0))
                if found := read(name, self._name, streams[-1:], self._pace.count, 0):
                    return found
        return self._read_pages(streams, self._pace.count, wait)

    def _read_pages(self, streams: list[str], count: int, wait: float) -> list[Delivery]:
        """Read up to `count` deliveries per stream in pages, stopping after READ_BYTES."""
        found, size = list[Delivery](), 0
        while count > 0:
            try:
                page = self._transport.read(self._consumer.name, self._name, streams, min(count, _PAGE), wait)
            except (TransportError, GroupLost, StreamUnusable):
                if not found:
                    raise
                break  # keep the claimed deliveries; the next read handles the error
            decode_ahead(page)  # while it is in the CPU cache and another thread waits for PostgreSQL
            found += page
            size += bytes_of(page)
            if len(page) < min(count, _PAGE) or size > READ_BYTES:
                break
            count, wait = count - _PAGE, 0
        return found

    def _on_ledger(self, work: Callable[[psycopg.Connection[Any]], None]) -> None:
        try:
            with schemas.refusing_statement_pooling(), self._engine.connect() as connection:
                driver_connection(connection)
                connection.invalidate()  # reconnect to discard handlers' session settings
                connection = connection.execution_options(isolation_level="AUTOCOMMIT")
                raw = connection.connection.driver_connection
                assert isinstance(raw, psycopg.Connection)
                work(raw)
        except (psycopg.OperationalError, sqlalchemy.exc.OperationalError, sqlalchemy.exc.TimeoutError) as error:
            raise DatabaseUnavailable(f"PostgreSQL: {brief(error)}") from error

    def _check_ledger(self, raw: psycopg.Connection[Any]) -> None:
        settings = self._settings
        if not self._pooling_checked:
            self._check_prepared(raw)
        schemas.check_revision(raw, "consumer", settings.schema_name)
        try:
            self._ledger.make_partitions(raw, settings.ledger_partition_days, settings.ledger_partitions_ahead)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.warning(
                "cannot make partitions of the ledger, rows stay in the default one: %s",
                one_line(error), extra={"action": "partitions_denied"},
            )  # fmt: skip

    def _check_prepared(self, raw: psycopg.Connection[Any]) -> None:
        """Check that the engine's prepared statements are private to it.

        Raises:
            SettingsError: A pooler shares them between clients.
        """
        if raw.prepare_threshold is not None and schemas.shares_prepared(raw):
            raise SettingsError(
                "CONSUMER_PREPARE_THRESHOLD (prepare_threshold of an engine of yours): PostgreSQL is reached through a "
                "pooler that mixes up prepared statements of its clients, so that one could run another's. Unset it (an engine: None), "
                "or let the pooler keep them (PgBouncer 1.22 or newer with max_prepared_statements)"
            )
        self._pooling_checked = True

    def _look_after_retention(self) -> bool:
        """Record this consumer's retention requirements and purge expired rows. Return whether more may remain.

        Nothing is purged unless a stream reports the oldest event that its outbox can republish.

        Raises:
            SettingsError: See `_check_retention`. Nothing is recorded or purged.
        """
        left = {topic: self._left_by_relay(topic) for topic in self._consumer.topics}
        oldest = {topic: (info.oldest, info.margin_seconds) for topic, info in left.items()}
        more = False

        def work(raw: psycopg.Connection[Any]) -> None:
            nonlocal more
            new = self._ledger.remember(raw, self._settings.ledger_retention_days * _DAY, oldest)
            if not self._consumer.has_queues:
                self._welcome(new)
            if any(since is not None for since, _ in oldest.values()):
                more = self._forget_old(raw)

        self._on_ledger(work)
        return more

    def _welcome(self, topics: Iterable[str]) -> None:
        """Log the starting point for new topics, since events that all other groups finished may have been trimmed."""
        for topic in topics:
            with contextlib.suppress(TransportError):
                streams = streams_of(topic, self._settings.lanes.get(topic, 1))
                events = sum(self._transport.inspect(stream).length for stream in streams)
                _log.info(
                    "consumer %s reads topic %s for the first time, and begins with what is in its stream: %d events. Older ones "
                    "may be in the outbox; to get them: outbox replay --topic %s --group %s",
                    self._consumer.name, topic, events, topic, self._consumer.name,
                    extra={"action": "topic_begun", "topic": topic, "events": events},
                )  # fmt: skip

    def _left_by_relay(self, topic: str) -> StreamInfo:
        """Return the relay's metadata for the lane with the oldest events; lanes are trimmed independently.

        The result is empty unless the relay has reported an age for every lane that it publishes to.
        """
        left, unknown = list[StreamInfo](), False
        for stream in streams_of(topic, self._settings.lanes.get(topic, 1)):
            try:
                info = self._transport.info(stream)
            except StreamUnusable:
                unknown = True
                continue
            self._check_retention(info)
            if info.keep_seconds is not None:
                left.append(info)
        if unknown or any(info.oldest is None for info in left):
            return StreamInfo(None)
        return min(left, key=lambda info: info.oldest or 0, default=StreamInfo(None))

    def _forget_old(self, raw: psycopg.Connection[Any]) -> bool:
        """Purge a bounded amount of data that no consumer in the schema needs. Return whether more may remain."""
        letters, days = 0, self._settings.dead_letter_retention_days
        try:
            before = self._ledger.needed_since(raw, MARGIN_SECONDS)
            name, rows = self._ledger.drop_partition(raw, before), self._ledger.delete_old(raw, before, _DELETED)
            if days is not None:
                letters = self._ledger.delete_dead(raw, before, days, _DEAD_DELETED)
        except psycopg.errors.InsufficientPrivilege as error:
            _log.debug("the ledger keeps what is old: %s", error)
            return False
        if name or rows or letters:
            _log.info(
                "dropped %s of the ledger, %d old rows and %d dead letters", name or "no partition", rows, letters,
                extra={"action": "dropped_old", "dead_letters": letters},
            )  # fmt: skip
        return rows >= _DELETED or letters >= _DEAD_DELETED

    def _trim_side_streams(self) -> None:
        """Trim this consumer's replay streams, which are its own responsibility."""
        for topic in self._consumer.topics:
            with contextlib.suppress(TransportError):
                self._transport.inspect(side_stream(topic, self._consumer.name), keep_seconds=_SIDE_SECONDS)


def _prepare_threshold(settings: ConsumerSettings) -> int | Literal["direct"] | None:
    wanted = settings.prepare_threshold
    return "direct" if wanted is None else None if wanted == "never" else wanted


def _ages(items: Iterable[Item]) -> Iterator[float]:
    """Yield the seconds since each applied event was recorded or each job was due. Skips IDs other than UUIDv7."""
    now = time.time()
    for item in items:
        if item.outcome is APPLIED and item.event:
            number, due = item.event.id.int, item.event.run_at
            if number >> 76 & 0xF == 7:
                since = (number >> 80) / 1000
                yield max(0.0, now - (max(since, due.timestamp()) if due else since))


def _of_streams(deliveries: Iterable[Delivery]) -> list[Delivery]:
    """Return the deliveries pending in Redis, excluding those leased from PostgreSQL."""
    return [delivery for delivery in deliveries if not isinstance(delivery, LeasedRetry)]


def _worth_retrying(error: BaseException) -> bool:
    return isinstance(error, TransportError | DatabaseUnavailable) or is_database_unavailable(error)
