"""SQL that restarts an `Order.NEXT` sequence at a dead letter. See `actions` for the rules on locks."""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from consumer.ledger.origins import Origin
from consumer.ledger.statements import Connection, ConsumerQueries
from consumer.ledger.versions import SEQUENCE, STORED_COLUMNS, Entity, StoredVersion, stored_versions
from outbox.transport import Delivery
from outbox.transport.reports import VERSION_REUSED


class ReusedLetter(NamedTuple):
    """A dead letter whose version was already used."""

    number: int
    entity: Entity
    version: int
    origin: Origin


class SequenceActions(ConsumerQueries):
    """The steps of a restart. The caller runs them in the transaction that requeues the dead letters."""

    def reused_letters(self, connection: Connection, numbers: Sequence[int]) -> list[ReusedLetter]:
        """Return those of the dead letters that have a reused version, by version. Uses the primary key."""
        statement = """
            SELECT id, topic, key, version, stream, stream_id, fields FROM {dead_letters}
            WHERE id = ANY (%s::bigint[]) AND reason = %s ORDER BY version, id
        """
        letters = []
        for row in self._run(connection, statement, (list(numbers), VERSION_REUSED)):
            number, topic, key, version, stream, stream_id, parts = row
            fields = dict(zip(parts[::2], parts[1::2], strict=True))
            event = Delivery(stream, stream_id, fields).event()
            letters.append(ReusedLetter(number, Entity(topic, SEQUENCE, key), version, Origin.of(event, stream_id)))
        return letters

    def current(self, connection: Connection, entity: Entity, *, lock: bool) -> StoredVersion | None:
        """Return a sequence's version. With `lock`, raise LockNotAvailable if a worker is applying the next one."""
        statement = f"""
            SELECT {STORED_COLUMNS} FROM {{entity_versions}}
            WHERE consumer = %s AND topic = %s AND type = %s AND key = %s
        """
        if lock:
            statement += "FOR UPDATE NOWAIT"
        return stored_versions(self._run(connection, statement, (self.consumer, *entity))).get(entity)

    def has_waiting_events(self, connection: Connection, entity: Entity) -> bool:
        """Whether a versioned event of the key is scheduled for retry or parked. Uses message_failures_key."""
        statement = """
            SELECT 1 FROM {message_failures}
            WHERE hashtextextended(key, 0) = hashtextextended(%(key)s, 0) AND reason <> 'key_blocked'
                AND consumer = %(consumer)s AND topic = %(topic)s AND key = %(key)s AND version IS NOT NULL
            LIMIT 1
        """
        parameters = {"consumer": self.consumer, "topic": entity.topic, "key": entity.key}
        return bool(self._run(connection, statement, parameters).fetchone())

    def restart(self, connection: Connection, entity: Entity, version: int) -> None:
        """Make a locked sequence expect `version` next."""
        statement = """
            UPDATE {entity_versions} SET version = %s, event_version = NULL, skipped = NULL, updated_at = now()
            WHERE consumer = %s AND topic = %s AND type = %s AND key = %s
        """
        self._run(connection, statement, (version - 1, self.consumer, *entity))
