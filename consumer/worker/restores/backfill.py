"""Apply the relay's replies to gaps. Each reply advances a gap by one page.

* A stream's gap is republished to the replay stream if its cause is ``restored`` (the database lost commits, or the
  group was dropped) or ``late`` (the consumer began to read after the stream was trimmed, and needs earlier events).
* An ``unverified`` gap is only compared with the ledger, and becomes ``restored`` if an event is missing.
* A queue's gap is compared too. Missing jobs may have had outside effects, so they are dead-lettered instead of run.
* A ``skipped`` gap is counted once. With ``start="latest"``, its events after the start are republished instead.
* A snapshot replaces the skipped or expired events of a kept copy, so its topic keeps such a gap only for a handler.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Literal

from consumer.ledger import Connection, DeadLetter
from consumer.ledger.dead_letters import RESTORED, pending_retry
from consumer.ledger.gaps import ExpiredRange, Gap
from consumer.worker.context import WorkerContext
from consumer.worker.subscription import Subscription
from outbox.errors import UndecodableEntry
from outbox.loggers import Logger
from outbox.postgres import isolation
from outbox.transport import Delivery, Marker, is_queue, topic_of
from outbox.transport.naming import replay_stream_of
from outbox.transport.redis.backfill import BackfillReply, BackfillRequest

_log = Logger("consumer.worker")

_JOB_ERROR = (
    "the job finished earlier, but the restored database has no record of it; "
    "check its outside effects, then requeue or discard it"
)
_LOGGED_IDS = 20
#: For the ledger rows of missing jobs. Short, because the worker fetches nothing meanwhile and a later poll retries.
_LOCK_TIMEOUT_SECONDS = 0.25

#: What became of the stream entries that a reply relies on. If they are lost, the request must be repeated.
_EntryState = Literal["processed", "processing", "lost"]


def mode_of(gap: Gap) -> Literal["publish", "list", "count"]:
    """Return the `BackfillRequest.mode` for a gap."""
    if gap.state == "skipped":
        return "count"
    if gap.cause == "unverified" or is_queue(gap.stream):
        return "list"
    return "publish"


class Backfiller:
    """Builds the request for a page, checks that the page has been processed, and stores the result."""

    def __init__(
        self, context: WorkerContext, subscription: Subscription, start_time_of: Callable[[str], int | None]
    ) -> None:
        self._consumer = context.consumer
        self._transport = context.transport
        self._ledger = context.gateway.ledger
        self._start_time_of = start_time_of
        self._subscription = subscription
        self._copied_topics = {copy.topic for copy in context.consumer.copies}
        handlers = context.consumer.handler_table.entries
        #: The topics of the application's handlers. None stands for those that name no topic.
        self._handled_topics = {topic for (topic, _), handler in handlers.items() if not handler.copy}

    def request(self, connection: Connection, gap: Gap) -> BackfillRequest:
        """Return the request for a gap's next page."""
        start, newest_batch, absent_seconds = self._ledger.gaps.bounds(connection, gap)
        return BackfillRequest(
            id=gap.request,
            mode=mode_of(gap),
            after=gap.after,
            through=gap.through,
            remainder=gap.remainder,
            wanted=gap.sample,
            start=start,
            newest_batch=newest_batch,
            absent_seconds=absent_seconds,
            start_ms=self._start_time_of(gap.stream),
        )

    def apply(self, connection: Connection, gap: Gap, reply: BackfillReply) -> bool:
        """Update or close the gap. Return False if the page is still being processed.

        Raises:
            psycopg.errors.LockNotAvailable: Another session has locked the gap or the page's ledger rows.
        """
        mode = mode_of(gap)
        if mode == "count" and reply.honors_start and (reply.events or gap.through is None):
            self._ledger.gaps.reopen_skipped(connection, gap)
        elif mode == "count":
            state = self._estimate_state(gap, reply)
            if state == "processed":
                self._store_count(connection, gap, reply)
            elif state == "lost":
                self._ledger.gaps.update(connection, gap, progress=False)
            else:
                return False
        elif mode == "list":
            self._compare(connection, gap, reply)
        else:
            state = self._page_state(gap, reply)
            if state == "processed":
                self._advance(connection, gap, reply)
            elif state == "lost":
                self._ledger.gaps.update(connection, gap, progress=False)
            else:
                return False
        return True

    def _page_state(self, gap: Gap, reply: BackfillReply) -> _EntryState:
        if reply.marker is None:
            return "processed"
        name = self._consumer.name
        published = Marker.parse(reply.marker)
        state = self._transport.inspect(replay_stream_of(gap.stream, name), groups=[name], keep_seconds=0)
        found = state.marker
        if state.missing or not found or not published or found.seq < published.seq:
            return "lost"
        if found.token.partition("-")[0] != published.token.partition("-")[0]:  # the stream was recreated
            return "lost"
        acked = next((group.acked or 0 for group in state.groups if group.name == name), 0)
        return "processed" if acked >= published.seq else "processing"

    def _estimate_state(self, gap: Gap, reply: BackfillReply) -> _EntryState:
        """A count without a known boundary is an estimate, which includes entries that the group has yet to process."""
        if gap.through is not None or not reply.events:
            return "processed"
        state = self._transport.inspect(gap.stream)
        published = Marker.parse(reply.marker or "")
        if published and (state.marker is None or state.marker.seq < published.seq):
            return "lost"
        group = next((group for group in state.groups if group.name == self._consumer.name), None)
        if group is None or state.missing:  # the worker recreates the group, and the relay replaces the entries
            return "processing"
        if gap.guards_start:  # the group processes nothing before the count
            return "processed"
        if (group.pending or group.undelivered) and (group.acked or 0) < reply.through:
            return "processing"
        return "processed"

    def _expected(self, gap: Gap, reply: BackfillReply) -> list[uuid.UUID]:
        """Return the listed events that leave a ledger row."""
        table = self._consumer.handler_table
        topic = topic_of(gap.stream)
        return [event_id for event_id, event_type in reply.listed if table.leaves_ledger_row(topic, event_type)]

    def _handled(self, gap: Gap, reply: BackfillReply) -> list[uuid.UUID]:
        """Return the listed events that a handler of the application would receive."""
        find = self._consumer.handler_table.find
        topic = topic_of(gap.stream)
        return [event_id for event_id, type in reply.listed if (handler := find(topic, type)) and not handler.copy]

    def _is_read_for_copy(self, gap: Gap) -> bool:
        """Whether the topic has a kept copy, and any handlers are declared for, or may belong to, another topic."""
        topic = topic_of(gap.stream)
        if topic not in self._copied_topics or topic in self._handled_topics:
            return False
        return not (None in self._handled_topics and self._copied_topics.issuperset(self._consumer.topics))

    def _store_count(self, connection: Connection, gap: Gap, reply: BackfillReply) -> None:
        sample = self._expected(gap, reply)
        has_only_copies = bool(self._copied_topics) and not self._handled_topics
        will_be_backfilled = gap.stream in self._subscription.joined  # see `GapTracker._load`
        if not reply.events or has_only_copies:
            has_skipped = False
        elif self._is_read_for_copy(gap) and not will_be_backfilled:
            sample = self._handled(gap, reply)
            has_skipped = bool(self._ledger.gaps.unprocessed(connection, sample))
        elif gap.through is None:  # without a known boundary the count is an estimate, which the sample must confirm
            has_skipped = bool(self._ledger.gaps.unprocessed(connection, sample))
        else:
            has_skipped = bool(reply.listed)
        if has_skipped:
            counted = replace(gap, through=reply.through, events=reply.events, sample=sample)
            self._ledger.gaps.update(connection, counted, progress=True)
        else:
            self._ledger.gaps.close(connection, gap)

    def _compare(self, connection: Connection, gap: Gap, reply: BackfillReply) -> None:
        missing = self._ledger.gaps.unprocessed(connection, self._expected(gap, reply))
        if missing and reply.entries:
            stored = self._dead_letter(connection, gap.stream, reply.entries, set(missing))
            missing = [event_id for event_id in missing if event_id not in stored]
        if not missing:
            self._advance(connection, gap, reply)
        elif is_queue(gap.stream):  # request the same page with the jobs' fields
            self._ledger.gaps.update(connection, replace(gap, cause="restored", sample=missing), progress=True)
        else:
            self._ledger.gaps.update(connection, replace(gap, cause="restored", through=None), progress=True)

    def _dead_letter(
        self, connection: Connection, queue: str, entries: Sequence[dict[bytes, bytes]], missing: set[uuid.UUID]
    ) -> set[uuid.UUID]:
        """Dead-letter the missing jobs among `entries`, and return their IDs."""
        letters = {}
        for fields in entries:
            job_id = uuid.UUID(fields[b"id"].decode())
            delivery = Delivery(queue, str(job_id), fields)
            try:
                event = delivery.event()
            except UndecodableEntry:  # it never ran, and has no ledger row
                letters[job_id] = DeadLetter(delivery, None, "undecodable", "the job cannot be decoded", 1)
            else:
                letters[job_id] = DeadLetter(delivery, event, RESTORED, _JOB_ERROR, 1)
        letters = {job_id: letter for job_id, letter in letters.items() if job_id in missing}
        with isolation.transaction(connection):
            inserted: set[uuid.UUID] = set()
            if letters:
                inserted = self._ledger.processed.insert(connection, letters, _LOCK_TIMEOUT_SECONDS)
            # The on_dead callback needs a handler's transaction, so a worker stores those dead letters later.
            is_observed = self._consumer.observes_dead_letters
            pending = [i for i in letters if i in inserted and letters[i].event and is_observed]
            dead = [i for i in letters if i in inserted and i not in pending]
            self._ledger.processed.mark(connection, dead, "dead")
            self._ledger.dead_letters.insert(connection, [letters[i] for i in dead])
            if pending:
                self._ledger.processed.mark(connection, pending, "waiting")
                self._ledger.retries.schedule(connection, [pending_retry(letters[i]) for i in pending])
        if inserted:
            _log.error(
                "%d finished jobs of %s are missing from the restored database and were dead-lettered (%s). "
                "Check their outside effects, then requeue or discard them: consumer dead list %s --reason %s",
                len(inserted),
                queue,
                ", ".join(sorted(map(str, inserted))[:_LOGGED_IDS]) + (", …" if len(inserted) > _LOGGED_IDS else ""),
                self._consumer.name,
                RESTORED,
                extra={"action": "jobs_unconfirmed", "stream": queue, "jobs": len(inserted)},
            )
        return set(letters)

    def _refill_copy(self, connection: Connection, gap: Gap) -> None:
        topic = topic_of(gap.stream)
        if topic not in self._copied_topics:
            return
        self._ledger.gaps.refill_copy(connection, topic)
        _log.warning(
            "consumer %s may lack events of %s that the outbox no longer retains, so it fills the topic's copy again. "
            "That does not replace events of other types",
            gap.consumer,
            gap.stream,
            extra={"action": "gap_expired", "stream": gap.stream},
        )

    def _advance(self, connection: Connection, gap: Gap, reply: BackfillReply) -> None:
        gaps = self._ledger.gaps
        expired = None
        # Report expired events after a restore, and for an unverified gap only if their expiry is certain. A consumer
        # that began to read after trimming (the cause "late") asks only for the events that are still retained.
        if reply.expired and (gap.cause == "restored" or (gap.cause, reply.expired) == ("unverified", "certain")):
            self._refill_copy(connection, gap)  # before the gap advances, so that a crash cannot lose the refill
            if not self._is_read_for_copy(gap):
                expired = ExpiredRange(gap.after, reply.retained_since)
        if reply.acknowledged:
            gaps.save_acknowledged(connection, gap.stream, reply.acknowledged)
        if reply.done:
            was_current = gaps.close(connection, gap, expired)
        else:
            following = replace(gap, after=reply.after, through=reply.through, events=reply.events, sample=[])
            was_current = gaps.update(connection, following, progress=reply.after != gap.after, expired=expired)
        if was_current and reply.done and gap.cause != "unverified":
            _log.info(
                "consumer %s has finished the backfill of stream %s",
                gap.consumer,
                gap.stream,
                extra={"action": "gap_closed", "stream": gap.stream, "cause": gap.cause},
            )
