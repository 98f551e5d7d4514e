"""Producer-side SQL, by subject. Each module states its invariants.

* `inserts`: the writer's INSERT.
* `windows`: reading new and sealed events.
* `batches`: sealing and looking up batches.
* `groups`, `pauses`: consumer group progress and paused streams.
* `epochs`, `moves`: failovers, restores and moves to another cluster.
* `retention`: creating partitions and removing expired rows.
* `events`, `status`: operator queries.
* `server`: server properties, sessions and privileges.
* `statements`: statement composition.
"""

from __future__ import annotations

from outbox.postgres.partitions import Partitions
from outbox.store import moves
from outbox.store.batches import BatchQueries, StreamHead, StreamPart
from outbox.store.consumer_tables import ConsumerTableQueries, FailureRecord, LedgerRow
from outbox.store.epochs import EpochQueries
from outbox.store.events import EventQueries, OutboxRow, Recorded, SealedBatch, SelectionSummary
from outbox.store.groups import Group, GroupProgress, GroupQueries
from outbox.store.inserts import insert
from outbox.store.pauses import Pause, PauseQueries
from outbox.store.retention import PartitionQueries, RetentionQueries
from outbox.store.server import (
    DatabaseFacts,
    OpenTransaction,
    database_facts,
    is_readable,
    is_session_pooled,
    may_partition,
    missing_privileges,
    open_transactions,
    prepared_transactions,
    read_only_transaction,
    unused_slots,
)
from outbox.store.statements import KEY, POSITION, TOPIC, Connection, Row, Statements
from outbox.store.status import StatusQueries
from outbox.store.windows import BEGINNING, Batch, Window, WindowQueries

__all__ = [
    "BEGINNING",
    "KEY",
    "POSITION",
    "TOPIC",
    "Batch",
    "Connection",
    "DatabaseFacts",
    "FailureRecord",
    "Group",
    "GroupProgress",
    "LedgerRow",
    "OpenTransaction",
    "OutboxRow",
    "Pause",
    "Recorded",
    "Row",
    "SealedBatch",
    "SelectionSummary",
    "Store",
    "StreamHead",
    "StreamPart",
    "Window",
    "database_facts",
    "insert",
    "is_readable",
    "is_session_pooled",
    "may_partition",
    "missing_privileges",
    "moves",
    "open_transactions",
    "prepared_transactions",
    "read_only_transaction",
    "unused_slots",
]

reading = read_only_transaction  # TRANSITION: use read_only_transaction
lacking = missing_privileges  # TRANSITION: use missing_privileges
keeps_session = is_session_pooled  # TRANSITION: use is_session_pooled


class Store(ConsumerTableQueries):  # TRANSITION: remove the base class
    """The queries for one schema. The caller supplies connections in autocommit mode."""

    def __init__(self, schema: str = "public") -> None:
        self.schema = schema
        self.statements = statements = Statements(schema)
        partitions = Partitions(schema, "outbox", "position")
        self.windows = WindowQueries(statements)
        self.batches = BatchQueries(statements)
        self.groups = GroupQueries(statements)
        self.pauses = PauseQueries(statements)
        self.epochs = EpochQueries(statements)
        self.partitions = PartitionQueries(statements, partitions)
        self.retention = RetentionQueries(statements, partitions)
        self.events = EventQueries(statements, self.batches)
        self.status = StatusQueries(statements, self.batches, self.application)

        self._partitions = partitions  # TRANSITION: use partitions._partitions
        self.plan_once = self.windows.force_generic_plans  # TRANSITION: use windows.force_generic_plans
        self.advance = self.windows.advance  # TRANSITION: use windows.advance
        self.look = self.windows.poll  # TRANSITION: use windows.poll
        self.page = self.windows.page  # TRANSITION: use windows.page
        self.read_again = self.windows.read_batch  # TRANSITION: use windows.read_batch
        self.seal = self.batches.seal  # TRANSITION: use batches.seal
        self.newest = self.batches.newest  # TRANSITION: use batches.newest
        self.oldest_seq = self.batches.oldest_seq  # TRANSITION: use batches.oldest_seq
        self.token = self.batches.token  # TRANSITION: use batches.token
        self.ours = self.batches.known_labels  # TRANSITION: use batches.known_labels
        self.batches_after = self.batches.of_stream  # TRANSITION: use batches.of_stream
        self.heads = self.batches.heads  # TRANSITION: use batches.heads
        self.batch_up_to = self.batches.up_to  # TRANSITION: use batches.up_to
        self.events_between = self.batches.events_between  # TRANSITION: use batches.events_between
        self.shares = self.batches.range_totals  # TRANSITION: use batches.range_totals
        self.progress = self.groups.progress  # TRANSITION: use groups.progress
        self.see_groups = self.groups.save  # TRANSITION: use groups.save
        self.drop_group = self.groups.drop  # TRANSITION: use groups.drop
        self.group_ages = self.groups.ages  # TRANSITION: use groups.ages
        self.write_pauses = self.pauses.save  # TRANSITION: use pauses.save
        self.epoch = self.epochs.current  # TRANSITION: use epochs.current
        self.identity = self.epochs.identity  # TRANSITION: use epochs.identity
        self.open_epoch = self.epochs.open  # TRANSITION: use epochs.open
        self.follow_timeline = self.epochs.follow_timeline  # TRANSITION: use epochs.follow_timeline
        self.timeline = self.epochs.timeline  # TRANSITION: use epochs.timeline
        self.select = self.events.select  # TRANSITION: use events.select
        self.chosen = self.events.summarize  # TRANSITION: use events.summarize
        self.now = self.events.now  # TRANSITION: use events.now
        self.recorded = self.events.recorded  # TRANSITION: use events.recorded
        self.known = self.events.existing_ids  # TRANSITION: use events.existing_ids
        self.kept_since = self.events.retained_since  # TRANSITION: use events.retained_since
        self.positions = self.events.positions  # TRANSITION: use events.positions
        self.position_at = self.events.position_at  # TRANSITION: use events.position_at
        self.find = self.events.find  # TRANSITION: use events.find
        self.newest_events = self.events.newest  # TRANSITION: use events.newest
        self.payload = self.events.payload  # TRANSITION: use events.payload
        self.sealed_in = self.events.sealed_in  # TRANSITION: use events.sealed_in
        self.unsealed = self.status.unsealed  # TRANSITION: use status.unsealed
        self.relays = self.status.relay_count  # TRANSITION: use status.relay_count
        self.oldest = self.retention.oldest_event_time  # TRANSITION: use retention.oldest_event_time
        self.drop_partition = self.retention.drop_partition  # TRANSITION: use retention.drop_partition
        self.delete_from_default = self.retention.delete_from_default  # TRANSITION: use retention.delete_from_default
        self.delete_batches = self.retention.delete_batches  # TRANSITION: use retention.delete_batches
        self.make_partitions = self.partitions.create  # TRANSITION: use partitions.create
        self.positions_ahead = self.partitions.positions_ahead  # TRANSITION: use partitions.positions_ahead
        self.rows_in_default = self.partitions.rows_in_default  # TRANSITION: use partitions.rows_in_default

    @property
    def application(self) -> str:
        """The ``application_name`` of this schema's relays, within PostgreSQL's limit of 63 ASCII characters."""
        name = "outbox relay" if self.schema == "public" else f"outbox relay {self.schema}"
        return name.encode("ascii", "replace").decode()[:63]
