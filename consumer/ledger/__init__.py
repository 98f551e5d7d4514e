"""SQL for the consumer's tables. The caller passes a psycopg connection and manages the transaction.

* `processed`: deduplication (``processed_messages``).
* `versions`: ordering (``entity_versions``).
* `retries`: scheduled retries and parked events (``message_failures``).
* `dead_letters`: permanent failures (``dead_letters``).
* `retention`: retention requirements (``consumer_retention``), partitions and cleanup.
* `session`: settings and identity of the database session.
* `operations`, `actions`, `selection`: operator queries, operator changes, and their filter.
* `roles`: privileges.
* `statements`, `entries`: statement composition and the stored form of a delivery.
"""

from __future__ import annotations

import uuid
from datetime import datetime
from typing import Any

from consumer.ledger import session
from consumer.ledger.dead_letters import MAX_EVENT_BYTES, TRUNCATED_BYTES, DeadLetter, DeadLetters
from consumer.ledger.entries import size
from consumer.ledger.operations import Operations, registered_queues
from consumer.ledger.processed import ClaimResult, ProcessedMessages, claim_key
from consumer.ledger.retention import LedgerPartitions, Retention, RetentionHolder, RowCleanup
from consumer.ledger.retries import LeasedRetry, Retries, ScheduledRetry
from consumer.ledger.selection import FailedMessage, Selection
from consumer.ledger.statements import Connection
from consumer.ledger.versions import Entity, Versions

__all__ = [
    "MAX_EVENT_BYTES",
    "TRUNCATED_BYTES",
    "ClaimResult",
    "Connection",
    "DeadLetter",
    "DeadLetters",
    "Entity",
    "FailedMessage",
    "LeasedRetry",
    "Ledger",
    "LedgerPartitions",
    "Operations",
    "ProcessedMessages",
    "Retention",
    "RetentionHolder",
    "Retries",
    "RowCleanup",
    "ScheduledRetry",
    "Selection",
    "Versions",
    "claim_key",
    "registered_queues",
    "size",
]

# TRANSITION: tests patch dead_letters.MAX_EVENT_BYTES and retention._PAGES_PER_SCAN (was _PAGES).
KEPT_BYTES = TRUNCATED_BYTES  # TRANSITION: use TRUNCATED_BYTES
LARGEST_BYTES = MAX_EVENT_BYTES  # TRANSITION: use MAX_EVENT_BYTES


