"""Producer-side SQL, by subject. Each module states its invariants.

* `windows`: reading new and sealed events, and sealing a small window in the statement that reads it.
* `wakeups`: asking producers for a notification.
* `batches`: sealing and looking up batches.
* `groups`, `pauses`: consumer group progress and paused streams.
* `delayed`: delayed events, and copies of long-delayed jobs.
* `epochs`, `leases`, `moves`: failovers, restores, copies and moves to another cluster.
* `names`: the outbox's name.
* `partitions`, `retention`: creating partitions and removing expired rows.
* `recorded_tables`, `existing_rows`: tables that record their own changes, and the rows that they had before.
* `recording_maintenance`: renewing their trigger functions, and noting their migrations.
* `table_events`: reading events back in tests.
* `snapshots`: recorded tables' rows, as pages for kept copies.
* `events`, `filters`, `reconciliation`, `status`: operator queries.
* `server`, `functions`: server properties, sessions, privileges and available built-in functions.
* `statements`: statement composition.
"""

from __future__ import annotations

from outbox.postgres.partitions import Partitions
from outbox.postgres.schema import is_readable
from outbox.store import moves
from outbox.store.applications import relay_application
from outbox.store.batches import BatchQueries, StreamHead, StreamPart
from outbox.store.delayed import DelayedCopy, DelayedQueries
from outbox.store.epochs import EpochQueries
from outbox.store.events import EventQueries, OutboxRow, Recorded, SealedBatch, SelectionSummary
from outbox.store.groups import Group, GroupProgress, GroupQueries, groups_by_stream
from outbox.store.leases import LeaseQueries
from outbox.store.names import NameQueries
from outbox.store.partitions import PartitionQueries
from outbox.store.pauses import PauseQueries, StoredPause
from outbox.store.reconciliation import ReconciliationQueries
from outbox.store.retention import Expiry, RetentionQueries
from outbox.store.server import (
    DatabaseFacts,
    database_facts,
    is_session_pooled,
    may_partition,
    read_only_transaction,
    unused_slots,
)
from outbox.store.statements import KEY, POSITION, TOPIC, Connection, Row, Statements
from outbox.store.status import StatusQueries
from outbox.store.transactions import OpenTransaction, open_transactions, prepared_transactions
from outbox.store.windows import BEGINNING, Batch, Window, WindowQueries

__all__ = [
    "BEGINNING",
    "KEY",
    "POSITION",
    "TOPIC",
    "Batch",
    "Connection",
    "DatabaseFacts",
    "DelayedCopy",
    "Expiry",
    "Group",
    "GroupProgress",
    "OpenTransaction",
    "OutboxRow",
    "Recorded",
    "Row",
    "SealedBatch",
    "SelectionSummary",
    "Store",
    "StoredPause",
    "StreamHead",
    "StreamPart",
    "Window",
    "database_facts",
    "groups_by_stream",
    "is_readable",
    "is_session_pooled",
    "may_partition",
    "moves",
    "open_transactions",
    "prepared_transactions",
    "read_only_transaction",
    "unused_slots",
]


class Store:
    """The queries for one schema. The caller supplies connections in autocommit mode."""

    def __init__(self, schema: str = "public") -> None:
        self.schema = schema
        statements = Statements(schema)
        self.statements = statements
        partitions = Partitions(schema, "outbox", "position")
        self.windows = WindowQueries(statements)
        self.batches = BatchQueries(statements)
        self.groups = GroupQueries(statements)
        self.pauses = PauseQueries(statements)
        self.delayed = DelayedQueries(statements)
        self.epochs = EpochQueries(statements)
        self.leases = LeaseQueries(statements)
        self.names = NameQueries(statements)
        self.partitions = PartitionQueries(statements, partitions)
        self.retention = RetentionQueries(statements, partitions)
        self.events = EventQueries(statements, self.batches)
        self.reconciliation = ReconciliationQueries(statements)
        self.status = StatusQueries(statements, self.batches, self.application)

    @property
    def application(self) -> str:
        """The ``application_name`` of this schema's relays."""
        return relay_application(self.schema)
