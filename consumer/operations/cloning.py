"""Give a new consumer the state of a stopped one, in its database, in Redis and in the outbox.

`consumer.ledger.cloning` states the invariants of the rows. In addition:

* Nothing changes until the relays have replied. With a wrong Redis, the command would not see the running workers.
* Workers are looked for again after the pauses have committed. One that starts later reads its pause first.
* The new group is never ahead of the old one, and the ledger deduplicates whatever lies between them.
* The clone finishes only after each relay has declared the new group. The outbox then keeps its events, and publishes
  them again if Redis loses them.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from consumer.ledger import Connection, Ledger
from consumer.ledger.checkpoints import Checkpoints
from consumer.ledger.cloning import Cloning, is_clone, unfinished_clone
from consumer.ledger.gaps import pending_streams
from consumer.ledger.outboxes import KnownOutboxes
from consumer.ledger.owners import find_refused
from consumer.ledger.pauses import Pauses
from outbox import clock
from outbox.errors import SettingsError, TransportError
from outbox.transport import CONSUMER_NAME, Router, is_queue, topic_of
from outbox.transport.naming import outbox_of, replay_stream_of
from outbox.transport.redis.backfill import BackfillRequest

#: Time limit for the relays' replies. A resting relay polls every five seconds by default.
_RELAY_SECONDS = 60.0
_POLL_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class Plan:
    """What a clone will copy.

    Attributes:
        rows: The old consumer's rows in each table that can be large.
        is_repeated: An earlier attempt was interrupted.
    """

    streams: list[str]
    rows: dict[str, int]
    is_repeated: bool


class Clone:
    """The clone of one consumer. The connection must use autocommit.

    Args:
        wait: Called between the polls for the relays' replies.
    """

    def __init__(
        self,
        connection: Connection,
        transport: Router,
        old: str,
        new: str,
        schema: str = "public",
        wait: Callable[[], object] = lambda: time.sleep(_POLL_SECONDS),
    ) -> None:
        self._connection = connection
        self._transport = transport
        self._old = old
        self._new = new
        self._schema = schema
        self._wait = wait
        self._ledger = Ledger(old, schema)
        self._queries = Cloning(old, new, schema)

    def plan(self) -> Plan | None:
        """Check that the clone is possible, without changing anything. Return None if it has already finished.

        Raises:
            SettingsError: The clone is refused.
        """
        self._check_names()
        if missing := self._queries.missing_privileges(self._connection):
            raise SettingsError(
                f"this role lacks {', '.join(missing)}. Use the operator's role, and apply the output of "
                "`consumer roles` again"
            )
        self._ledger.restores.require_complete(self._connection)
        streams = self._streams()
        self._require_same_environment(streams)
        new_pause = Pauses(self._new, self._schema).current(self._connection)
        is_repeated = unfinished_clone(self._new, new_pause) == self._queries.command
        if not is_repeated:
            if not is_clone(new_pause) and self._queries.is_exact_copy(self._connection):
                return None
            self._require_unused_name(streams)
        self._require_stopped()
        self._require_copyable(streams)
        return Plan(streams, self._queries.count(self._connection), is_repeated)

    def run(self, plan: Plan) -> Iterator[int]:
        """Make the clone, and yield the number of rows copied so far after each step.

        Raises:
            SettingsError: A worker has started, the old consumer has changed, or a relay does not reply. The clone may
                then be unfinished, as after any other error, and can be repeated.
        """
        self._ask_relays(plan.streams)
        self._require_same_environment(plan.streams)  # the relays may have refilled an empty Redis
        self._require_stopped()  # the operator may have taken a while to confirm
        if not plan.is_repeated:
            self._require_unused_name(plan.streams)
        attempt = self._queries.begin(self._connection, is_repeated=plan.is_repeated)
        self._require_stopped()
        streams = self._streams()
        self._require_copyable(streams)
        yield 0
        streams = [stream for stream in streams if self._transport.streams.clone_group(self._old, self._new, stream)]
        # A worker that started too early has left checkpoints, whose rows are gone. They would look like a restore.
        self._transport.checkpoints.delete(self._new, [replay_stream_of(stream, self._new) for stream in streams])
        self._ask_relays(streams, clone_of=self._old)
        self._report(streams)
        yield 0
        for _ in self._queries.delete_pages(self._connection, attempt):
            yield 0
        copied = 0
        for rows in self._queries.copy_pages(self._connection, attempt):
            copied += rows
            yield copied
        self._require_stopped()
        self._queries.finish(self._connection, attempt)

    def _check_names(self) -> None:
        for name in (self._old, self._new):
            if not CONSUMER_NAME.fullmatch(name):
                raise SettingsError(
                    f"consumer name: must match {CONSUMER_NAME.pattern}, got {name!r}; "
                    "use the name passed to Consumer(…)"
                )
        if self._old == self._new:
            raise SettingsError("the new name must differ from the old one")

    def _streams(self) -> list[str]:
        """Return the lanes of the old consumer's topics, in every outbox that has not been retired."""
        topics = self._ledger.retention.registered_starts(self._connection)
        if not topics:
            raise SettingsError(
                f"consumer {self._old!r} is not registered in schema {self._schema!r} of database "
                f"{self._connection.info.dbname!r}. Check the name, and set DATABASE_URL to the consumer's database"
            )
        if any(map(is_queue, topics)):
            raise SettingsError(
                f"consumer {self._old} runs jobs, and cannot be cloned: a queue has only one consumer, whose name is "
                "part of its schedules' runs and unique calls. Keep the name. To move a task, give it another queue"
            )
        outboxes = KnownOutboxes(self._old, self._schema).all(self._connection)
        retired = {(outbox.topic, outbox.name) for outbox in outboxes if outbox.retired}
        streams = {*self._positions(), *(stream for outbox in outboxes for stream in outbox.streams)}
        return sorted(
            stream
            for stream in streams
            if topic_of(stream) in topics and (topic_of(stream), outbox_of(stream) or "") not in retired
        )

    def _positions(self) -> dict[str, str | None]:
        return dict(Checkpoints(self._old, self._schema).load(self._connection, []).positions)

    def _require_same_environment(self, streams: list[str]) -> None:
        """Refuse a Redis whose streams another outbox publishes, or only another database has read."""
        replies = self._transport.checkpoints.read(self._old, streams).values()
        found = [reply for reply in replies if not isinstance(reply, TransportError)]
        writers = {checkpoint.writer for stream in found for checkpoint in stream.checkpoints}
        known = Checkpoints(self._old, self._schema).load(self._connection, writers).seqs
        if (writers and not known) or find_refused(self._connection, self._transport, self._old, self._schema):
            raise SettingsError(
                f"consumer {self._old} has not used this Redis together with this database. Check DATABASE_URL, "
                "REDIS_URL and OUTBOX_KEY_PREFIX. If a server was restored or replaced, first run the consumer with it"
            )

    def _require_unused_name(self, streams: list[str]) -> None:
        if tables := self._queries.tables_of_new(self._connection):
            advice = "It is no longer registered, so do not start it. Choose"
            if "consumer_retention" in tables:
                advice = "If it is a finished clone, nothing remains to be done. Otherwise choose"
            raise SettingsError(
                f"consumer {self._new} already has state, in {', '.join(tables)}. {advice} a name that was never used"
            )
        for stream in streams:
            if self._transport.streams.has_group(self._new, stream):
                raise SettingsError(
                    f"consumer {self._new} already has state: a group in stream {stream}, which may belong to another "
                    "service. Choose a name that was never used"
                )

    def _require_stopped(self) -> None:
        """A subscription reveals a worker even if it is frozen or Redis was emptied. Checkpoints need no Pub/Sub."""
        names = self._old, self._new
        active = self._transport.checkpoints.count_workers(dict.fromkeys(names, self._streams()))
        for name in names:
            if active.get(name) or self._transport.presence(name, uuid.uuid4()).count_subscribers():
                raise SettingsError(
                    f"consumer {name} is running. Stop its workers, and repeat: {self._queries.command}. "
                    "A worker that was killed counts as running for 15 seconds"
                )

    def _require_copyable(self, streams: list[str]) -> None:
        """Refuse the states in which a copy would repeat or omit something."""
        pause = Pauses(self._old, self._schema).current(self._connection)
        if pause and is_clone(pause) and pause.by != self._queries.command:
            raise SettingsError(f"another clone is unfinished. First repeat: {pause.by}")
        remedy = f"Run consumer {self._old} until it has finished them, and repeat: {self._queries.command}"
        if count := self._queries.awaiting_callback(self._connection):
            raise SettingsError(f"{count:,} dead letters await on_dead, which both consumers would call. {remedy}")
        for stream in sorted({replay_stream_of(stream, self._old) for stream in streams}):
            state = self._transport.inspect(stream)
            group = next((group for group in state.groups if group.name == self._old), None)
            if (group.pending or group.undelivered) if group else state.length:
                raise SettingsError(f"stream {stream} has events that were replayed only to {self._old}. {remedy}")

    def _ask_relays(self, streams: list[str], clone_of: str | None = None) -> None:
        """Wait for a reply from the relay of each stream that has had events.

        With `clone_of`, the relay first stores the new group's progress. Otherwise it only counts an empty range.
        """
        channel = self._transport.backfills
        positions = self._positions()
        waiting = [stream for stream in streams if positions.get(stream) or self._transport.inspect(stream).marker]
        request = BackfillRequest(id=uuid.uuid4(), mode="count", through=0, clone_of=clone_of)
        deadline = clock.monotonic() + _RELAY_SECONDS
        while waiting:
            if clock.monotonic() > deadline:
                raise SettingsError(
                    f"no relay has replied for {', '.join(waiting)}, so the outbox may not keep the events that "
                    f"{self._new} needs. Check REDIS_URL and OUTBOX_KEY_PREFIX, start the relay, "
                    f"and repeat: {self._queries.command}"
                )
            for stream in waiting:
                channel.send(self._new, stream, request)
            self._wait()
            waiting = [stream for stream in waiting if not channel.reply_to(self._new, stream, request.id)]

    def _report(self, streams: list[str]) -> None:
        """Report as a worker would, so that an outbox that appears later, or has a backfill to serve, waits too."""
        reports = self._transport.reports
        reports.write(self._new, sorted(set(map(topic_of, streams))), (), None)
        reports.write_pending_gaps(self._new, pending_streams(self._ledger.gaps.all(self._connection)))
