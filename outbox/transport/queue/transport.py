"""Reliable job queues on Redis and Valkey lists. Each job is run by one worker of a pool.

Invariants:

* Each job transition is one script and uses the server's clock; queue.lua lists the keys. When memory is full, draining
  still works and additions are rejected atomically.
* Each claim has a token, which is part of the receipt (``id:token``). A worker with a stale token changes nothing.
* A queue has one group, because two ledgers would run a job twice.
* No command blocks on the server. Idle workers subscribe to the queue's ``:wake`` channel and also poll once per
  second, so a lost notification delays a job by at most a second.
* Lost keys or job data are reported as missing, and the relay republishes the jobs outstanding in PostgreSQL.
* The invariants of `outbox.transport.redis.relayed` also apply.

Reasons for the layout:

* Pub/Sub wakes workers because BLMOVE leaves an interval before the claim, and fails when memory is full.
* ``:processing`` is a hash because removal from a list takes linear time. A set lists all queues, to avoid SCAN.
* Outstanding jobs are also counted and indexed by batch. A mismatch reveals data loss, and the lowest batch gives the
  consumer's progress. The ready lists are verified only during a repair, because that reads them in full.
* The relay adds finished jobs again, because a restore may have lost their effects. ``enqueue`` skips every known ID.
* Histories are bounded and omit payloads, so that acknowledging frees memory and abandoned jobs leave nothing behind.
* Results are also bounded by bytes, and the relay drops them when memory is short, because nothing else would.
* A released job returns to the head of its list. One that was started twice may crash its process, and runs alone.
"""

from __future__ import annotations

import heapq
import logging
import uuid
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final

import redis

from outbox import clock
from outbox.envelope import QUEUE_PREFIX, Event, wire
from outbox.errors import AccessDenied, TransportError, WrongKeyType
from outbox.loggers import Logger
from outbox.transport.naming import Namespace, qualified
from outbox.transport.queue.bulk import BulkJobs
from outbox.transport.queue.claims import RECLAIM_LIMIT, QueueClaims
from outbox.transport.queue.codec import (
    encode_outcomes,
    job_row,
    parse_job_state,
    parse_queue_state,
    parse_stream_state,
    split_receipt,
)
from outbox.transport.queue.delays import QueueDelays
from outbox.transport.queue.reader import QueueReader
from outbox.transport.queue.registry import QueueRegistry
from outbox.transport.queue.scripts import GROUP, INSPECT, PUBLISH, SETTLE, QueueScripts
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.relayed import RelayedTransport
from outbox.transport.redis.replies import raise_unless_recoverable
from outbox.transport.redis.scripts import packed
from outbox.transport.redis.servers import Server
from outbox.transport.reports import ConsumerReports
from outbox.transport.types import Claim, Delivery, JobState, QueueState, Settled, StreamState, Wait, or_raise
from outbox.transport.workers import WorkerRegistry

_log = Logger("outbox.transport.list")

#: Job IDs retained per queue in each of its two histories: completed, and all other outcomes.
KEPT: Final = 1000
#: Delay before a failed reclaim is retried.
_RECLAIM_RETRY_SECONDS = 1.0
_COMPLETED = Settled("completed")


