"""Tie a worker's acknowledgements to its database, so that a restore or a copy cannot lose events silently.

Before each acknowledgement, and at each periodic check, the worker commits a checkpoint and saves it in Redis. The
check compares the group's checkpoints with the database (see `takeover`) and opens a gap for the events that the
database may lack. A resting worker checks rarely, and stays active in between without committing.

Invariants:

* A checkpoint commits after the outcomes that it covers, so a database that has it also has them.
* A checkpoint is deleted from Redis only after a gap covers it, or in favor of a later commit in the same database.
* A position advances only while no checkpoint is foreign, and no outage hides one.
* A delivery is acknowledged without a checkpoint only if Redis denies it or its key has the wrong type. After any other
  failure, the stream is not read until a check has succeeded on it. The other streams continue.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

from consumer.ledger.checkpoints import Checkpoints, StoredCheckpoints
from consumer.ledger.gaps import Cause
from consumer.ledger.statements import Connection
from consumer.processing.gateway import Gateway
from consumer.worker.context import WorkerContext
from consumer.worker.restores.takeover import Comparison, ForeignActivity
from consumer.worker.subscription import Subscription
from outbox.errors import AccessDenied, DatabaseUnavailable, StaleConsumer, StreamUnusable, TransportError, WrongKeyType
from outbox.loggers import Logger
from outbox.postgres.connections import response_timeout
from outbox.scheduler import Timer
from outbox.telemetry import Paused
from outbox.telemetry.repeats import Throttle
from outbox.transport import Delivery, batch_number
from outbox.transport.naming import batch_source
from outbox.transport.redis.checkpoints import StreamCheckpoints

_log = Logger("consumer.worker")

#: Checks per takeover period.
CHECKS_PER_TAKEOVER = 3
#: Updates after which a worker switches to a new row. Under a long-lived snapshot, each update scans all old versions.
_CHECKPOINTS_PER_WRITER = 1000
#: Stored positions that one check refreshes. With a backlog, each makes Redis scan a batch, which takes milliseconds.
#: An older position only makes a gap longer.
_POSITIONS_PER_CHECK = 3
#: Interval for repeating the log message of a refusal, and for retrying streams whose checkpoints Redis rejects.
_REMIND_SECONDS = 60.0
#: Bytes of a batch label that are parsed, so that a number written by another client cannot overflow a bigint.
_LABEL_BYTES = 20

_Failures = dict[str, TransportError]  # by stream


class CheckpointWriter:
    """A sequence of checkpoints in one database.

    Attributes:
        seq: The latest checkpoint known to be committed.
        server: The server that committed it.
    """

    def __init__(self, gateway: Gateway, queries: Checkpoints, referenced: Collection[uuid.UUID]) -> None:
        self._gateway = gateway
        self._queries = queries
        self.id = uuid.uuid4()
        self.seq = 0
        self._attempted = 0  # the latest checkpoint that was sent, whether or not it committed
        self.server = gateway.query(self._queries.register, self.id, referenced)

    def advance(self, batches: Mapping[str, int]) -> bool:
        """Commit the next checkpoint. Return False if the database has lost the previous one."""
        self._attempted += 1  # a value whose reply was lost may have committed, and must not be reused
        server = self._gateway.query(self._queries.advance, self.id, self.seq, self._attempted, batches)
        if server is not None:
            self.seq = self._attempted
            self.server = server
        return server is not None

    def confirm(self, timeout_seconds: float) -> bool:
        """From any thread: commit the latest checkpoint again. Return False if that fails or the database lacks it."""
        seq = self.seq

        def rewrite(connection: Connection) -> bool:  # a server whose disk hangs may still answer a read
            with response_timeout(connection, timeout_seconds):
                return self._queries.advance(connection, self.id, seq, seq, {}) is not None

        try:
            return self._gateway.query(rewrite)
        except DatabaseUnavailable as error:
            _log.debug("cannot confirm the checkpoint: %s", error)
            return False


class Checkpointer:
    """Saves and verifies one worker's checkpoints.

    Args:
        on_gap: Called after a gap was opened.

    Attributes:
        is_replaced: During a handler, this worker cannot commit to its database, while another worker can.
        server: Identifies the PostgreSQL server and the database at the last completed check.
    """

    def __init__(self, context: WorkerContext, subscription: Subscription, on_gap: Callable[[], None]) -> None:
        self._group = context.consumer.name
        self._topics = context.consumer.topics
        self._takeover_seconds = context.settings.takeover_seconds
        self._read_stream_states = context.transport.look
        self._gateway = context.gateway
        self._pace = context.pace
        self._observe = context.observe
        self._gaps = context.gateway.ledger.gaps
        self._queries = Checkpoints(self._group, context.settings.schema_name)
        self._store = context.transport.checkpoints
        self._reports = context.transport.reports
        self._subscription = subscription
        self._on_gap = on_gap
        self.is_replaced = False
        self._writer: CheckpointWriter | None = None  # None until this worker is admitted
        self._batches: dict[str, int] = {}  # by `batch_source`, the newest batch whose last entry this worker finished
        self.server = ""
        self._has_lost_commits = False  # this worker saw its database lose commits, and has not yet taken over
        self._foreign = ForeignActivity()  # since this database was last admitted
        self._rejected: dict[str, Timer] = {}  # streams whose checkpoints Redis rejects, and when to try again
        self._touch_timer = Timer()  # `touch` takes a second connection, so each check postpones it
        self._stored_positions: dict[str, Timer] = {}  # by stream, when to refresh the position
        self._advanced: set[str] = set()  # streams with acknowledgements since their positions were read
        self._refusal_log = Throttle(_REMIND_SECONDS)

    def verify(self, *, has_unacknowledged: bool) -> None:
        """Verify the checkpoints. Call it `CHECKS_PER_TAKEOVER` times per takeover period.

        Raises:
            StaleConsumer: This database must not process events now.
            TransportError, DatabaseUnavailable: A server failed.
        """
        self._subscription.withhold(self._check(has_unacknowledged))
        self.is_replaced = False
        self._touch_timer.reset(self._takeover_seconds / CHECKS_PER_TAKEOVER)

    def stay_active(self) -> bool:
        """Stay active without a commit. Return False if a server has changed, or another worker has done something.

        Raises:
            TransportUnavailable, DatabaseUnavailable: A server failed.
        """
        writer = self._writer
        if not writer:
            return False
        stored = self._gateway.query(self._queries.load, [writer.id])
        if stored.server != self.server or stored.seqs.get(writer.id, -1) < writer.seq:
            return False
        return self._store.rest(self._group, self._subscription.published, writer.id, self._takeover_seconds)

    def save(self, deliveries: Collection[Delivery]) -> Collection[str]:
        """Commit a checkpoint and save it in the streams of the deliveries that are about to be acknowledged.

        Returns the streams in which that failed. Their deliveries must not be acknowledged.

        Raises:
            TransportError, DatabaseUnavailable, StaleConsumer: Acknowledge nothing.
        """
        for delivery in deliveries:
            label = delivery.fields.get(b"batch", b"")[:_LABEL_BYTES]  # only a batch's last entry has one
            if label and delivery.stream in self._subscription.published:  # a replay stream has its own numbers
                source = batch_source(delivery.stream)
                number = batch_number(label.decode(errors="replace")) or 0
                self._batches[source] = max(self._batches.get(source, 0), number)
        streams = {delivery.stream for delivery in deliveries}.difference(self._rejected)
        if not streams:
            return ()
        if not (self._writer and self._writer.advance(self._batches) and self._writer.server == self.server):
            self._check(has_unacknowledged=True)
        if not self._writer:
            return streams.difference(self._rejected)
        self._advanced |= streams
        return self._handle_errors(self._store.save(self._group, list(streams), self._writer.id, self._writer.seq))

    def touch(self) -> None:
        """From another thread: stay active during a slow handler, so that a copy cannot take over.

        Only a worker that can commit to its database is active. Otherwise it would keep out that database's successor.
        """
        writer = self._writer
        if not (writer and self._touch_timer.is_due()):
            return
        is_confirmed = writer.confirm(self._takeover_seconds)
        self.is_replaced = False
        if writer is not self._writer:  # the worker has left or taken over meanwhile
            return
        if is_confirmed:
            self._store.touch(self._group, self._subscription.streams, writer.id)
        else:
            self.is_replaced = self.has_active_peer()

    def has_active_peer(self) -> bool:
        """From any thread: return whether another worker has recently reached its database. Needs only Redis."""
        writer = self._writer  # read once, because the worker's thread may replace it
        own = writer.id if writer else None
        found = self._store.read(self._group, self._subscription.streams)
        return any(
            each.writer != own and each.idle_seconds < self._takeover_seconds
            for stream in found.values()
            if isinstance(stream, StreamCheckpoints)
            for each in stream.checkpoints
        )

    def mark_stopped(self) -> None:
        """Mark this worker as stopped, so that a restored database need not wait before it takes over."""
        writer = self._writer
        self._writer = None
        if writer:
            self._store.leave(self._group, self._subscription.streams, writer.id)

    def _check(self, has_unacknowledged: bool) -> _Failures:
        """Compare Redis with the database, open any gaps, and save a new checkpoint. Return the streams that failed."""
        self._gateway.query(self._gateway.ledger.restores.require_complete)
        # The order matters: each acknowledgement in `positions` has a checkpoint in `found`.
        positions = self._read_positions(self._take_due_positions())
        found, failed = self._read_checkpoints()
        if not found:
            return failed
        writers = {checkpoint.writer for stream in found.values() for checkpoint in stream.checkpoints}
        own = {self._writer.id} if self._writer else set()
        stored = self._gateway.query(self._queries.load, writers | own)
        if self._writer and stored.seqs.get(self._writer.id, -1) < self._writer.seq:
            self._writer = None
            self._has_lost_commits = True
        is_joining = not (self._writer or self._has_lost_commits)
        comparison = Comparison.of(found.values(), stored, self._takeover_seconds, is_joining)
        if not self._has_lost_commits:  # a database that lost this worker's own commits was restored, not copied
            self._admit(comparison, stored)

        takes_over = self._has_lost_commits or (bool(comparison.foreign) and not comparison.is_contested)
        if takes_over:
            self._take_over(stored)
        elif has_unacknowledged and self.server != stored.server:  # a promoted standby may lack those outcomes
            self._open_gaps(self._subscription.published, stored, "unverified")
        else:
            lost = [name for name, stream in found.items() if not stream.is_complete]
            self._open_gaps([name for name in lost if name in stored.positions], stored, "unverified")
        self._rejoin([name for name, stream in found.items() if stream.dropped], stored)
        if stored.refusal:
            self._gateway.query(self._queries.clear_refusal)

        writer = self._writer
        if writer is None or writer.seq >= _CHECKPOINTS_PER_WRITER:
            writer = CheckpointWriter(self._gateway, self._queries, writers)
        if not writer.advance(self._batches) or writer.server != stored.server:
            raise DatabaseUnavailable("PostgreSQL: the server changed while the checkpoints were being verified")
        self._writer = writer
        self.server = writer.server
        self._has_lost_commits = False
        obsolete = {each for each in comparison.known if each.writer != writer.id and not comparison.is_active(each)}
        if takes_over:  # the new gaps cover them
            obsolete.update(comparison.foreign)
        replaced = {
            name: replace(stream, checkpoints=[each for each in stream.checkpoints if each in obsolete])
            for name, stream in found.items()
        }
        errors = self._store.save_verified(self._group, replaced, writer.id, writer.seq)
        unsaved = self._handle_errors(errors)
        verified = {name: positions[name] for name in positions if name in found and name not in errors}
        if verified and not (comparison.foreign or failed):
            self._gateway.query(self._queries.save_positions, verified, writer.id, writer.seq)
            for name in verified:
                self._stored_positions.setdefault(name, Timer()).reset(self._takeover_seconds)
        return failed | unsaved

    def _take_due_positions(self) -> list[str]:
        """Return the streams whose positions to read: all that this worker has not stored, and the most outdated.

        A resting worker checks rarely, so it reads all that have advanced. Producers learn the outcomes from them.
        """
        timers = self._stored_positions
        published = self._subscription.published
        due = [name for name in published if name in timers and timers[name].is_due()]
        for name in sorted(due, key=lambda name: timers[name].due_at)[:_POSITIONS_PER_CHECK]:
            del timers[name]
        if self._pace.is_resting:
            for name in self._advanced:
                timers.pop(name, None)
        streams = [name for name in published if name not in timers]
        self._advanced.difference_update(streams)
        return streams

    def _read_positions(self, streams: list[str]) -> dict[str, str | None]:
        """Return the batch through which the group has acknowledged each stream, or None where that is unknown."""
        positions: dict[str, str | None] = {}
        if not streams:
            return positions
        for stream, state in self._read_stream_states(streams).items():
            if not isinstance(state, TransportError):  # reading the stream reports the error
                group = next((group for group in state.groups if group.name == self._group), None)
                if group and group.acked is not None and group.basis and not state.missing:
                    positions[stream] = f"{group.acked}/{group.basis}"
                else:
                    positions[stream] = None
        return positions

    def _read_checkpoints(self) -> tuple[dict[str, StreamCheckpoints], _Failures]:
        """Return the checkpoints, and the streams that failed. Raise an error if too few remain for a comparison."""
        streams = [name for name in self._subscription.streams if self._rejected.get(name, Timer()).is_due()]
        replies = self._store.read(self._group, streams)
        failed = self._handle_errors({name: each for name, each in replies.items() if isinstance(each, TransportError)})
        found = {name: reply for name, reply in replies.items() if isinstance(reply, StreamCheckpoints)}
        for name in found:
            self._rejected.pop(name, None)
        # A resting worker stays active only in the published streams, so admission needs one of those.
        sufficient = streams if self._writer else self._subscription.published
        if failed and found.keys().isdisjoint(sufficient):
            raise next(iter(failed.values()))
        return found, failed

    def _admit(self, comparison: Comparison, stored: StoredCheckpoints) -> None:
        """Raise `StaleConsumer` unless this database may process events."""
        is_blocked = comparison.is_contested and not (self._writer and comparison.has_precedence)
        if not (is_blocked or comparison.is_refused):
            self._foreign = ForeignActivity()
            return
        self._writer = None
        is_copy = self._foreign.observe(comparison.foreign, stored) and not comparison.has_precedence
        if is_copy:
            if comparison.refusal and not comparison.is_refused:  # that conflict has ended, and this is a new one
                self._gateway.query(self._queries.clear_refusal)
            self._gateway.query(self._queries.refuse, self._subscription.published)
        self._refuse(is_copy or comparison.is_refused, comparison.is_refused_permanently)

    def _refuse(self, is_copy: bool, is_permanent: bool) -> NoReturn:
        error = StaleConsumer(self._group, is_copy=is_copy, is_permanent=is_permanent)
        # Wake the other database's workers: they must now commit to stay active.
        self._store.touch(self._group, self._subscription.published, uuid.UUID(int=0))
        self._observe(Paused(self._group, dead_letters=False, waiting=False, copy=is_copy))
        if is_copy:
            with suppress(TransportError):
                self._reports.write_refusal(self._group, self._topics)
        if is_copy and self._refusal_log.allows():
            _log.error("%s", error, extra={"action": "copy_refused"})
        raise error

    def _take_over(self, stored: StoredCheckpoints) -> None:
        self._stored_positions.clear()  # the database may have lost them
        self._open_gaps(self._subscription.published, stored, "restored")
        _log.warning(
            "the database of consumer %s lacks commits that its group has acknowledged, after a restore, a failover "
            "or the use of another database; the missing events are requested from the outbox. "
            "Follow the progress with: consumer gaps list %s",
            self._group,
            self._group,
            extra={"action": "database_restored"},
        )

    def _rejoin(self, streams: Collection[str], stored: StoredCheckpoints) -> None:
        """Request the events that were trimmed from these streams while their group was dropped."""
        if not streams:
            return
        self._subscription.open()  # first, so that nothing after the gaps can be trimmed
        self._open_gaps(streams, stored, "restored")
        _log.warning(
            "consumer %s has returned after its group was dropped from %s; the events that it missed are requested "
            "from the outbox. Follow the progress with: consumer gaps list %s",
            self._group,
            ", ".join(streams),
            self._group,
            extra={"action": "group_rejoined"},
        )

    def _open_gaps(self, streams: Collection[str], stored: StoredCheckpoints, cause: Cause) -> None:
        for stream in streams:
            self._gateway.query(self._gaps.open, stream, stored.positions.get(stream), cause)
            self._on_gap()

    def _handle_errors(self, errors: Mapping[str, TransportError]) -> _Failures:
        """Classify the errors of a checkpoint request, and return those of the streams that must not be read.

        A server's failure is raised. A stream whose checkpoints Redis rejects continues without them.
        """
        outage = next((error for error in errors.values() if not isinstance(error, StreamUnusable)), None)
        if outage:
            raise outage
        rejected = {name: error for name, error in errors.items() if isinstance(error, AccessDenied | WrongKeyType)}
        if rejected and not self._rejected:
            stream, error = next(iter(rejected.items()))
            _log.warning(
                "cannot store checkpoints for stream %s, so a restored or copied database is not detected: %s. "
                "If Redis uses ACLs, reapply the output of: outbox acl",
                stream,
                error,
                extra={"action": "checkpoints_denied", "stream": stream},
            )
        for name in rejected:
            self._rejected.setdefault(name, Timer()).reset(_REMIND_SECONDS)
        return {name: error for name, error in errors.items() if name not in rejected}
