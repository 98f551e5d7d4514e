"""SQL for ``entity_versions``, the highest applied version of each key.

Invariants:

* A version is locked before the handler runs, and advanced in the same transaction as the effect.
* Versions are locked in key order, so overlapping batches do not deadlock.

For a single event, `ProcessedMessages.insert_one` does both in the statement that inserts the ledger row.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from consumer.ledger.statements import (
    LOCK_TIMEOUT_SECONDS,
    Connection,
    ConsumerQueries,
    milliseconds,
    with_lock_timeout,
)


@dataclass(frozen=True, slots=True, order=True)
class Entity:
    """The scope of a version: topic, event type and key."""

    topic: str
    type: str
    key: str

    @property
    def is_sequence(self) -> bool:
        """Whether versions must be consecutive (`Order.NEXT`). Such versions span all types, so `type` is empty."""
        return not self.type


class Versions(ConsumerQueries):
    """The entity versions of one consumer."""

    def lock(
        self, connection: Connection, entities: Iterable[Entity], lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS
    ) -> dict[Entity, int | None]:
        """Lock the entities in order and return their applied versions.

        Missing rows are inserted so that they can be locked, including any that retention deletes concurrently.
        Waits up to `lock_timeout_seconds` per lock. Uses the primary key.
        """
        insert = with_lock_timeout("""
            INSERT INTO {entity_versions} (consumer, topic, type, key)
            SELECT %s, topic, type, key
            FROM before, unnest(%s::text[], %s::text[], %s::text[]) WITH ORDINALITY AS batch (topic, type, key, n)
            ORDER BY n
            ON CONFLICT (consumer, topic, type, key) DO NOTHING RETURNING key
        """)
        select = with_lock_timeout("""
            SELECT topic, type, key, version FROM before, {entity_versions} v
            WHERE consumer = %s
              AND (topic, type, key) IN (SELECT * FROM unnest(%s::text[], %s::text[], %s::text[]))
            ORDER BY topic COLLATE "C", type COLLATE "C", key COLLATE "C" FOR UPDATE OF v
        """)
        ordered = sorted(set(entities))
        parameters = (milliseconds(lock_timeout_seconds), self.consumer, *_columns(ordered))
        found: dict[Entity, int | None] = {}
        for _ in range(2):  # a reinserted row is too recent to be deleted again
            self._run(connection, insert, parameters)
            rows = self._run(connection, select, parameters)
            found = {Entity(topic, kind, key): version for topic, kind, key, version in rows if topic}
            if len(found) == len(ordered):
                break
        return found

    def advance(self, connection: Connection, versions: Mapping[Entity, int]) -> None:
        """Write the highest versions applied, of entities that this transaction has locked."""
        statement = """
            UPDATE {entity_versions} v SET version = batch.version, updated_at = now()
            FROM unnest(%s::text[], %s::text[], %s::text[], %s::bigint[]) AS batch (topic, type, key, version)
            WHERE v.consumer = %s AND v.topic = batch.topic AND v.type = batch.type AND v.key = batch.key
        """
        ordered = sorted(versions)
        self._run(connection, statement, (*_columns(ordered), [versions[e] for e in ordered], self.consumer))


def _columns(entities: Sequence[Entity]) -> list[list[str]]:
    return [[e.topic for e in entities], [e.type for e in entities], [e.key for e in entities]]
