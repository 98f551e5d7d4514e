"""Keep long-delayed jobs from holding back a queue's progress, and thereby retention.

Such a job stays in Redis, which decides when it is due. The relay copies it to ``outbox_delayed`` and then counts it as
acknowledged. Shortly before it is due, or if Redis has lost it, the relay *releases* the copy: it moves it back to the
outbox, from where it is published like any job. A queue that still has the job only assigns it to the new batch.

Invariants:

* Progress passes an outstanding job only after its copy is committed. Both are in one database, so no restore or
  failover can keep the progress and lose the copy. Redis's record of the copies is never used to compute progress.
* A release is one statement, and its row is sealed in a later batch than any that the copy was taken from.
* Every step can be repeated, also by another relay. A redundant release is deduplicated by the queue or the ledger.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Collection
from contextlib import suppress

import psycopg

from outbox import clock
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.delay_access import DelayAccess, is_refusal
from outbox.relay.epochs import EpochTracker
from outbox.relay.sealer import Sealer
from outbox.relay.streams import Streams
from outbox.store import Connection
from outbox.transport import is_queue
from outbox.transport.queue.delays import DelayScan

_log = Logger("outbox.relay")

#: Remaining delay from which a job is copied, and at which its copy is released. Both are by the Redis clock.
_COPY_SECONDS = 3600.0
_RELEASE_SECONDS = 600.0
#: Jobs per statement and per script call.
_PAGE = 500
#: Prefix of the queue's ``stored`` field while its jobs are being compared with the copies.
_COMPARING = "comparing-"
_FIRST_ID = uuid.UUID(int=0)


class DelayedJobs:
    """Copies and releases long-delayed jobs.

    Attributes:
        has_backlog: Work was left for the next pass.
    """

    def __init__(
        self, context: RelayContext, streams: Streams, epochs: EpochTracker, sealer: Sealer, access: DelayAccess
    ) -> None:
        self._context = context
        self._access = access
        self._streams = streams
        self._epochs = epochs
        self._sealer = sealer
        self._table = context.store.delayed
        self._queues = context.transport.delays
        self._topics: set[str] = set()  # queues that have copies
        self._cursors: dict[str, tuple[str, uuid.UUID]] = {}  # unfinished comparisons: `stored` field and next ID
        self._denied: list[str] = []  # missing privileges
        self.has_backlog = False

    def start_pass(self, connection: Connection) -> set[str]:
        """Return the queues that have copies. These may have neither batches nor a consumer."""
        self.has_backlog = False
        self._denied = self._access.missing(connection)
        self._topics = set()
        with suppress(psycopg.errors.InsufficientPrivilege):  # reported when a job needs a copy
            if not self._denied:
                self._topics = self._table.queues(connection)
        return self._topics

    def run(self, connection: Connection, name: str) -> int | None:
        """Copy, release and restore a queue's long-delayed jobs, for one time slice.

        Returns:
            The batch through which every job is finished or copied. None if the stream is not a Redis queue.

        Raises:
            TransportError: The queue cannot be used.
        """
        if not is_queue(name):
            return None
        until = self._context.slice_deadline()
        acked = max(self._streams.declared.get(name, {}).values(), default=0)
        through = acked
        try:
            while True:
                scan = self._queues.scan(name, through, _COPY_SECONDS, _PAGE)
                before = through
                through = max(through, self._copy(connection, name, scan))
                if not scan.has_more or through == before or self._is_out_of_time(until):
                    break
            if not self._denied and (name in self._topics or scan.stored):
                self._delete_cancelled(connection, name, scan.cancelled)
                self._release_due(connection, name, scan.now_ms / 1000 + _RELEASE_SECONDS, until)
                self._restore_lost(connection, name, scan, acked, through, until)
        except psycopg.DatabaseError as error:
            if not is_refusal(error):
                raise
            self._access.record_failure(name, error)
        return through

    def pending(self, connection: Connection, name: str, ids: Collection[str]) -> set[str]:
        """Return the jobs among `ids` that have a copy, or whose release this relay has not sealed yet."""
        with suppress(psycopg.errors.InsufficientPrivilege):  # this role makes no copies
            return self._table.pending(connection, name, ids, self._sealer.window.prev)
        return set()

    def _copy(self, connection: Connection, name: str, scan: DelayScan) -> int:
        """Copy the scanned jobs, and return the batch through which the scan proves progress, or 0."""
        marker = scan.marker
        if not marker or scan.missing or marker.epoch != self._epochs.current or name not in self._streams:
            return 0
        if not self._epochs.is_known(connection, name, marker):
            return 0
        if not scan.batches:
            return scan.through
        if self._denied:
            self._access.warn(name, f"the database role lacks {', '.join(self._denied)}")
        elif self._streams.declared.get(name):  # without a group, progress cannot be stored
            self._table.copy(connection, name, scan.batches, scan.due_ms)
            self._topics.add(name)
            return scan.through
        return min(scan.through, scan.batches[0] - 1)

    def _delete_cancelled(self, connection: Connection, name: str, cancelled: list[str]) -> None:
        if not cancelled:
            return
        ids = []
        for text in cancelled:
            with suppress(ValueError):  # written externally
                ids.append(uuid.UUID(text))
        self._table.delete(connection, name, ids)
        self._queues.forget_cancelled(name, cancelled)
        self.has_backlog |= len(ids) == _PAGE

    def _release_due(self, connection: Connection, name: str, due_by: float, until: float) -> None:
        while self._table.release_due(connection, name, due_by, _PAGE) == _PAGE and not self._is_out_of_time(until):
            self._context.heartbeat.record_progress()

    def _restore_lost(
        self,
        connection: Connection,
        name: str,
        scan: DelayScan,
        acked: int,
        through: int,
        until: float,
    ) -> None:
        """Advance the queue's ``stored`` field to `through`, after releasing the copies of any jobs that it has lost.

        Redis loses or reverts the field together with the jobs, so a field behind `acked` reveals a loss. The
        comparison first writes a token there, so that it starts again after another loss.
        """
        stored = scan.stored
        epoch, _, batch = stored.partition(":")
        if scan.missing or epoch != str(self._epochs.current) or not batch.isdecimal() or int(batch) < acked:
            if not stored.startswith(_COMPARING):
                stored = _COMPARING + secrets.token_hex(8)
                if not self._queues.swap_stored(name, scan.stored, stored):
                    return
            if not self._compare(connection, name, stored, until):
                return
        current = f"{self._epochs.current}:{through}"
        if stored != current:
            self._queues.swap_stored(name, stored, current)

    def _compare(self, connection: Connection, name: str, token: str, until: float) -> bool:
        """Release the copies that the queue lacks. Return False if the comparison must continue in the next pass."""
        started_with, first = self._cursors.pop(name, (token, _FIRST_ID))
        if started_with != token:
            first = _FIRST_ID
        while ids := self._table.ids(connection, name, first, _PAGE):
            lost, finished = self._queues.check(name, ids)
            if finished:
                self._table.delete(connection, name, finished)
            released = 0
            if lost:
                released = self._table.release(connection, name, lost)
            if released:
                _log.info(
                    "republishing %d long-delayed jobs that %s has lost",
                    released,
                    name,
                    extra={"action": "delayed_jobs_restored", "stream": name, "events": released},
                )
            if len(ids) < _PAGE:
                break
            first = ids[-1]
            if self._is_out_of_time(until):
                self._cursors[name] = token, first
                return False
        return True

    def _is_out_of_time(self, until: float) -> bool:
        """Return whether to leave the remaining work to the next pass, and if so, request that pass."""
        expired = clock.monotonic() >= until or self._context.stopping.is_set()
        self.has_backlog |= expired
        return expired