class Ledger:
    """The statements that a worker runs for one consumer in one schema, grouped by table."""

    def __init__(self, consumer: str, schema: str = "public") -> None:
        self.consumer = consumer
        self.schema = schema
        self.processed = ProcessedMessages(consumer, schema)
        self.versions = Versions(consumer, schema)
        self.retries = Retries(consumer, schema)
        self.dead_letters = DeadLetters(consumer, schema)
        self.retention = Retention(consumer, schema)
        self.partitions = LedgerPartitions(schema)
        self.cleanup = RowCleanup(consumer, self.partitions)

    tag = staticmethod(session.transaction_tag)  # TRANSITION: use consumer.ledger.session.transaction_tag
    set_local = staticmethod(session.set_local)  # TRANSITION: use consumer.ledger.session.set_local
    identify = staticmethod(session.identify)  # TRANSITION: use consumer.ledger.session.identify
    session_is_changed = staticmethod(session.is_changed)  # TRANSITION: use consumer.ledger.session.is_changed

    def claim(self, *args: Any, **kwargs: Any) -> set[uuid.UUID]:
        return self.processed.claim(*args, **kwargs)  # TRANSITION: use processed.claim

    def claim_one(self, *args: Any, **kwargs: Any) -> tuple[str, list[str]]:
        return self.processed.claim_one(*args, **kwargs)  # TRANSITION: use processed.claim_one

    def barrier(self, *args: Any, **kwargs: Any) -> tuple[str, list[str]]:
        return self.processed.barrier(*args, **kwargs)  # TRANSITION: use processed.barrier

    def mark(self, *args: Any, **kwargs: Any) -> None:
        return self.processed.mark(*args, **kwargs)  # TRANSITION: use processed.mark

    def retake(self, *args: Any, **kwargs: Any) -> set[uuid.UUID]:
        return self.processed.claim_waiting(*args, **kwargs)  # TRANSITION: use processed.claim_waiting

    def lock_versions(self, *args: Any, **kwargs: Any) -> dict[Entity, int | None]:
        return self.versions.lock(*args, **kwargs)  # TRANSITION: use versions.lock

    def raise_versions(self, *args: Any, **kwargs: Any) -> None:
        return self.versions.advance(*args, **kwargs)  # TRANSITION: use versions.advance

    def bury(self, *args: Any, **kwargs: Any) -> None:
        return self.dead_letters.insert(*args, **kwargs)  # TRANSITION: use dead_letters.insert

    def lately_dead(self, *args: Any, **kwargs: Any) -> int:
        return self.dead_letters.count_recent(*args, **kwargs)  # TRANSITION: use dead_letters.count_recent

    def lease(self, *args: Any, **kwargs: Any) -> tuple[list[LeasedRetry], float | None]:
        return self.retries.lease(*args, **kwargs)  # TRANSITION: use retries.lease

    def leased_by(self, *args: Any, **kwargs: Any) -> list[LeasedRetry]:
        return self.retries.leased_by(*args, **kwargs)  # TRANSITION: use retries.leased_by

    def take(self, *args: Any, **kwargs: Any) -> set[int]:
        return self.retries.lock(*args, **kwargs)  # TRANSITION: use retries.lock

    def wait(self, *args: Any, **kwargs: Any) -> None:
        return self.retries.schedule(*args, **kwargs)  # TRANSITION: use retries.schedule

    def done_waiting(self, *args: Any, **kwargs: Any) -> None:
        return self.retries.delete(*args, **kwargs)  # TRANSITION: use retries.delete

    def release(self, *args: Any, **kwargs: Any) -> None:
        return self.retries.release(*args, **kwargs)  # TRANSITION: use retries.release

    def wake(self, *args: Any, **kwargs: Any) -> None:
        return self.retries.wake_successors(*args, **kwargs)  # TRANSITION: use retries.wake_successors

    def wake_types(self, *args: Any, **kwargs: Any) -> int:
        return self.retries.wake_types(*args, **kwargs)  # TRANSITION: use retries.wake_types

    def number_waiting(self, *args: Any, **kwargs: Any) -> int:
        return self.retries.count(*args, **kwargs)  # TRANSITION: use retries.count

    def remember(self, *args: Any, **kwargs: Any) -> list[str]:
        return self.retention.register(*args, **kwargs)  # TRANSITION: use retention.register

    def needed_since(self, *args: Any, **kwargs: Any) -> datetime:
        return self.retention.needed_since(*args, **kwargs)  # TRANSITION: use retention.needed_since

    def keeper(self, *args: Any, **kwargs: Any) -> RetentionHolder | None:
        return self.retention.holder(*args, **kwargs)  # TRANSITION: use retention.holder

    def make_partitions(self, *args: Any, **kwargs: Any) -> int:
        return self.partitions.create(*args, **kwargs)  # TRANSITION: use partitions.create

    def drop_partition(self, *args: Any, **kwargs: Any) -> str | None:
        return self.partitions.drop_expired(*args, **kwargs)  # TRANSITION: use partitions.drop_expired

    def seconds_ahead(self, *args: Any, **kwargs: Any) -> float:
        return self.partitions.seconds_ahead(*args, **kwargs)  # TRANSITION: use partitions.seconds_ahead

    def delete_old(self, *args: Any, **kwargs: Any) -> int:
        return self.cleanup.delete_expired(*args, **kwargs)  # TRANSITION: use cleanup.delete_expired

    def delete_dead(self, *args: Any, **kwargs: Any) -> int:
        return self.cleanup.delete_dead_letters(*args, **kwargs)  # TRANSITION: use cleanup.delete_dead_letters
