"""SQL for events that were published, and then lost by the outbox's database in a failover or restore.

Invariants:

* Each lost entry is recorded once per consumer, so a discarded or requeued dead letter does not return. The proof is a
  ledger row of the pseudo-consumer ``lost:NAME``, which retention deletes like any other.
* Correcting a version leaves its ``updated_at``, which equals ``processed_at`` of the event that set it.
* Rows are locked in the order that workers use: ``message_failures``, the ledger, ``entity_versions``.
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence

from consumer.ledger.processed import ProcessedMessages
from consumer.ledger.statements import Connection, ConsumerQueries, uuid_array
from consumer.ledger.versions import Entity
from outbox.transport import Delivery
from outbox.transport.reports import LOST, LOST_APPLIED, VERSION_REUSED


class LostEvents(ConsumerQueries):
    """The statements on one consumer's lost events. The caller manages the transaction."""

    def unrecorded(self, connection: Connection, entries: Sequence[Delivery]) -> list[Delivery]:
        """Mark entries as recorded, and return those that were not. Waits for a worker that is recording them."""
        by_id = {uuid.uuid5(uuid.NAMESPACE_URL, f"{entry.stream} {entry.receipt}"): entry for entry in entries}
        inserted = ProcessedMessages(f"lost:{self.consumer}", self.schema).insert(connection, by_id)
        return [entry for entry_id, entry in by_id.items() if entry_id in inserted]

    def receipts(self, connection: Connection) -> dict[bytes, str]:
        """Return the entry ID of each lost event that has a dead letter, by its ``id`` field. Scans dead_letters."""
        statement = (
            "SELECT event_id, stream_id FROM {dead_letters} WHERE consumer = %s AND reason = ANY (%s) ORDER BY id"
        )
        rows = self._run(connection, statement, (self.consumer, [LOST, LOST_APPLIED]))
        return {str(event_id).encode(): receipt for event_id, receipt in rows}

    def unschedule(self, connection: Connection, ids: Collection[uuid.UUID]) -> set[uuid.UUID]:
        """Delete the events' retries and parked rows, and return their IDs. Waits for a running attempt."""
        statement = """
            DELETE FROM {message_failures} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) RETURNING event_id
        """
        return {event_id for (event_id,) in self._run(connection, statement, (self.consumer, uuid_array(ids)))}

    def delete_failures(self, connection: Connection, ids: Collection[uuid.UUID]) -> set[uuid.UUID]:
        """Delete the events' dead letters for other reasons, which an operator might requeue, and return their IDs."""
        statement = """
            DELETE FROM {dead_letters} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND reason <> ALL (%s)
            RETURNING event_id
        """
        rows = self._run(connection, statement, (self.consumer, uuid_array(ids), [LOST, LOST_APPLIED]))
        return {event_id for (event_id,) in rows}

    def revoke_version(self, connection: Connection, entity: Entity, version: int) -> None:
        """Let a committed event take the version of a lost one, if that is the last applied. Revoke the highest first.

        A sequence resumes at that version. Otherwise the previous version is unknown, and any later event applies.
        """
        statement = """
            UPDATE {entity_versions} SET version = CASE WHEN type = '' THEN %(version)s - 1 END
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
                AND version = %(version)s
        """
        self._run(connection, statement, self._parameters(entity, version))

    def restore_version(self, connection: Connection, entity: Entity, version: int) -> None:
        """Undo `revoke_version`."""
        statement = """
            UPDATE {entity_versions} SET version = greatest(version, %(version)s)
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
        """
        self._run(connection, statement, self._parameters(entity, version))

    def revive(self, connection: Connection, ids: Collection[uuid.UUID]) -> None:
        """Delete the dead letters of lost events, and the ledger rows of those that were not applied."""
        statement = """
            WITH letters AS (
                DELETE FROM {dead_letters}
                WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[]) AND reason = ANY (%(reasons)s)
            )
            DELETE FROM {processed_messages} p
            WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[]) AND outcome = 'dead' AND NOT EXISTS (
                SELECT FROM {dead_letters} d
                WHERE d.consumer = p.consumer AND d.event_id = p.event_id AND reason <> ALL (%(reasons)s))
        """
        parameters = {"consumer": self.consumer, "ids": uuid_array(ids), "reasons": [LOST, LOST_APPLIED]}
        self._run(connection, statement, parameters)

    def versions_set_by(self, connection: Connection, ids: Collection[uuid.UUID]) -> list[tuple[Entity, int | None]]:
        """Return the versions last changed by a transaction that applied one of the events. Scans entity_versions."""
        statement = """
            SELECT topic, type, key, version FROM {entity_versions} WHERE consumer = %(consumer)s AND updated_at IN (
                SELECT processed_at FROM {processed_messages}
                WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[]) AND outcome = 'applied')
            ORDER BY topic, type, key
        """
        rows = self._run(connection, statement, {"consumer": self.consumer, "ids": uuid_array(ids)})
        return [(Entity(topic, kind, key), version) for topic, kind, key, version in rows]

    def replace_version(self, connection: Connection, entity: Entity, old: int | None, new: int | None) -> bool:
        """Set a version if it is still `old`, and return whether it was."""
        statement = """
            UPDATE {entity_versions} SET version = %(version)s, reused_at = NULL
            WHERE consumer = %(consumer)s AND topic = %(topic)s AND type = %(type)s AND key = %(key)s
                AND version IS NOT DISTINCT FROM %(old)s::bigint
        """
        return bool(self._run(connection, statement, {**self._parameters(entity, new), "old": old}).rowcount)

    def reused(self, connection: Connection, ids: Collection[uuid.UUID]) -> set[uuid.UUID]:
        """Return those of the events that were dead-lettered for a reused version. Uses dead_letters_event."""
        statement = """
            SELECT event_id FROM {dead_letters} WHERE consumer = %s AND event_id = ANY (%s::uuid[]) AND reason = %s
        """
        rows = self._run(connection, statement, (self.consumer, uuid_array(ids), VERSION_REUSED))
        return {event_id for (event_id,) in rows}

    def forget_suppressed(self, connection: Connection, ids: Collection[uuid.UUID]) -> None:
        """Delete the records of stale and reused events, so that they are processed again if they are republished."""
        statement = """
            WITH letters AS (
                DELETE FROM {dead_letters}
                WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[]) AND reason = %(reason)s
                RETURNING event_id
            )
            DELETE FROM {processed_messages}
            WHERE consumer = %(consumer)s AND event_id = ANY (%(ids)s::uuid[])
                AND (outcome = 'stale' OR (outcome = 'dead' AND event_id IN (SELECT event_id FROM letters)))
        """
        self._run(connection, statement, {"consumer": self.consumer, "ids": uuid_array(ids), "reason": VERSION_REUSED})

    def _parameters(self, entity: Entity, version: int | None) -> dict[str, str | int | None]:
        return {"consumer": self.consumer, **entity._asdict(), "version": version}