class ListTransport(RelayedTransport):
    """Queues on Redis 7.0 or newer, or Valkey, standalone or clustered.

    `job`, `jobs`, `cancel` and `queues` cover every outbox, unless `select_namespace` has selected one.

    Args:
        claim_seconds: Time until a claim expires unless renewed.
        kept: Job IDs retained per queue in each of its two histories: completed, and all other outcomes.
    """

    _PUBLISH = PUBLISH

    def __init__(
        self,
        client: redis.Redis | Server | Cluster,
        prefix: str = "",
        wait: Wait | None = None,
        *,
        claim_seconds: float = 60.0,
        kept: int = KEPT,
    ) -> None:
        super().__init__(client, prefix, wait)
        self._claim_seconds, self._history_size = claim_seconds, kept
        claim_ms = round(claim_seconds * 1000)
        self._reclaim_due = 0.0
        self._has_selected_outbox = False  # `namespace` is the same after selecting the unnamed outbox
        self._registry = QueueRegistry(self._servers, prefix)
        self.reports = ConsumerReports(self._servers, prefix)
        self.workers = WorkerRegistry(self._servers, prefix)
        self._reader = QueueReader(self._servers, self._script, self._key, claim_ms, kept)
        self._scripts = QueueScripts(self._script)
        self._claims = QueueClaims(self._scripts, claim_ms, kept)
        self.delays = QueueDelays(self._scripts)
        self.bulk = BulkJobs(self._scripts, self._streams, lambda stream: self.namespace.qualify(stream), kept)

    def select_namespace(self, namespace: Namespace) -> None:
        super().select_namespace(namespace)
        self._has_selected_outbox = True

    def close(self) -> None:
        self._reader.close()
        super().close()

    # --- relay operations ---

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        self._registry.register(list(map(self.namespace.qualify, streams)))
        super().leave(streams, keep_seconds, oldest, stays_seconds)

    def inspect(
        self, stream: str, *, groups: Sequence[str] = (), keep_seconds: float | None = None, needed: int | None = None
    ) -> StreamState:
        """Return the queue's state. Acknowledged jobs leave the queue, so nothing is trimmed.

        Jobs start out of order, so `GroupState.delivered` is the newest batch and `undelivered` counts all jobs that
        have not started.
        """
        return parse_stream_state(*self._scripts.on_queue(stream, INSPECT, "state"))

    def look(self, streams: Sequence[str]) -> dict[str, StreamState | TransportError]:
        """Inspect several queues in one round trip."""
        replies = self._script(INSPECT, [(stream, ("state",)) for stream in streams])
        return {
            stream: reply if isinstance(reply, TransportError) else parse_stream_state(*reply)
            for stream, reply in zip(streams, replies, strict=True)
        }

    def ids_after(self, stream: str, batch: int, limit: int) -> list[uuid.UUID]:
        """Return the IDs of outstanding jobs only."""
        ids = []
        for each in self._scripts.on_queue(stream, INSPECT, "after", batch, limit):
            with suppress(ValueError):  # written externally
                ids.append(uuid.UUID(each.decode(errors="replace")))
        return ids

    def forget_consumers(self, group: str, stream: str, idle_seconds: float, names: Sequence[str] = ()) -> list[str]:
        return []  # consumer names are stored only in claims

    def drop_group(self, group: str, stream: str) -> bool:
        """Release ownership of the queue. Other workers take over running jobs when their claims expire."""
        try:
            return bool(self._scripts.on_queue(stream, GROUP, "drop", group) == 1)
        except (AccessDenied, WrongKeyType):  # this worker cannot have owned the queue
            return False

    # --- consumer operations ---

    def open(self, group: str, streams: Sequence[str]) -> dict[str, TransportError]:
        self._registry.register(streams)
        return self._opened(streams, self._script(GROUP, [(stream, ("open", group)) for stream in streams]))

    def read(
        self, group: str, consumer: str, streams: Sequence[str], count: int, block_seconds: float
    ) -> list[Delivery]:
        return self._reader.read(group, consumer, streams, count, block_seconds)

    def ack(self, group: str, deliveries: Sequence[Delivery], settled: Sequence[Settled] | None = None) -> None:
        """Acknowledge jobs, except those that another worker has since claimed."""
        pairs = zip(deliveries, settled or [_COMPLETED] * len(deliveries), strict=True)
        calls: dict[str, list[tuple[str, str, Settled]]] = {}
        for delivery, outcome in pairs:
            calls.setdefault(delivery.stream, []).append((*split_receipt(delivery.receipt), outcome))
        replies = self._script(
            SETTLE, [(stream, ("ack", self._history_size, encode_outcomes(jobs))) for stream, jobs in calls.items()]
        )
        raise_unless_recoverable(replies)
        for stream, reply in zip(calls, replies, strict=True):
            if not isinstance(reply, TransportError) and reply:
                _log.warning(
                    "lost claim: %d jobs of %s finished but were not acknowledged: other workers claimed them because "
                    "this process did not renew its claims in time; the ledger prevents duplicate effects; "
                    "the first is %s",
                    len(reply),
                    stream,
                    reply[0].decode(errors="replace"),
                    extra={"action": "claim_lost", "stream": stream, "lost": len(reply)},
                )

    def settle(self, stream: str, ended: Mapping[uuid.UUID, Settled]) -> None:
        if ended:
            outcomes = encode_outcomes((str(job_id), "", outcome) for job_id, outcome in ended.items())
            self._scripts.on_queue(stream, SETTLE, "settle", self._history_size, outcomes)

    def claim(
        self, group: str, consumer: str, stream: str, idle_seconds: float, count: int, cursor: str | None = None
    ) -> Claim:
        return self._claims.take_over(group, consumer, stream, idle_seconds, count, cursor)

    def reclaim(self) -> int:
        """Requeue jobs that were not renewed or claimed for 1.5 claim periods, and return their number.

        Covers all queues of the installation, including other consumers' queues, up to 128 jobs each.

        Raises:
            TransportError: No queue is usable.
        """
        return self._claims.requeue_expired(self._registry.streams())

    def reclaim_when_due(self) -> None:
        """Run `reclaim` four times per claim period, so that abandoned jobs are ready within two periods.

        Raises:
            TransportError: Reclaiming failed. A later call retries it.
        """
        if clock.monotonic() >= self._reclaim_due:
            delay = self._claim_seconds / 4
            try:
                if self.reclaim() >= RECLAIM_LIMIT:
                    delay = 0
            except (AccessDenied, WrongKeyType):  # the server logs each denial, so do not retry early
                pass
            except TransportError:
                delay = _RECLAIM_RETRY_SECONDS
                raise
            finally:
                self._reclaim_due = clock.monotonic() + delay

    def hand_back(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> None:
        self._claims.update("back", consumer, consumer, [(d, d.count - 1) for d in deliveries])

    def recount(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._claims.update("keep", consumer, consumer, [(d, d.count) for d in deliveries], include_failed=False)

    def renew(self, group: str, consumer: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._claims.update("keep", consumer, consumer, [(d, "") for d in deliveries])

    def left(self, group: str, consumer: str, stream: str, count: int) -> list[Delivery]:
        return self._claims.owned_by(group, consumer, stream, count)

    def inherit(self, group: str, consumer: str, late: str, deliveries: Sequence[Delivery]) -> list[Delivery]:
        return self._claims.update("keep", consumer, late, [(d, d.count) for d in deliveries], include_failed=False)

    # --- job submission and status ---

    def enqueue(self, jobs: Sequence[Event]) -> list[bool]:
        """Enqueue jobs without a database transaction. Redis may lose them undetected.

        Args:
            jobs: Events whose topics are queues, with any additional wire fields in their headers.

        Returns:
            Whether each job was added. A job whose ID the queue already has is skipped.

        Raises:
            TransportError: A queue failed; others may have accepted their jobs. Retrying adds no duplicates.
        """
        order = sorted(range(len(jobs)), key=lambda number: jobs[number].topic)
        streams = [(stream, list(numbers)) for stream, numbers in groupby(order, key=lambda number: jobs[number].topic)]
        self._registry.register_if_due(stream for stream, _ in streams)
        replies = self._script(
            self._PUBLISH,
            [
                (stream, ("", "", 1, packed(wire([job_row(jobs[number]) for number in numbers])), 0, "enqueue"))
                for stream, numbers in streams
            ],
        )
        added = [False] * len(jobs)
        for (_, numbers), reply in zip(streams, replies, strict=True):
            for number, flag in zip(numbers, or_raise(reply), strict=True):
                added[number] = flag == 1
        return added

    def job(self, queue: str, job_id: uuid.UUID) -> JobState | None:
        """Return a job's state, or None if the queue has no record of it.

        Raises:
            TransportError: The queue cannot be read.
        """
        return self.find(queue, [job_id]).get(job_id)

    def find(self, queue: str, ids: Collection[uuid.UUID]) -> dict[uuid.UUID, JobState]:
        """Return the states of the jobs of which the queue has a record, in one round trip per outbox.

        Raises:
            TransportError: The queue cannot be read.
        """
        jobs: dict[uuid.UUID, JobState] = {}
        missing = list(ids)
        for stream in self._streams(queue):
            replies = self._scripts.run(INSPECT, [(stream, ("job", job_id)) for job_id in missing])
            for job_id, reply in zip(missing, replies, strict=True):
                if found := or_raise(reply):
                    jobs[job_id] = parse_job_state(self.namespace.qualify(stream), *found)
            missing = [job_id for job_id in missing if job_id not in jobs]
            if not missing:
                break
        return jobs

    def jobs(self, queue: str, status: str, limit: int = 100, after: int = 0) -> list[JobState]:
        """List jobs by status: unstarted jobs in queue order, finished jobs newest first.

        Args:
            limit, after: Number of jobs to return and to skip, per outbox.

        Raises:
            TransportError: The queue cannot be read.
        """
        pages = [self._page(stream, status, limit, after) for stream in self._streams(queue)]
        return list(heapq.merge(*pages, key=_listing_time, reverse=status not in ("delayed", "ready", "running")))

    def cancel(self, queue: str, job_id: uuid.UUID) -> str | None:
        """Cancel a job that has not started or awaits a retry. Running and finished jobs are unchanged.

        Return the previous status, or None if the job is unknown.

        Raises:
            TransportError: The queue cannot be used.
        """
        return next(iter(self.bulk.cancel(queue, [job_id]).values()), None)

    def queues(self, also: Iterable[str] = (), *, ended: bool = True) -> list[QueueState]:
        """Return each outbox's queues, sorted by name. Unreadable queues are logged and skipped.

        Args:
            also: Additional queue names that may not be registered yet.
            ended: Also count finished jobs, which takes about 1 ms per queue.

        Raises:
            TransportError: No queue can be read.
        """
        streams = sorted({*self._registered(), *(QUEUE_PREFIX + name for name in also)})
        return [
            parse_queue_state(self.namespace.qualify(stream), state)
            for stream, state in self._scripts.on_each(
                streams, INSPECT, ("state", "ended" if ended else ""), logging.WARNING
            )
        ]

    def queue_states(self, streams: Sequence[str]) -> dict[str, QueueState]:
        """Return the readable ones of the given queues in one round trip, without counting finished jobs."""
        replies = self._script(INSPECT, [(stream, ("state", "")) for stream in streams])
        return {
            stream: parse_queue_state(self.namespace.qualify(stream), reply)
            for stream, reply in zip(streams, replies, strict=True)
            if not isinstance(reply, TransportError)
        }

    def _registered(self) -> list[str]:
        """Return the streams of the covered outboxes' queues."""
        registered = self._registry.streams()
        if self._has_selected_outbox:
            return list(filter(None, map(self.namespace.localize, registered)))
        return registered

    def drop_results(self) -> None:
        """Make room for new events by deleting the results of completed jobs. Never raises `TransportError`.

        Results are best-effort, and no consumer would free them.
        """
        with suppress(TransportError):  # an ACL for topics alone denies the registry, and publishing reports outages
            self._scripts.on_each(self._registered(), SETTLE, ("drop",), logging.DEBUG)

    def _page(self, stream: str, status: str, limit: int, after: int) -> list[JobState]:
        states = []
        for each in self._scripts.on_queue(stream, INSPECT, "jobs", status, limit, after):
            with suppress(ValueError):  # written externally
                states.append(parse_job_state(self.namespace.qualify(stream), *each))
        return states

    def _streams(self, queue: str) -> Iterator[str]:
        """Yield a queue's stream in each covered outbox. The registry is read only if the first does not suffice."""
        yield (topic := QUEUE_PREFIX + queue)
        if self._has_selected_outbox:
            return
        found = self.outboxes.read([topic])[topic]
        if not isinstance(found, TransportError):
            yield from (qualified(topic, name) for name in sorted(found) if name)
        elif found.code != "NOPERM":  # an ACL that predates named outboxes also denies their queues
            raise found


def _listing_time(job: JobState) -> float:
    instant = job.due_at if job.status == "delayed" else job.since
    return instant.timestamp() if instant else 0.0
