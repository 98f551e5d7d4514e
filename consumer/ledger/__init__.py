"""SQL for the consumer's tables. The caller passes a psycopg connection and manages the transaction.

* `processed`: deduplication (``processed_messages``).
* `insert_settings`, `scripts`: the session settings around its insert, and how any driver sends it.
* `sqlite_keys`: the keys of `first_time` in tests on SQLite.
* `versions`, `origins`, `states`: order by version (``entity_versions``).
* `tenants`: the tenant of a version or of a key of `first_time`.
* `missing_versions`: the events that wait for an earlier version.
* `unstated_order`: the events with a version whose handlers state no order.
* `key_backlog`, `lanes`: `Order.KEY` (``consumer_key_backlog``; ``consumer_workers``, ``consumer_lanes``).
* `retries`: scheduled retries and parked events (``message_failures``).
* `dead_letters`: permanent failures (``dead_letters``).
* `retention`: retention requirements (``consumer_retention``), partitions and cleanup.
* `gaps`: events that the consumer group will not deliver (``consumer_gaps``).
* `lost_events`: published events that the outbox's database lost.
* `bound_values`: keeps payloads out of the text of a statement, on any driver.
* `checkpoints`: detection of restores and copies (``consumer_checkpoints``, ``consumer_positions``).
* `outboxes`: the outboxes that a consumer has found (``consumer_outboxes``).
* `feeds`, `owners`: their identities, by which workers and cancellations refuse another outbox.
* `pauses`: consumers that an operator has paused (``consumer_pauses``).
* `cloning`: the copy of a consumer's rows under a new name.
* `splits`: the handlers of a consumer and of its clones.
* `polls`: whether a worker's periodic statements can find anything.
* `schedules`: the progress of periodic jobs (``consumer_schedules``).
* `schedule_runs`: the order in which their runs are leased.
* `admission`: tasks that are unique or expire (``consumer_unique_calls``).
* `session`: settings and identity of the database session.
* `catalog`: the application's deferrable constraints and writing functions, and a worker's cache of them.
* `advisory_locks`: keeps the application's session locks until the event's commit.
* `operator`: the queries and changes of the commands and the dashboard.
* `roles`: privileges.
* `statements`, `entries`: statement composition and the stored form of a delivery.
* `encodings`: characters that the database cannot store.
"""

from __future__ import annotations

from consumer.ledger.admission import Admission
from consumer.ledger.dead_letters import MAX_EVENT_BYTES, DeadLetter, DeadLetters
from consumer.ledger.entries import size
from consumer.ledger.gaps import Gaps
from consumer.ledger.insert_settings import InsertResult
from consumer.ledger.key_backlog import KEY_BLOCKED, KeyBacklog, OrderingKey
from consumer.ledger.missing_versions import MissingVersions
from consumer.ledger.operator.operations import Operations, registered_queues
from consumer.ledger.operator.selection import FailedMessage, Selection
from consumer.ledger.processed import ProcessedMessages, find_key_of_other_tenant, insert_key
from consumer.ledger.retention import LedgerPartitions, Retention, RetentionHolder, RowCleanup
from consumer.ledger.retries import LeasedRetry, Retries, ScheduledRetry
from consumer.ledger.statements import TABLES, Connection
from consumer.ledger.unstated_order import NO_ORDER, UnstatedOrder
from consumer.ledger.versions import Entity, Versions
from outbox.postgres.restores import RestoreGuard

__all__ = [
    "KEY_BLOCKED",
    "MAX_EVENT_BYTES",
    "NO_ORDER",
    "Connection",
    "DeadLetter",
    "Entity",
    "FailedMessage",
    "InsertResult",
    "LeasedRetry",
    "Ledger",
    "Operations",
    "OrderingKey",
    "RetentionHolder",
    "ScheduledRetry",
    "Selection",
    "find_key_of_other_tenant",
    "insert_key",
    "registered_queues",
    "size",
]


class Ledger:
    """The statements that a worker runs for one consumer in one schema, grouped by table."""

    def __init__(self, consumer: str, schema: str = "public") -> None:
        self.consumer = consumer
        self.schema = schema
        self.processed = ProcessedMessages(consumer, schema)
        self.versions = Versions(consumer, schema)
        self.missing_versions = MissingVersions(consumer, schema)
        self.unstated_order = UnstatedOrder(consumer, schema)
        self.key_backlog = KeyBacklog(consumer, schema)
        self.retries = Retries(consumer, schema)
        self.dead_letters = DeadLetters(consumer, schema)
        self.retention = Retention(consumer, schema)
        self.gaps = Gaps(consumer, schema)
        self.admission = Admission(consumer, schema)
        self.restores = RestoreGuard("consumer", schema, TABLES)
        self.partitions = LedgerPartitions(schema)
        self.cleanup = RowCleanup(consumer, self.partitions)
