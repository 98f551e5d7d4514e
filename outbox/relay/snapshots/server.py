"""Answer a kept copy's request with a stored page, or else take the next step towards a new snapshot.

The steps are to take the floor, to wait for the table's writers, and to scan. Only a request advances them, so a
snapshot that nobody awaits is never taken, and a relay that restarts loses nothing. Requests that wait together share
one snapshot, because each accepts any floor from its own onwards.
"""

from __future__ import annotations

from dataclasses import dataclass

import psycopg
from msgspec.structs import replace

from outbox.relay.context import RelayContext
from outbox.relay.epochs import EpochTracker
from outbox.relay.snapshots.claims import TopicClaims
from outbox.relay.snapshots.pending import PendingEvents
from outbox.relay.snapshots.scanner import Scanner
from outbox.store import Connection
from outbox.store.recorded_tables import RecordedTable, open_writers
from outbox.store.snapshots import Snapshots, Unreadable
from outbox.text.exceptions import SafeError
from outbox.transport.redis.snapshots import SnapshotPage, SnapshotReply, SnapshotRequest


@dataclass(slots=True)
class _Plan:
    """A snapshot that is not stored yet.

    Attributes:
        writers: The transactions that were writing to the table after the floor was taken, and still are.
    """

    table: RecordedTable
    floor: int
    writers: set[str]
    has_started: bool = False


class SnapshotServer:
    """Serves the requests that `BackfillServer` finds."""

    def __init__(self, context: RelayContext, epochs: EpochTracker, claims: TopicClaims) -> None:
        self._context = context
        self._epochs = epochs
        self._snapshots = Snapshots(context.store.schema)
        self._pending = PendingEvents(context, epochs)
        self.claims = claims
        self.scanner = Scanner(context)
        self._plans: dict[str, _Plan] = {}  # by topic

    def serve(self, consumer: str, topic: str, request: SnapshotRequest) -> None:
        channel = self._context.transport.snapshots
        try:
            reply = self._reply(self._context.connect(), consumer, topic, request)
        except Unreadable as error:
            self._plans.pop(topic, None)
            reply = SnapshotReply(request, delay=str(error), is_refused=True)
        except psycopg.ProgrammingError as error:  # such as a missing privilege, which must not hold up publishing
            reply = SnapshotReply(request, delay=SafeError(error).summary(), is_refused=True)
        channel.reply(consumer, topic, reply)

    def _reply(self, connection: Connection, consumer: str, topic: str, request: SnapshotRequest) -> SnapshotReply:
        was_scanning = self.scanner.is_scanning  # read first, so that a scan cannot end between the two checks
        if request.floor and (page := self._snapshots.read(connection, topic, request.floor, request.position)):
            return SnapshotReply(request, self._completed(connection, consumer, topic, page))
        plan = self._plans.get(topic)
        if plan is None or not 0 < request.floor <= plan.floor:
            plan = self._plan(connection, topic, request)
        elif plan.has_started and not was_scanning:  # the scan has left no snapshot
            if failure := self.scanner.failures.get(topic):
                raise Unreadable(failure)
            plan = self._plan(connection, topic, request)
        self._plans[topic] = plan
        return SnapshotReply(request, floor=plan.floor, delay=self._advance(connection, plan))

    def _completed(self, connection: Connection, consumer: str, topic: str, page: SnapshotPage) -> SnapshotPage:
        """Add the fields that are not stored with a page."""
        pending_from = 0
        if page.position == 0:
            pending_from = self._pending.lowest_version(connection, consumer, topic)
        return replace(page, identity=self._epochs.identity, pending_from=pending_from)

    def _plan(self, connection: Connection, topic: str, request: SnapshotRequest) -> _Plan:
        floor = self._snapshots.next_version(connection)
        table = self._snapshots.source(connection, topic)  # after the floor, so that it lists each earlier partition
        if floor < request.floor:
            raise Unreadable("its versions have gone back; check the clock of its database server")
        return _Plan(table, floor, open_writers(connection, table))

    def _advance(self, connection: Connection, plan: _Plan) -> str:
        """Start the scan if possible, and return what the request waits for."""
        if plan.writers:
            plan.writers &= open_writers(connection, plan.table)
        if plan.writers:
            return f"the relay is waiting for transaction {min(plan.writers)}, which has written to the table"
        if not plan.has_started and self.scanner.is_ready:
            self.scanner.start(plan.table, plan.floor)
            plan.has_started = True
        if plan.has_started:
            return "the relay is reading the table"
        return "the relay is busy with another snapshot, or pauses after one"
